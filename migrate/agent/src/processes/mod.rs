//! The processes in the guest's PID namespace.
//!
//! [`Processes`] tracks the guest's own: [`scan`] finds forks, [`descendants`] watches for exits, and [`signals`] delivers home's signals
//! in the name of their [`senders`].
//! The other processes give the guest the surroundings that it had at home: [`ancestors`] and [`leaders`] its session and group, [`parent`] its parent
//! (controlled through [`parent_link`]), and [`proxies`] the rest of home's PIDs. [`stat_files`] keeps start times.

pub(crate) mod ancestors;
pub(crate) mod cgroups;
pub(crate) mod descendants;
pub(crate) mod leaders;
mod minimal_process;
mod parent;
pub(crate) mod parent_link;
pub(crate) mod pid_range;
pub(crate) mod proxies;
mod rest;
mod scan;
mod senders;
mod signals;
pub(crate) mod stat_files;
mod stops;

use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{End, FromAgent, Numbers, Patience, Setup, Usage};
use nix::unistd::{Pid, getpgid, getsid};

use crate::control::Sink;
use descendants::Tree;
pub(crate) use parent::{ParentNews, ParentOrder};
use pid_range::Cursor;
use scan::{Census, MOST_PAUSE};
pub(crate) use scan::{LEAST_PAUSE, Look};

/// Maximum number of processes reported to home at a time. Further ones run, but have no stub until others have exited.
const MAX_REPORTED: usize = 512;
/// Maximum number of scans before an exit, for a guest that forks all the time.
const MAX_RESCANS: usize = 8;

/// The guest's processes, and what home knows about them. The root's PID is in [`Setup`].
pub(crate) struct Processes {
    freezer: Freezer,
    /// Exit status and resource usage of the root, until they are reported.
    root_exit: Option<(End, Usage)>,
    pub(crate) senders: senders::Senders,
    /// Status of a stop of the root that is reported when the restore is complete.
    pub(crate) early_stop: Option<i32>,
    /// The reported processes other than the root.
    descendants: Tree,
    census: Census,
    stops: stops::Stops,
    /// `None` until the guest is about to run.
    cursor: Option<Cursor>,
    rest: rest::Rest,
    scan_due: Instant,
    scan_interval: Duration,
    /// Deadline for draining the output of exited processes.
    drain_deadline: Patience,
}

impl Processes {
    pub(crate) fn new(freezer: Freezer) -> Self {
        Self {
            rest: rest::Rest::new(freezer.dir()),
            freezer,
            root_exit: None,
            senders: senders::Senders::default(),
            early_stop: None,
            descendants: Tree::default(),
            census: Census::default(),
            stops: stops::Stops::default(),
            cursor: None,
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

    /// The reported processes, and `root`.
    pub(crate) fn with_root(&self, root: i32) -> impl Iterator<Item = i32> {
        self.descendants.pids().chain([root])
    }

    /// Home knows `pids`. New processes get their PIDs from `range`.
    pub(crate) fn begin(&mut self, pids: Vec<i32>, range: Numbers) -> Result<()> {
        self.census = Census::of(pids);
        self.stops = stops::Stops::of_restored(self.descendants.pids());
        self.cursor = Some(Cursor::start(range, ancestors::largest_number()?));
        Ok(())
    }

    /// The time of the next [`Self::scan`].
    pub(crate) fn scan_due(&self) -> Instant {
        self.scan_due
    }

    /// Postpones the scan that is due if the guest has been asleep. Returns whether it has done so.
    pub(crate) fn skip_scan(&mut self) -> bool {
        let is_skipped = self.scan_interval == MOST_PAUSE && !self.census.has_retries() && self.rest.skips_scan();
        if is_skipped {
            self.scan_due = Instant::now() + MOST_PAUSE;
        }
        is_skipped
    }

    /// The periodic scan of a running guest. Its interval doubles while nothing changes.
    pub(crate) fn scan(&mut self, shim: &mut impl Sink) -> Result<()> {
        if !self.report_forks(Look::Now, true, shim)? {
            self.scan_interval = (self.scan_interval * 2).min(MOST_PAUSE);
        }
        self.scan_due = Instant::now() + self.scan_interval;
        let stopped = self.census.stopped().filter(|pid| self.descendants.has(*pid));
        self.stops.changes(stopped, stops::is_stopped).into_iter().try_for_each(|change| shim.send(change))
    }

    /// Reports new processes, and changes of group or name. Returns whether there was any activity.
    pub(crate) fn report_forks(&mut self, look: Look, is_running: bool, shim: &mut impl Sink) -> Result<bool> {
        let has_forked = self.cursor.as_mut().is_some_and(Cursor::has_moved);
        // A process may be back from the cgroup of a failed split, so only a scan before output relies on the cursor.
        let has_new = has_forked || self.census.has_noticed() || look != Look::Output;
        if !is_running || !(has_new || self.census.has_young()) {
            return Ok(false);
        }
        let members = if has_new { self.freezer.members() } else { Vec::new() };
        let mut changes = self.census.look(&members, look);
        changes.retain(|change| {
            let FromAgent::Born(process) = change else { return true };
            let is_watched =
                self.descendants.has(process.pid) || self.descendants.len() < MAX_REPORTED && self.descendants.add(process.pid);
            if !is_watched {
                self.census.forget(process.pid);
            }
            is_watched
        });
        let is_active = has_forked || !changes.is_empty();
        changes.into_iter().try_for_each(|change| shim.send(change))?;
        if is_active {
            self.scan_soon();
        }
        Ok(is_active)
    }

    /// Returns to the shortest interval between scans.
    pub(crate) fn scan_soon(&mut self) {
        self.scan_interval = LEAST_PAUSE;
        self.scan_due = self.scan_due.min(Instant::now() + LEAST_PAUSE);
    }

    /// Home could not create a stub for `pid`.
    pub(crate) fn mark_without_stub(&mut self, pid: i32) {
        self.census.not_seen(pid);
    }

    /// A later attempt has succeeded.
    pub(crate) fn mark_with_stub(&mut self, pid: i32) {
        self.census.seen(pid);
    }

    /// Handles a wait(2) status of the root. Returns the message for a stop or a continuation; an exit waits until the output is sent.
    pub(crate) fn root_status(&mut self, status: i32, usage: Usage) -> Option<FromAgent> {
        if libc::WIFSTOPPED(status) {
            return Some(FromAgent::Stopped { signal: libc::WSTOPSIG(status) });
        }
        if libc::WIFCONTINUED(status) {
            return Some(FromAgent::Continued);
        }
        let end = if libc::WIFEXITED(status) {
            End::Exited(libc::WEXITSTATUS(status))
        } else {
            End::Signaled { signal: libc::WTERMSIG(status), core: libc::WCOREDUMP(status) }
        };
        self.root_exit = Some((end, usage));
        None
    }

    /// Whether the root has exited, and home does not know yet.
    pub(crate) fn has_root_exited(&self) -> bool {
        self.root_exit.is_some()
    }

    /// Forgets the exited root, and returns the messages for home.
    pub(crate) fn remove_root(&mut self, pid: i32) -> Vec<FromAgent> {
        let Some((end, usage)) = self.root_exit.take() else { return Vec::new() };
        self.census.forget(pid);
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

    /// Reports all processes before an exit that may end the last stub, from which home clones the others. A process can fork and exit during a
    /// scan, so scans are repeated until one finds nothing.
    pub(crate) fn report_survivors(&mut self, is_running: bool, shim: &mut impl Sink) -> Result<()> {
        for _ in 0..MAX_RESCANS {
            let has_changed = self.report_forks(Look::Everything, is_running, shim)?;
            if !has_changed && !self.cursor.as_mut().is_some_and(Cursor::has_moved) {
                break;
            }
        }
        Ok(())
    }

    /// Pidfds to poll. There are none while an exit waits for output, because its pidfd would stay readable.
    pub(crate) fn interests(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.descendants.handles().filter(|_| !self.drain_deadline.is_tried())
    }

    /// The descendants whose exit is not reported yet.
    pub(crate) fn exited(&self) -> Vec<i32> {
        self.descendants.ended()
    }

    /// Forgets an exited descendant, and returns the message for home. Only its parent, which is here, gets the true status.
    pub(crate) fn remove(&mut self, pid: i32) -> FromAgent {
        self.descendants.forget(pid);
        self.census.forget(pid);
        FromAgent::Exited { pid, end: End::Exited(0), cpu_ms: 0 }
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
    fn with_members(pids: &[i32]) -> (Processes, tempfile::TempDir) {
        let cgroup = tempfile::tempdir().unwrap();
        std::fs::write(cgroup.path().join("cgroup.procs"), pids.iter().map(|pid| format!("{pid}\n")).collect::<String>()).unwrap();
        (Processes::new(Freezer::known(cgroup.path())), cgroup)
    }

    #[test]
    fn a_process_is_reported_at_the_second_scan_and_can_then_be_signalled() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        let ((mut processes, _cgroup), mut sent) = (with_members(&[pid]), Vec::new());
        processes.scan(&mut sent).unwrap();
        assert_eq!(sent, []);
        processes.signal(0, pid, libc::SIGKILL, None, Reach::Unseen, None);
        processes.scan(&mut sent).unwrap();
        assert!(matches!(&sent[..], [FromAgent::Born(process)] if process.pid == pid), "{sent:?}");
        processes.signal(0, pid, libc::SIGTERM, None, Reach::Unseen, None);
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
        assert_eq!(processes.exited(), [pid]);
        assert_eq!(processes.remove(pid), FromAgent::Exited { pid, end: End::Exited(0), cpu_ms: 0 });
        assert_eq!(processes.interests().count(), 0);
    }

    #[test]
    fn scans_of_an_idle_guest_slow_down_to_a_limit() {
        let (mut processes, _cgroup) = with_members(&[]);
        processes.scan(&mut Vec::new()).unwrap();
        assert_eq!(processes.scan_interval, LEAST_PAUSE * 2);
        (0..20).for_each(|_| processes.scan(&mut Vec::new()).unwrap());
        assert_eq!(processes.scan_interval, MOST_PAUSE);
    }

    #[test]
    fn a_stop_of_the_root_is_reported_at_once_and_its_exit_is_kept() {
        let (mut processes, _cgroup) = with_members(&[]);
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
