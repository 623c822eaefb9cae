//! How fast the processes that may be moved write to their memory: looked at beforehand, because a process that writes faster than pages can be sent
//! stands still for longer than its size tells (`cost.rs`).
//!
//! One look ([`mosix_pages::dynamics`]) costs some milliseconds of a CPU, whatever the size of the process. There is one at a time, at most one in
//! [`EVERY`], only for processes that want a CPU and have at least [`LEAST_BYTES`], and none is looked at again within [`AGAIN`]. So all of it
//! stays far below 1 % of a CPU on any node. What a user asks for by `mosixctl explain` comes on top.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_pages::dynamics::{self, Dynamics};
use mosix_policy::Balancing;
use mosix_probe::ProcessSample;
use mosix_wire::control::{MemoryMode, MemoryRow};
use rand::RngCore;

use super::{Scheduler, measure};
use crate::pace;

/// From one look to the next.
const EVERY: Duration = Duration::from_secs(2);
/// A process is not looked at again before.
const AGAIN: Duration = Duration::from_secs(30);
/// Less memory than this is sent in the blackout without much harm.
const LEAST_BYTES: u64 = 16 << 20;

/// What is known, by pid as this daemon sees it. Only processes of the last sample are kept.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    by_pid: BTreeMap<u32, Known>,
}

#[derive(Debug, Clone, Copy)]
struct Known {
    start_time_ns: u64,
    at: Instant,
    /// `None`: it could not be told.
    found: Option<Dynamics>,
}

impl Writes {
    /// What is known of a process.
    pub(crate) fn of(&self, process: &ProcessSample) -> Option<&Dynamics> {
        self.known(process)?.found.as_ref()
    }

    fn known(&self, process: &ProcessSample) -> Option<&Known> {
        self.by_pid.get(&process.pid).filter(|known| known.start_time_ns == process.start_time_ns)
    }

    /// Forgets those that have ended, and names the one that has waited longest for a look.
    fn next<'a>(&mut self, all: &[ProcessSample], worth: impl Iterator<Item = &'a ProcessSample>, now: Instant) -> Option<(u32, u64)> {
        self.by_pid.retain(|pid, known| all.iter().any(|process| (process.pid, process.start_time_ns) == (*pid, known.start_time_ns)));
        let age = |process: &ProcessSample| self.known(process).map_or(Duration::MAX, |known| now.saturating_duration_since(known.at));
        let due = worth.filter(|process| age(process) >= AGAIN);
        due.max_by_key(|process| (age(process), process.rss_bytes)).map(|process| (process.pid, process.start_time_ns))
    }

    fn note(&mut self, pid: u32, start_time_ns: u64, found: Option<Dynamics>) {
        self.by_pid.insert(pid, Known { start_time_ns, at: Instant::now(), found });
    }
}

/// Looks until the daemon ends.
pub async fn run(scheduler: Rc<Scheduler>) {
    loop {
        pace::sleep(EVERY).await;
        // Where all memory is in the images the process stands still anyway.
        let next = next(&scheduler).filter(|_| scheduler.memory_mode.get() != MemoryMode::Images);
        if let Some((pid, start_time_ns)) = next {
            look(&scheduler, pid, start_time_ns).await;
        }
    }
}

fn next(scheduler: &Scheduler) -> Option<(u32, u64)> {
    if scheduler.balance.get() == Balancing::Off {
        return None;
    }
    let sample = scheduler.measured.sample.borrow();
    let guests: Vec<u32> = scheduler.migrator.guests().values().filter_map(|guest| u32::try_from(guest.outer_pid?).ok()).collect();
    let may_move = |process: &&ProcessSample| {
        guests.contains(&process.pid) || !process.nested && !process.kernel_thread && process.uid >= scheduler.node.config.automatic.min_uid
    };
    let worth = sample.processes.iter().filter(may_move);
    let worth = worth.filter(|process| process.rss_bytes >= LEAST_BYTES && measure::wants_a_cpu(process));
    scheduler.measured.writes.borrow_mut().next(&sample.processes, worth, Instant::now())
}

async fn look(scheduler: &Rc<Scheduler>, pid: u32, start_time_ns: u64) {
    let seed = scheduler.node.rng.borrow_mut().next_u64();
    let looked = tokio::task::spawn_blocking(move || dynamics::measure(pid as i32, seed)).await;
    let found = match looked {
        Ok(Ok(found)) => Some(found),
        Ok(Err(error)) => {
            tracing::debug!(pid, "how fast it writes is not known: {error}");
            None
        }
        Err(_) => None,
    };
    tracing::debug!(pid, ?found, "memory");
    scheduler.measured.writes.borrow_mut().note(pid, start_time_ns, found);
}

/// What `explain` tells of a process here. `now`: look at it first.
pub async fn row(scheduler: &Rc<Scheduler>, pid: i32, now: bool) -> Option<MemoryRow> {
    let find = || scheduler.measured.sample.borrow().processes.iter().find(|process| process.pid as i32 == pid).cloned();
    let process = find()?;
    if now {
        look(scheduler, process.pid, process.start_time_ns).await;
    }
    let writes = scheduler.measured.writes.borrow();
    let (known, found) = (writes.known(&process)?, writes.of(&process)?);
    Some(MemoryRow {
        memory_bytes: found.memory_bytes as u64,
        dirty_bytes_per_s: found.dirty_bytes_per_s,
        written_bytes: found.written_bytes as u64,
        window_s: found.window_s,
        ago_s: known.at.elapsed().as_secs_f64(),
        cost_s: scheduler.costs.borrow().of(process.rss_bytes, Some(found)),
        whole_s: scheduler.costs.borrow().whole(process.rss_bytes, Some(found)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32, rss_bytes: u64) -> ProcessSample {
        ProcessSample { pid, start_time_ns: 5, rss_bytes, ..ProcessSample::default() }
    }

    #[test]
    fn who_has_waited_longest_is_next_and_nobody_too_often() {
        let mut writes = Writes::default();
        let all = [process(1, 10), process(2, 30), process(3, 20)];
        let mut order = Vec::new();
        while let Some((pid, start_time_ns)) = writes.next(&all, all.iter(), Instant::now()) {
            writes.note(pid, start_time_ns, None);
            order.push(pid);
        }
        assert_eq!(order, [2, 3, 1]);
        let later = Instant::now() + AGAIN;
        assert_eq!(writes.next(&all, all.iter(), later), Some((2, 5)));
        // A number that was given to another process, and one that has ended.
        let others = [ProcessSample { start_time_ns: 6, ..process(1, 10) }, process(3, 20)];
        assert_eq!(writes.next(&others, others.iter(), Instant::now()), Some((1, 6)));
        assert_eq!(writes.by_pid.keys().copied().collect::<Vec<_>>(), [3]);
    }
}
