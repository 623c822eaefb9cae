//! The processes in the guest's PID namespace.
//!
//! [`Processes`] tracks the guest's own: [`family`] reports forks, [`descendants`] watches for exits, [`names`] finds new programs, and
//! [`signals`] delivers home's signals in the name of their [`senders`].
//! The other processes give the guest the surroundings that it had at home: [`ancestors`] and [`leaders`] its session and group, [`parent`] its parent
//! (controlled through [`parent_link`]), and [`proxies`] the rest of home's PIDs. [`stat_files`] keeps start times.

pub(crate) mod ancestors;
pub(crate) mod cgroups;
pub(crate) mod descendants;
pub(crate) mod family;
pub(crate) mod leaders;
mod minimal_process;
mod names;
mod parent;
pub(crate) mod parent_link;
pub(crate) mod pid_cursor;
mod promises;
pub(crate) mod proxies;
mod rest;
mod senders;
mod signals;
pub(crate) mod stat_files;
mod stops;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{End, Fork, ForkResult, FromAgent, Patience, Setup, Usage};
use nix::unistd::{Pid, getpgid, getsid};

use crate::control::Sink;
use descendants::Tree;
use family::{Report, Reports};
use names::Names;
pub(crate) use parent::{ParentNews, ParentOrder};
use promises::Promises;

/// Interval of the scans while processes come and go. It doubles up to [`MOST_PAUSE`] while nothing happens.
pub(crate) const LEAST_PAUSE: Duration = Duration::from_millis(10);
const MOST_PAUSE: Duration = Duration::from_millis(320);

/// How much of what has changed home must learn now. It always learns of forks and process groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Look {
    Forks,
    /// Also the names of young processes.
    Output,
    Everything,
}

/// The guest's processes, and what home knows about them. The root's PID is in [`Setup`].
pub(crate) struct Processes {
    freezer: Freezer,
    /// Exit status and resource usage of the root, until they are reported.
    root_exit: Option<(End, Usage)>,
    pub(crate) senders: senders::Senders,
    /// Status of a stop of the root that is reported when the restore is complete.
    pub(crate) early_stop: Option<i32>,
    descendants: Tree,
    /// A guest at home may have no tracer. The processes that it creates then have no stubs.
    reports: Reports,
    promises: Promises,
    /// The start times of the stubs of the living processes that were started here.
    starts: BTreeMap<i32, u64>,
    /// Until the next fork or scan. Most threads exit with their process, and then need no message of their own.
    exited_threads: Vec<i32>,
    names: Names,
    stops: stops::Stops,
    rest: rest::Rest,
    scan_due: Instant,
    scan_interval: Duration,
    /// Deadline for draining the output of exited processes.
    drain_deadline: Patience,
}

impl Processes {
    pub(crate) fn new(freezer: Freezer, reports: Reports) -> Self {
        Self {
            rest: rest::Rest::new(freezer.dir()),
            freezer,
            root_exit: None,
            senders: senders::Senders::default(),
            early_stop: None,
            descendants: Tree::default(),
            reports,
            promises: Promises::default(),
            starts: BTreeMap::new(),
            exited_threads: Vec::new(),
            names: Names::default(),
            stops: stops::Stops::default(),
            scan_due: Instant::now(),
            scan_interval: LEAST_PAUSE,
            drain_deadline: Patience::default(),
        }
    }

    /// Watches the processes that CRIU has restored, and returns their PIDs.
    pub(crate) fn watch_restored(&mut self, setup: &Setup) -> Result<Vec<i32>> {
        self.descendants = Tree::restored(setup.pid, &setup.images_dir)?;
        Ok(self.with_root(setup.pid).collect())
    }

    /// The processes that home knows, and `root`.
    pub(crate) fn with_root(&self, root: i32) -> impl Iterator<Item = i32> {
        self.descendants.pids().chain([root])
    }

    /// Home knows `pids`.
    pub(crate) fn begin(&mut self, pids: Vec<i32>) {
        self.names = Names::of(pids);
        self.stops = stops::Stops::of_restored(self.descendants.pids());
    }

    /// See [`mosix_attributes::stat_times`].
    pub(crate) fn starts(&self) -> &BTreeMap<i32, u64> {
        &self.starts
    }

    /// Readable when [`Self::report`] has something to say.
    pub(crate) fn report_interest(&self) -> BorrowedFd<'_> {
        self.reports.as_fd()
    }

    /// The time of the next [`Self::scan`].
    pub(crate) fn scan_due(&self) -> Instant {
        self.scan_due
    }

    /// Postpones the scan that is due if the guest has been asleep. Returns whether it has done so.
    pub(crate) fn skip_scan(&mut self) -> bool {
        let is_skipped = self.scan_interval == MOST_PAUSE && self.rest.skips_scan();
        if is_skipped {
            self.scan_due = Instant::now() + MOST_PAUSE;
        }
        is_skipped
    }

    /// The periodic scan of a running guest. Its interval doubles while nothing changes.
    pub(crate) fn scan(&mut self, shim: &mut impl Sink) -> Result<()> {
        if !self.report(Look::Everything, shim)? {
            self.scan_interval = (self.scan_interval * 2).min(MOST_PAUSE);
        }
        self.scan_due = Instant::now() + self.scan_interval;
        let stopped = self.names.stopped().filter(|pid| self.descendants.has(*pid));
        self.stops.changes(stopped, stops::is_stopped).into_iter().try_for_each(|change| shim.send(change))
    }

    /// Tells home what has changed in a running or frozen guest. Returns whether there was any activity.
    pub(crate) fn report(&mut self, look: Look, shim: &mut impl Sink) -> Result<bool> {
        // Found first and sent later: another process may have joined the process group of one.
        let reaped = if look == Look::Output { Vec::new() } else { self.descendants.take_reaped() };
        let (mut messages, mut forks, mut is_active) = (Vec::new(), Vec::new(), false);
        while let Some(report) = self.reports.take() {
            is_active = true;
            match report {
                Report::Fork(fork) => forks.push(FromAgent::Fork(fork)),
                Report::Born(pid) => self.add_born(pid)?,
                Report::Unused(Fork { is_thread: true, .. }, tid) => self.exited_threads.push(tid),
                Report::Unused(_, pid) => {
                    self.promises.take(pid);
                    messages.extend([FromAgent::Exited { pid, end: End::Exited(0), cpu_ms: 0 }, FromAgent::Reaped(pid)]);
                }
                Report::Exited(pid) if self.descendants.has(pid) || self.descendants.has_zombie(pid) => {}
                Report::Exited(tid) => self.exited_threads.push(tid),
                Report::Regrouped { pid, pgid, sid } => messages.push(FromAgent::Regrouped { pid, pgid, sid }),
            }
        }
        // Before the forks, because all of these count against the user's limits at home.
        messages.extend(reaped.into_iter().map(FromAgent::Reaped));
        if !self.exited_threads.is_empty() && (look == Look::Everything || !forks.is_empty()) {
            messages.push(FromAgent::ThreadsExited(std::mem::take(&mut self.exited_threads)));
        }
        messages.append(&mut forks);
        if look != Look::Forks {
            messages.extend(self.names.changes(look == Look::Output));
        }
        is_active |= !messages.is_empty();
        messages.into_iter().try_for_each(|message| shim.send(message))?;
        if is_active {
            self.scan_soon();
        }
        Ok(is_active)
    }

    /// Passes home's answer on to the tracer.
    pub(crate) fn answer_fork(&mut self, fork: Fork, result: ForkResult) -> Result<()> {
        if let (ForkResult::Created { id, start_ticks }, false) = (result, fork.is_thread) {
            self.promises.add(id, fork.pid, start_ticks);
        }
        Ok(self.reports.answer(fork, result)?)
    }

    fn add_born(&mut self, pid: i32) -> Result<()> {
        let Some(promise) = self.promises.take(pid) else { return Ok(()) };
        self.names.add(pid, promise.parent);
        self.starts.insert(pid, promise.start_ticks);
        promise.signals.into_iter().for_each(|signal| self.senders.send(pid, signal));
        self.descendants.add(pid)
    }

    /// Returns to the shortest interval between scans.
    pub(crate) fn scan_soon(&mut self) {
        self.scan_interval = LEAST_PAUSE;
        self.scan_due = self.scan_due.min(Instant::now() + LEAST_PAUSE);
    }

    /// Handles a wait(2) status of the root. Returns the message for a stop or a continuation; an exit waits until the output is sent.
    pub(crate) fn root_status(&mut self, status: i32, usage: Usage) -> Option<FromAgent> {
        if libc::WIFSTOPPED(status) {
            return Some(FromAgent::Stopped { signal: libc::WSTOPSIG(status) });
        }
        if libc::WIFCONTINUED(status) {
            return Some(FromAgent::Continued);
        }
        self.root_exit = Some((End::of_status(status), usage));
        None
    }

    /// Whether the root has exited, and home does not know yet.
    pub(crate) fn has_root_exited(&self) -> bool {
        self.root_exit.is_some()
    }

    /// Forgets the exited root, and returns the messages for home.
    pub(crate) fn remove_root(&mut self, pid: i32) -> Vec<FromAgent> {
        let Some((end, usage)) = self.root_exit.take() else { return Vec::new() };
        self.names.forget(pid);
        let exit = FromAgent::Exited { pid, end, cpu_ms: usage.cpu_us().cast_unsigned() / 1000 };
        vec![FromAgent::Usage(usage), exit]
    }

    /// Prepares the orphan `pid` to become the root, and returns its process group and session. `None` if it is no live orphan.
    pub(crate) fn promote_orphan(&mut self, pid: i32) -> Option<(i32, i32)> {
        let process = Some(Pid::from_raw(pid));
        let leaders = (getpgid(process).ok()?.as_raw(), getsid(process).ok()?.as_raw());
        (self.descendants.has(pid) && !descendants::orphans(0, &[pid]).is_empty()).then(|| {
            self.descendants.forget(pid);
            leaders
        })
    }

    /// Pidfds to poll. There are none while an exit waits for output, because its pidfd would stay readable.
    pub(crate) fn interests(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.descendants.handles().filter(|_| !self.drain_deadline.is_tried())
    }

    /// The descendants whose exit is not reported yet.
    pub(crate) fn exited(&self) -> Vec<i32> {
        self.descendants.ended()
    }

    /// Returns the message for home about an exited descendant.
    pub(crate) fn remove(&mut self, pid: i32) -> FromAgent {
        self.names.forget(pid);
        self.starts.remove(&pid);
        FromAgent::Exited { pid, end: self.descendants.bury(pid), cpu_ms: 0 }
    }

    /// Whether exits have waited long enough for blocked output. The first call starts the deadline.
    pub(crate) fn is_drain_overdue(&mut self) -> bool {
        self.drain_deadline.is_over(Instant::now())
    }

    pub(crate) fn reset_drain_deadline(&mut self) {
        self.drain_deadline.reset();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use mosix_protocol::agent::Reach;

    use super::*;

    /// A plain directory serves as the cgroup.
    fn traced() -> (Processes, family::Reporter, tempfile::TempDir) {
        let (cgroup, (reports, reporter)) = (tempfile::tempdir().unwrap(), family::pair().unwrap());
        (Processes::new(Freezer::known(cgroup.path()), reports), reporter, cgroup)
    }

    #[test]
    fn a_child_gets_the_early_signals_of_its_stub_and_keeps_its_pid_until_it_is_reaped() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let (pid, fork) = (child.id().cast_signed(), Fork { tid: 7, pid: 7, is_thread: false });
        let ((mut processes, tracer, _cgroup), mut sent) = (traced(), Vec::new());
        processes.answer_fork(fork, ForkResult::Created { id: pid, start_ticks: 5 }).unwrap();
        processes.signal(7, pid, libc::SIGTERM, None, Reach::Alone, None);
        assert!(tracer.take().is_some() && child.try_wait().unwrap().is_none());
        tracer.send(Report::Born(pid)).unwrap();
        while processes.exited().is_empty() {
            processes.report(Look::Forks, &mut sent).unwrap();
        }
        let end = End::Signaled { signal: libc::SIGTERM, core: false };
        assert_eq!(processes.remove(pid), FromAgent::Exited { pid, end, cpu_ms: 0 });
        assert!(!processes.report(Look::Forks, &mut sent).unwrap());
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
        processes.report(Look::Forks, &mut sent).unwrap();
        assert_eq!(sent, [FromAgent::Reaped(pid)]);
    }

    #[test]
    fn unused_ids_are_freed_before_the_next_fork() {
        let ((mut processes, tracer, _cgroup), mut sent) = (traced(), Vec::new());
        let [fork, thread] = [false, true].map(|is_thread| Fork { tid: 7, pid: 7, is_thread });
        [Report::Unused(thread, 8), Report::Fork(fork), Report::Unused(fork, 9)].into_iter().for_each(|it| tracer.send(it).unwrap());
        processes.report(Look::Forks, &mut sent).unwrap();
        let exited = FromAgent::Exited { pid: 9, end: End::Exited(0), cpu_ms: 0 };
        assert_eq!(sent, [exited, FromAgent::Reaped(9), FromAgent::ThreadsExited(vec![8]), FromAgent::Fork(fork)]);
    }

    #[test]
    fn scans_of_an_idle_guest_slow_down_to_a_limit() {
        let (mut processes, _tracer, _cgroup) = traced();
        processes.scan(&mut Vec::new()).unwrap();
        assert_eq!(processes.scan_interval, LEAST_PAUSE * 2);
        (0..20).for_each(|_| processes.scan(&mut Vec::new()).unwrap());
        assert_eq!(processes.scan_interval, MOST_PAUSE);
    }

    #[test]
    fn a_stop_of_the_root_is_reported_at_once_and_its_exit_is_kept() {
        let (mut processes, _tracer, _cgroup) = traced();
        assert_eq!(
            processes.root_status(libc::W_STOPCODE(libc::SIGTSTP), Usage::default()),
            Some(FromAgent::Stopped { signal: libc::SIGTSTP })
        );
        assert_eq!(processes.remove_root(7), []);
        let usage = Usage::new(15_000, 5000, 0);
        assert_eq!(processes.root_status(libc::W_EXITCODE(3, 0), usage), None);
        assert_eq!(processes.remove_root(7), [FromAgent::Usage(usage), FromAgent::Exited { pid: 7, end: End::Exited(3), cpu_ms: 20 }]);
        assert!(!processes.has_root_exited());
    }
}
