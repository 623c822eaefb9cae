//! The CPU time that this node's kernel has counted for a process.
//!
//! `/proc` gives user and system time in ticks, while the process sees microseconds. So that no clock goes back, the source reads upper bounds and the
//! target lower ones.

use std::cmp::Reverse;

use mosix_sys::procfs::{self, innermost_pid, text, threads};
use serde::{Deserialize, Serialize};

use super::table::{CHILDREN, PROCESS};
use crate::sys;

/// `USER_HZ` is 100 on x86-64.
pub(super) const TICK_NS: u64 = 10_000_000;

/// CPU time of a process, of a thread, or of the children that a process has waited for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Times {
    pub(super) total_ns: u64,
    pub(super) user_ns: u64,
    pub(super) system_ns: u64,
}

impl Times {
    /// Applies `operation` to each pair of values.
    pub(super) fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            total_ns: operation(self.total_ns, other.total_ns),
            user_ns: operation(self.user_ns, other.user_ns),
            system_ns: operation(self.system_ns, other.system_ns),
        }
    }

    /// Upper bounds for user and system time that were rounded down to ticks.
    fn rounded_up(self) -> Self {
        let bound = |own: u64, other: u64| (own + TICK_NS).min(self.total_ns.saturating_sub(other)).max(own);
        Self { user_ns: bound(self.user_ns, self.system_ns), system_ns: bound(self.system_ns, self.user_ns), ..self }
    }
}

/// All counters of a process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Usage {
    /// What times(2) returns on this node when the monotonic clock of the process, which continues across moves, is zero.
    pub(super) epoch_ticks: i64,
    /// By their keys in the [table](super::table): the process, its children, then threads.
    pub(super) accounts: Vec<(u32, Times)>,
}

impl Usage {
    /// Accounts that come before those of threads.
    pub(super) const OF_PROCESS: usize = 2;

    /// Upper bounds, with those of the `chosen` threads, or else of all. `None`: the process has ended.
    pub(super) fn at_most(pid: i32, chosen: Option<&[i32]>) -> Option<Self> {
        let mut usage = Self::of_process(pid)?;
        let all = chosen.map_or_else(|| threads(pid).ok(), |chosen| Some(chosen.to_vec()))?;
        usage.accounts.extend(all.into_iter().filter_map(|tid| of_thread(pid, tid)));
        usage.accounts.iter_mut().for_each(|(_, times)| *times = times.rounded_up());
        Some(usage)
    }

    /// Lower bounds for a restored copy. The threads of a stub still have the time that they had used when they left.
    pub(super) fn at_least(pid: i32) -> Option<Self> {
        let mut usage = Self::of_process(pid)?;
        usage.accounts.extend(threads(pid).ok()?.into_iter().filter_map(|tid| of_thread(pid, tid)));
        Some(usage)
    }

    fn of_process(pid: i32) -> Option<Self> {
        let number = innermost_pid(pid)?.unsigned_abs();
        let stat = Stat::parse(&text(pid, "stat").ok()?)?;
        let own = Times { total_ns: sys::cpu_time_ns(pid).ok()?, ..stat.own };
        let epoch_ticks = sys::times_epoch_ticks(monotonic_offset_ns(pid) - monotonic_offset_ns("self"), TICK_NS).ok()?;
        Some(Self { epoch_ticks, accounts: vec![(PROCESS | number, own), (CHILDREN | number, stat.children)] })
    }
}

/// The threads that have run longest, if there are more than `most`.
pub(super) fn busiest(pid: i32, most: usize) -> Option<Vec<i32>> {
    let mut all = threads(pid).ok().filter(|all| all.len() > most)?;
    all.sort_by_cached_key(|tid| Reverse(run_ns(pid, *tid)));
    all.truncate(most);
    Some(all)
}

fn of_thread(pid: i32, tid: i32) -> Option<(u32, Times)> {
    let stat = Stat::parse(&text(pid, &format!("task/{tid}/stat")).ok()?)?;
    Some((innermost_pid(tid)?.unsigned_abs(), Times { total_ns: run_ns(pid, tid)?, ..stat.own }))
}

fn run_ns(pid: i32, tid: i32) -> Option<u64> {
    text(pid, &format!("task/{tid}/schedstat")).ok()?.split(' ').next()?.parse().ok()
}

/// Offset of the monotonic clock in the time namespace of a process.
fn monotonic_offset_ns(pid: impl std::fmt::Display) -> i64 {
    let parse = |offsets: String| {
        let mut words = offsets.lines().find_map(|line| line.strip_prefix("monotonic"))?.split_ascii_whitespace();
        Some(words.next()?.parse::<i64>().ok()? * 1_000_000_000 + words.next()?.parse::<i64>().ok()?)
    };
    text(pid, "timens_offsets").ok().and_then(parse).unwrap_or(0)
}

/// Whether a process has seccomp restrictions beyond those of this one, such as a container's.
pub(crate) fn is_filtered(pid: i32) -> bool {
    mosix_sys::seccomp::own_filters(pid) != mosix_sys::seccomp::own_filters("self")
}

/// The times in a `stat` file.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    /// Without the total.
    own: Times,
    /// The total is an upper bound: the kernel does not show it.
    children: Times,
}

impl Stat {
    fn parse(stat: &str) -> Option<Self> {
        let stat = procfs::Stat::parse(stat)?;
        let (user, system, child_faults) = (stat.user_ticks()?, stat.system_ticks()?, stat.child_minor_faults()?);
        let (child_user, child_system) = (stat.child_user_ticks()?, stat.child_system_ticks()?);
        let times =
            |total: u64, user: u64, system: u64| Times { total_ns: total * TICK_NS, user_ns: user * TICK_NS, system_ns: system * TICK_NS };
        // Every child has page faults, so without any there is nothing that was rounded.
        let rounding = if child_faults == 0 { 0 } else { 2 };
        Some(Self { own: times(0, user, system), children: times(child_user + child_system + rounding, child_user, child_system) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn upper_bounds_are_tight() {
        let bounds = |total_ms: u64, user_ms: u64, system_ms: u64| {
            let times = Times { total_ns: total_ms * MS, user_ns: user_ms * MS, system_ns: system_ms * MS }.rounded_up();
            (times.user_ns / MS, times.system_ns / MS)
        };
        assert_eq!(
            [bounds(0, 0, 0), bounds(3, 0, 0), bounds(1035, 1000, 30), bounds(1048, 1000, 30)],
            [(0, 0), (3, 3), (1005, 35), (1010, 40)]
        );
    }

    #[test]
    fn stat_is_read_whatever_the_name() {
        let stat = Stat::parse("7 (a) b) R 1 7 7 0 -1 0 1 2 3 4 250 30 9 8 20").unwrap();
        assert_eq!((stat.own.user_ns, stat.own.system_ns), (2500 * MS, 300 * MS));
        assert_eq!(stat.children.rounded_up(), Times { total_ns: 190 * MS, user_ns: 100 * MS, system_ns: 90 * MS });
        let childless = Stat::parse("7 (a) R 1 7 7 0 -1 0 1 0 3 0 250 30 0 0 20").unwrap();
        assert_eq!(childless.children.rounded_up(), Times::default());
        assert_eq!(Stat::parse("7 (a) R 1"), None);
    }
}
