//! Follows the phases of busy processes at home: their start-up, and changes in how often they read and write.
//!
//! An interpreter that imports its modules makes thousands of file calls, each of which would be a round trip. It leaves afterwards.

use std::collections::BTreeMap;

use mosix_eligibility::program::is_interpreter;
use mosix_probe::ProcessSample;
use mosix_sys::procfs;

/// For a process that goes on for more CPU time, loading files is the job.
const MAX_START_UP_NS: u64 = 30_000_000_000;
/// A start-up maps so many bytes of libraries in a CPU second ...
const LOADED_BYTES_PER_S: f64 = (2 << 20) as f64;
/// ... or makes so many calls, while its heap grows as fast.
const LOADING_CALLS_PER_S: f64 = 200.0;
/// A start-up has ended when it has been quiet for this fraction of its CPU time. On a crowded node, a sample covers too little of that.
const QUIET_SHARE: f64 = 0.2;
/// Fewer calls in a CPU second cannot have caused a slowdown.
const MIN_PEAK_CALLS_PER_S: f64 = 100.0;
/// The behaviour has changed if the rate of calls has fallen to this fraction of its peak.
const CHANGED_SHARE: f64 = 0.25;
/// Weight of the newest sample in that rate.
const SMOOTHING: f64 = 0.5;

/// By PID.
#[derive(Debug, Default)]
pub(crate) struct Phases(BTreeMap<u32, Phase>);

#[derive(Debug, Clone, Copy, Default)]
struct Phase {
    start_time_ns: u64,
    /// The counters of the last sample.
    cpu_ns: u64,
    file_bytes: u64,
    anon_bytes: u64,
    calls: u64,
    is_loading: bool,
    /// The CPU time at which it was last seen loading.
    loaded_ns: u64,
    /// The start-up has ended. Later libraries delay no move.
    has_started: bool,
    /// By CPU second.
    calls_per_s: f64,
    peak_calls_per_s: f64,
}

impl Phases {
    /// Takes the busy processes, each with whether it has moved before. `calls` counts the reads and writes of one.
    pub(crate) fn update<'a>(&mut self, busy: impl Iterator<Item = (&'a ProcessSample, bool)>, calls: impl Fn(u32) -> u64) {
        let mut old = std::mem::take(&mut self.0);
        for (process, has_moved) in busy {
            let before = old.remove(&process.pid).filter(|phase| phase.start_time_ns == process.start_time_ns).unwrap_or_default();
            self.0.insert(process.pid, before.next(process, has_moved, calls(process.pid)));
        }
    }

    pub(crate) fn is_starting(&self, pid: u32) -> bool {
        self.0.get(&pid).is_some_and(|phase| phase.is_loading)
    }

    /// The fraction of an earlier slowdown that still applies to this process.
    pub(crate) fn remaining_share(&self, pid: u32) -> f64 {
        let phase = self.0.get(&pid).filter(|phase| phase.peak_calls_per_s >= MIN_PEAK_CALLS_PER_S);
        phase.map(|phase| phase.calls_per_s / phase.peak_calls_per_s).filter(|share| *share <= CHANGED_SHARE).unwrap_or(1.0)
    }
}

impl Phase {
    fn next(self, process: &ProcessSample, has_moved: bool, calls: u64) -> Self {
        let ProcessSample { start_time_ns, cpu_ns, rss_file_bytes: file_bytes, rss_anon_bytes: anon_bytes, .. } = *process;
        if cpu_ns <= self.cpu_ns {
            return Self { start_time_ns, ..self };
        }
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 * 1e9 / (cpu_ns - self.cpu_ns) as f64;
        let newest = rate(calls, self.calls);
        let loads = rate(file_bytes, self.file_bytes) >= LOADED_BYTES_PER_S
            || newest >= LOADING_CALLS_PER_S && rate(anon_bytes, self.anon_bytes) >= LOADED_BYTES_PER_S;
        let loaded_ns = if loads { cpu_ns } else { self.loaded_ns };
        let is_pause = ((cpu_ns - loaded_ns) as f64) < QUIET_SHARE * loaded_ns as f64;
        let is_loading = is_pause && !self.has_started && !has_moved && cpu_ns < MAX_START_UP_NS && is_interpreter(&process.comm);
        // The first sample covers the whole life, with the start-up.
        let (calls_per_s, peak_calls_per_s) = if is_loading || self.cpu_ns == 0 {
            (0.0, 0.0)
        } else {
            let smooth = self.calls_per_s + SMOOTHING * (newest - self.calls_per_s);
            (smooth, self.peak_calls_per_s.max(smooth))
        };
        // One quiet sample may lie between two imports.
        let has_started = self.has_started || !is_loading && !self.is_loading;
        Self { start_time_ns, cpu_ns, file_bytes, anon_bytes, calls, is_loading, loaded_ns, has_started, calls_per_s, peak_calls_per_s }
    }
}

/// Number of read and write system calls of a process so far.
pub(crate) fn calls(pid: u32) -> u64 {
    let io = procfs::text(pid, "io").unwrap_or_default();
    ["syscr", "syscw"].iter().filter_map(|name| procfs::number::<u64>(&io, name)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the mapped MiB and the calls of each CPU second, and gives the state after it.
    fn follow(comm: &str, seconds: &[(u64, u64)]) -> Vec<(bool, f64)> {
        let (mut phases, mut process, mut calls) =
            (Phases::default(), ProcessSample { pid: 7, comm: comm.into(), ..Default::default() }, 0);
        let step = |(mapped, new_calls): &(u64, u64)| {
            (process.cpu_ns, process.rss_file_bytes) = (process.cpu_ns + 1_000_000_000, process.rss_file_bytes + (mapped << 20));
            calls += new_calls;
            phases.update([(&process, false)].into_iter(), |_| calls);
            (phases.is_starting(7), phases.remaining_share(7))
        };
        seconds.iter().map(step).collect()
    }

    #[test]
    fn an_interpreter_is_starting_while_it_loads_libraries() {
        let starting = |comm, seconds: &[_]| follow(comm, seconds).into_iter().map(|(is_starting, _)| is_starting).collect::<Vec<_>>();
        assert_eq!(starting("python3", &[(9, 900), (0, 0), (9, 900), (0, 0), (0, 0), (9, 900)]), [true, false, true, false, false, false]);
        let long_import = [[(9, 900); 10].as_slice(), &[(0, 0); 2]].concat();
        assert_eq!(starting("python3", &long_import)[10..], [true, false], "a long start-up has long pauses");
        assert_eq!(starting("solver", &[(9, 900); 2]), [false; 2]);
        assert_eq!(starting("python3", &[(9, 900); 30]).last(), Some(&false), "loading is its job");
    }

    #[test]
    fn a_slowdown_fades_when_the_calls_cease() {
        let share = |seconds: &[_]| follow("python3", seconds).pop().unwrap().1;
        assert_eq!(share(&[(0, 900); 9]), 1.0);
        assert_eq!(share(&[(9, 900), (9, 900), (0, 0), (0, 0), (0, 0)]), 1.0, "each process has a start-up");
        assert_eq!(share(&[(0, 900), (0, 900), (0, 0), (0, 0), (0, 0)]), 0.125);
    }
}
