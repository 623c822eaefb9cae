//! The moves of this home's processes. A shim forgets a process that it has rebuilt at home, and without its history it would leave again at once.

use mosix_api::stored::node::Process;
use std::collections::BTreeMap;
use std::time::Instant;

use crate::Scheduler;
use crate::process;

/// By PID. An entry is removed when its process has exited.
#[derive(Debug, Default)]
pub(crate) struct Histories(BTreeMap<i32, History>);

/// The moves of one process.
#[derive(Debug, Clone)]
pub struct History {
    process: Process,
    /// Their number.
    pub moves: u32,
    /// The end of the last one.
    pub since: Instant,
    /// As [`mosix_policy::Candidate::restless`], at that time.
    pub(crate) restless: f64,
    /// Work of the process at its holder's last report.
    pub(crate) work_s: f64,
    /// The duration of the last move, and the work before it.
    pub(crate) last: (f64, f64),
}

impl Histories {
    pub(crate) fn of(&self, pid: i32) -> Option<&History> {
        self.0.get(&pid)
    }
}

impl Scheduler {
    /// `None` unless this process has moved since the daemon started.
    pub fn history(&self, pid: i32) -> Option<History> {
        self.results.borrow().histories.of(pid).cloned()
    }
}

pub(crate) fn moved(scheduler: &Scheduler, pid: i32, move_s: f64) {
    let work_s = scheduler.migrator.processes().get(&pid).map_or(0.0, |process| process.work_s);
    let (Some(process), since) = (process::with_pid(pid), Instant::now()) else { return };
    let all = &mut scheduler.results.borrow_mut().histories.0;
    let history = all.entry(pid).or_insert(History { process, moves: 0, since, restless: 0.0, work_s: 0.0, last: (0.0, 0.0) });
    history.restless = scheduler.params.restless(history.restless, history.since.elapsed().as_secs_f64()) + 1.0;
    (history.moves, history.since, history.last) = (history.moves + 1, since, (move_s, work_s.max(history.work_s)));
}

pub(crate) fn heard(scheduler: &Scheduler, pid: i32) {
    if let Some((history, process)) = scheduler.results.borrow_mut().histories.0.get_mut(&pid).zip(scheduler.migrator.processes().get(&pid))
    {
        history.work_s = history.work_s.max(process.work_s);
    }
}

/// Forgets all about a process that has no stub, unless it has come home and lives.
pub(crate) fn forget_if_ended(scheduler: &Scheduler, pid: i32) {
    let mut results = scheduler.results.borrow_mut();
    if !results.histories.of(pid).is_some_and(|history| process::lives(&history.process)) {
        results.histories.0.remove(&pid);
        results.end(pid);
    }
}

/// To be called with each sample.
pub(crate) fn sweep(scheduler: &Scheduler) {
    let has_no_stub = |pid: &i32| !scheduler.migrator.processes().contains_key(pid);
    let at_home: Vec<i32> = scheduler.results.borrow().histories.0.keys().copied().filter(has_no_stub).collect();
    at_home.into_iter().for_each(|pid| forget_if_ended(scheduler, pid));
}
