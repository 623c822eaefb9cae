//! Memory write rates of movable processes. They are measured in advance, because a process that dirties pages faster than they can be sent has a longer
//! downtime than its size suggests (see `cost`).
//!
//! A measurement ([`mosix_pages::dynamics`]) costs a few milliseconds of CPU time, regardless of the size of the process. Measurements run one at a time, at
//! most one per `INTERVAL`, only for processes that want a CPU and have at least `MIN_BYTES`, and for each process at most once per `REPEAT_AFTER`. The total
//! stays far below 1 % of a CPU on any node, not counting measurements requested by `mosixctl explain`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_api::control::{MemoryMode, MemoryRow};
use mosix_pages::dynamics::{self, Dynamics};
use mosix_policy::Balancing;
use mosix_probe::ProcessSample;
use rand::RngCore;

use super::{Scheduler, bursts, measure};
use mosix_protocol::pace;

/// Interval between measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two measurements of one process.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// Smaller processes are not measured: sending their memory adds little downtime.
const MIN_BYTES: u64 = 16 << 20;

/// Measurements by pid in this daemon's namespace. Only processes of the last sample are kept.
#[derive(Debug, Default)]
pub(crate) struct WriteRates {
    by_pid: BTreeMap<u32, Measurement>,
}

#[derive(Debug, Clone, Copy)]
struct Measurement {
    start_time_ns: u64,
    at: Instant,
    /// `None` if the measurement failed.
    found: Option<Dynamics>,
}

impl WriteRates {
    /// The last measurement of a process.
    pub(crate) fn of(&self, process: &ProcessSample) -> Option<&Dynamics> {
        self.known(process)?.found.as_ref()
    }

    /// Whether a process has had no measurement yet.
    pub(crate) fn awaits(&self, process: &ProcessSample) -> bool {
        self.known(process).is_none()
    }

    fn known(&self, process: &ProcessSample) -> Option<&Measurement> {
        self.by_pid.get(&process.pid).filter(|known| known.start_time_ns == process.start_time_ns)
    }

    /// Forgets processes that have exited, and returns the pid and start time of the one that is most overdue for a measurement.
    fn next<'a>(&mut self, all: &[ProcessSample], eligible: impl Iterator<Item = &'a ProcessSample>, now: Instant) -> Option<(u32, u64)> {
        self.by_pid.retain(|pid, known| all.iter().any(|process| (process.pid, process.start_time_ns) == (*pid, known.start_time_ns)));
        let age = |process: &ProcessSample| self.known(process).map_or(Duration::MAX, |known| now.saturating_duration_since(known.at));
        let due = eligible.filter(|process| age(process) >= REPEAT_AFTER);
        due.max_by_key(|process| (age(process), process.rss_bytes)).map(|process| (process.pid, process.start_time_ns))
    }

    fn note(&mut self, pid: u32, start_time_ns: u64, found: Option<Dynamics>) {
        self.by_pid.insert(pid, Measurement { start_time_ns, at: Instant::now(), found });
    }
}

/// Measures write rates until the daemon exits.
pub async fn run(scheduler: Rc<Scheduler>) {
    loop {
        pace::sleep(INTERVAL).await;
        if let Some((pid, start_time_ns)) = next(&scheduler) {
            measure_process(&scheduler, pid, start_time_ns).await;
        }
    }
}

fn next(scheduler: &Scheduler) -> Option<(u32, u64)> {
    if scheduler.balance.get() == Balancing::Off {
        return None;
    }
    let sample = scheduler.measured.sample.borrow();
    let eligible = sample.processes.iter().filter(|process| is_measured(scheduler, process) && !bursts::is_young_job(scheduler, process));
    scheduler.measured.writes.borrow_mut().next(&sample.processes, eligible, Instant::now())
}

/// Whether the write rate of a process is measured in advance. Without pre-copy it is irrelevant: the process is frozen for the whole transfer.
pub(crate) fn is_measured(scheduler: &Scheduler, process: &ProcessSample) -> bool {
    let is_guest = || scheduler.migrator.guests().values().any(|guest| guest.outer_pid == Some(process.pid.cast_signed()));
    let is_native = !process.nested && !process.kernel_thread && process.uid >= scheduler.node.config.automatic.min_uid;
    scheduler.memory_mode.get() != MemoryMode::Images
        && process.rss_bytes >= MIN_BYTES
        && measure::wants_a_cpu(process)
        && (is_native || is_guest())
}

async fn measure_process(scheduler: &Rc<Scheduler>, pid: u32, start_time_ns: u64) {
    let seed = scheduler.node.rng.borrow_mut().next_u64();
    let measured = tokio::task::spawn_blocking(move || dynamics::measure(pid as i32, seed)).await;
    let found = match measured {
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

/// Memory figures of a local process, for `explain`. Measures it first.
pub async fn row(scheduler: &Rc<Scheduler>, pid: i32) -> Option<MemoryRow> {
    let find = || scheduler.measured.sample.borrow().processes.iter().find(|process| process.pid as i32 == pid).cloned();
    let process = find()?;
    measure_process(scheduler, process.pid, process.start_time_ns).await;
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
    fn most_overdue_process_is_next_and_none_repeats_early() {
        let mut writes = WriteRates::default();
        let all = [process(1, 10), process(2, 30), process(3, 20)];
        let mut order = Vec::new();
        while let Some((pid, start_time_ns)) = writes.next(&all, all.iter(), Instant::now()) {
            writes.note(pid, start_time_ns, None);
            order.push(pid);
        }
        assert_eq!(order, [2, 3, 1]);
        let later = Instant::now() + REPEAT_AFTER;
        assert_eq!(writes.next(&all, all.iter(), later), Some((2, 5)));
        // Pid 1 was reused, and process 2 has exited.
        let others = [ProcessSample { start_time_ns: 6, ..process(1, 10) }, process(3, 20)];
        assert_eq!(writes.next(&others, others.iter(), Instant::now()), Some((1, 6)));
        assert_eq!(writes.by_pid.keys().copied().collect::<Vec<_>>(), [3]);
    }
}
