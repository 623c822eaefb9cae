//! Pid ranges that home keeps free for remote groups, so that processes started remotely can have the same pid here.
//!
//! All pids are divided into ranges of equal length. Each group gets one range for its lifetime, chosen where no other processes are and where the
//! kernel will not allocate soon. To create a process with a given pid, the kernel only needs the pid to be free. So nothing is reserved; instead the
//! node's shim moves the kernel's allocation cursor past ranges in use ([`Ranges::leave_room`]). All shims of the node see what the others use
//! ([`claims`]). When all ranges are in use, groups share them. If a pid is taken nevertheless, the remote process has no stub: see
//! `processes/remote_fork.rs`.

mod claims;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use claims::Claims;
use mosix_protocol::agent::Numbers;

/// Lower pids belong to the first processes of a machine.
const LOWEST: i32 = 300;
/// The length of a range is the number of pids divided by this, within the bounds `COUNT`.
const PART: i32 = 32;
const COUNT: (i32, i32) = (256, 4096);
const CURSOR: &str = "/proc/sys/kernel/ns_last_pid";

/// Allocation of ranges to groups.
#[derive(Debug)]
pub struct Ranges {
    /// Index of the range, by group.
    taken: BTreeMap<u64, i32>,
    claims: Claims,
}

/// Pid allocation on this machine.
struct Machine {
    largest: i32,
    cursor: i32,
    /// Pids in use.
    live: Vec<i32>,
}

impl Ranges {
    /// Creates an allocator that coordinates with all shims that use this state directory.
    pub(crate) fn of_node(state_dir: &Path) -> Self {
        Self { taken: BTreeMap::new(), claims: Claims::in_folder(state_dir) }
    }

    /// Returns the group's range, allocating one if needed.
    pub(crate) fn of(&mut self, group: u64) -> Numbers {
        let largest = largest();
        let known = self.taken.get(&group).copied();
        let number = known.unwrap_or_else(|| self.claims.claim(|| choose(&Machine::read(largest), &self.in_use(largest))));
        self.taken.insert(group, number);
        numbers(largest, number)
    }

    /// Releases the range of a group that has ended.
    pub(crate) fn release(&mut self, group: u64) {
        if let Some(number) = self.taken.remove(&group).filter(|number| !self.taken.values().any(|other| other == number)) {
            self.claims.release(number);
        }
    }

    /// Range indices in use: one entry per group of this shim, and one per range that other shims use.
    fn in_use(&self, largest: i32) -> Vec<i32> {
        self.taken.values().copied().chain(self.claims.of_others(ranges(largest))).collect()
    }

    /// Moves the kernel's cursor past ranges in use. Must be called periodically: a range is long enough to absorb the processes started
    /// between two calls.
    pub fn leave_room(&self) {
        // On an idle node this is one system call.
        if self.taken.is_empty() && self.claims.of_others(i32::MAX).is_empty() {
            return;
        }
        let (largest, Some(cursor)) = (largest(), read(CURSOR)) else { return };
        if let Some(next) = beyond(largest, cursor, &self.in_use(largest))
            && let Err(error) = fs::write(CURSOR, (next - 1).to_string())
        {
            tracing::debug!("numbers for what is started away cannot be kept free: {error}");
        }
    }
}

impl Machine {
    fn read(largest: i32) -> Self {
        let live = mosix_sys::procfs::pids().into_iter().flatten().collect();
        Self { largest, cursor: read(CURSOR).unwrap_or(LOWEST), live }
    }
}

fn largest() -> i32 {
    read("/proc/sys/kernel/pid_max").unwrap_or(32768)
}

fn read(path: &str) -> Option<i32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn length(largest: i32) -> i32 {
    (largest / PART).clamp(COUNT.0, COUNT.1)
}

fn numbers(largest: i32, range: i32) -> Numbers {
    Numbers { first: LOWEST + range * length(largest), count: length(largest) }
}

fn ranges(largest: i32) -> i32 {
    ((largest - LOWEST) / length(largest)).max(1)
}

/// Index of the range that contains a pid. For the last few pids it is one past the last range.
fn range_of(largest: i32, pid: i32) -> i32 {
    (pid - LOWEST) / length(largest)
}

/// Chooses the range with the fewest groups, then the fewest processes, then the longest way ahead of the cursor.
fn choose(machine: &Machine, taken: &[i32]) -> i32 {
    let count = ranges(machine.largest);
    // Number of groups and processes in each range.
    let mut users = BTreeMap::<i32, (usize, usize)>::new();
    taken.iter().for_each(|range| users.entry(*range).or_default().0 += 1);
    machine.live.iter().for_each(|pid| users.entry(range_of(machine.largest, *pid)).or_default().1 += 1);
    let rank = |range: &i32| {
        let ahead = (range - range_of(machine.largest, machine.cursor)).rem_euclid(count);
        // The cursor's own range counts as the nearest, not the farthest.
        (users.get(range).copied().unwrap_or_default(), -ahead)
    };
    (0..count).min_by_key(rank).unwrap_or(0)
}

/// New position for the cursor, if it is in a range in use or will soon be.
fn beyond(largest: i32, cursor: i32, taken: &[i32]) -> Option<i32> {
    let length = length(largest);
    let near = range_of(largest, cursor + length / 4);
    let is_taken = |range: i32| taken.contains(&range);
    if !is_taken(near) && !is_taken(range_of(largest, cursor)) {
        return None;
    }
    let count = ranges(largest);
    let free = (1..=count).map(|step| (near + step) % count).find(|range| !is_taken(*range))?;
    Some(numbers(largest, free).first)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGEST: i32 = 32768;

    fn machine(cursor: i32, live: &[i32]) -> Machine {
        Machine { largest: LARGEST, cursor, live: live.to_vec() }
    }

    #[test]
    fn ranges_are_apart_and_within_bounds() {
        for largest in [4096, LARGEST, 4 << 20] {
            let mut taken = Vec::new();
            for _ in 0..ranges(largest) {
                let range = choose(&Machine { largest, cursor: 700, live: vec![] }, &taken);
                assert!(!taken.contains(&range), "range {range} of {largest} is given twice");
                let numbers = numbers(largest, range);
                assert!(numbers.first >= LOWEST && numbers.first + numbers.count <= largest);
                taken.push(range);
            }
            let shared = choose(&Machine { largest, cursor: 700, live: vec![] }, &taken);
            assert!((0..ranges(largest)).contains(&shared), "when all are in use they are shared");
        }
    }

    #[test]
    fn a_range_is_far_from_other_processes_and_from_the_cursor() {
        let length = length(LARGEST);
        // Just behind the cursor, which therefore reaches it last.
        assert_eq!(choose(&machine(LOWEST + 5 * length + 7, &[]), &[]), 4);
        let live: Vec<i32> = (2..5).map(|range| LOWEST + range * length).collect();
        assert_eq!(choose(&machine(LOWEST + 5 * length + 7, &live), &[]), 1);
    }

    #[test]
    fn the_cursor_jumps_over_ranges_in_use() {
        let length = length(LARGEST);
        let at = |range: i32, offset: i32| LOWEST + range * length + offset;
        let taken = [5, 6, ranges(LARGEST) - 1];
        assert_eq!(beyond(LARGEST, at(4, 0), &taken), None);
        assert_eq!(beyond(LARGEST, at(4, length - 1), &taken), Some(at(7, 0)));
        assert_eq!(beyond(LARGEST, at(6, length / 2), &taken), Some(at(7, 0)));
        assert_eq!(beyond(LARGEST, at(ranges(LARGEST) - 1, 3), &taken), Some(at(0, 0)));
        let all: Vec<i32> = (0..ranges(LARGEST)).collect();
        assert_eq!(beyond(LARGEST, at(4, 0), &all), None, "there is no room anywhere");
    }
}
