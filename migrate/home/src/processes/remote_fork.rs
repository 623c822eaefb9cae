//! Processes that the group starts while it is remote: each gets a stub with its pid, as a child of its parent's stub.
//!
//! The holder reports a new process before any output that could mention it, on the same stream. So the stub exists before anybody can know
//! the pid, unless the process has exited by then ([`crate::deputy::inbox`]). If the pid is taken at home, or the stub cannot be created for another reason, the process has none. It lives, and gets signals
//! that terminal keys send to its process group, but it is not visible at home. The present holder and every later one are told so
//! (`Unseen`).
//!
//! While the bodies are becoming stubs, no stub can have children yet. So the holder's messages wait from the first start, stop or
//! continuation of a process on ([`DeputyTask::waits_for_stubs`]).

use std::time::Duration;

use mosix_commit::State;
use mosix_protocol::agent::{FromAgent, Kin, ToAgent};
use mosix_stub::{Birth, Identity, StubError};
use nix::unistd::{Pid, getsid};

use crate::Deputy;
use crate::deputy::DeputyTask;

/// Maximum number of remotely started processes of one group that have a stub at the same time. A holder reports no more than 512.
const MAX_FORKED: usize = 1024;
/// Time after the arrival of a stopped guest within which a stop report describes the stop that home already knows.
const KNOWN_STOP_WINDOW: Duration = Duration::from_secs(1);

impl DeputyTask {
    /// Keeps a message that must not be handled before the bodies are stubs, drops a report that is already known, and returns any other
    /// message. The guest's credit bounds how much is kept.
    pub(crate) fn waits_for_stubs(&mut self, news: FromAgent) -> Option<FromAgent> {
        use FromAgent::{Born, Changed, Continued, Stopped};
        // The process may have been continued since: the old report must not stop its stub again.
        if matches!(news, Stopped { .. }) && self.came_stopped.take().is_some_and(|since| since.elapsed() < KNOWN_STOP_WINDOW) {
            return None;
        }
        let concerns_stubs = matches!(news, Born(_) | Changed(_) | Stopped { .. } | Continued) || !self.early.is_empty();
        if self.machine.state() == State::Releasing && self.body.is_some() && concerns_stubs {
            self.early.push(news);
            return None;
        }
        Some(news)
    }

    pub(crate) async fn remote_forked(&mut self, kin: Kin) {
        let pid = kin.pid;
        let is_known = self.alive.contains(&pid) || self.home.deputies.borrow().contains_key(&pid);
        let has_room = self.forked.len() + self.unseen.len() < MAX_FORKED;
        if is_known || !has_room || !self.pid_range().contains(pid) || self.body.is_some() {
            tracing::debug!(pid, is_known, has_room, "home has no place for what was started away");
            return self.has_no_stub(pid).await;
        }
        // The middle process of a double fork may have ended before its setsid(2) was seen.
        if self.alive.contains(&kin.sid) && getsid(Some(Pid::from_raw(kin.sid))).is_ok_and(|session| session.as_raw() != kin.sid) {
            self.changed(Kin { pid: kin.sid, pgid: kin.sid, command_line: Vec::new(), ..kin.clone() }).await;
        }
        match self.create_stub(&kin).await {
            Ok(()) => {
                let (events, info, uid) = (self.events.clone(), self.info.clone(), self.plan.root.uid);
                let deputy = Deputy { events, info, comm: String::from_utf8_lossy(&kin.comm).into_owned(), uid };
                self.home.deputies.borrow_mut().insert(pid, deputy);
                self.alive.insert(pid);
                self.forked.insert(pid);
            }
            // Created when the parent's stub is continued.
            Err(StubError::Stopped { .. }) if self.deferred_forks.len() < MAX_FORKED => self.deferred_forks.push(kin),
            Err(_) => self.has_no_stub(pid).await,
        }
    }

    async fn create_stub(&mut self, kin: &Kin) -> Result<(), StubError> {
        loop {
            let signal_queue = self.signal_queue.clone();
            let pid = kin.pid;
            let birth = Birth {
                pid,
                parent: kin.ppid,
                identity: identity(kin),
                relatives: self.alive.iter().copied().collect(),
                on_event: Box::new(move |event| signal_queue.put(pid, event)),
            };
            match self.watcher_call(pid, move |watcher, _| watcher.bear(birth)).await {
                // The stub that was to be the parent has just been killed, so the new process is an orphan: try again.
                Err(StubError::Gone { pid, .. }) if self.alive.contains(&pid) => self.was_killed(pid).await,
                result => return result,
            }
        }
    }

    async fn has_no_stub(&mut self, pid: i32) {
        if self.unseen.len() < MAX_FORKED {
            self.unseen.insert(pid);
        }
        self.tell_guest(ToAgent::Unseen { pid });
    }

    /// A parent was continued: creates the stubs that had to wait for it.
    pub(crate) async fn create_deferred_stubs(&mut self) {
        for kin in std::mem::take(&mut self.deferred_forks) {
            self.remote_forked(kin).await;
        }
    }

    /// A process has changed its process group, session or name.
    pub(crate) async fn changed(&mut self, kin: Kin) {
        if let Some(late) = self.deferred_forks.iter_mut().find(|late| late.pid == kin.pid) {
            let command_line = if kin.command_line.is_empty() { std::mem::take(&mut late.command_line) } else { kin.command_line };
            *late = Kin { command_line, ..kin };
            return;
        }
        if !self.alive.contains(&kin.pid) || self.body.is_some() {
            return;
        }
        if let Some(deputy) = self.home.deputies.borrow_mut().get_mut(&kin.pid) {
            deputy.comm = String::from_utf8_lossy(&kin.comm).into_owned();
        }
        let identity = identity(&kin);
        if let Err(StubError::Gone { pid, .. }) = self.watcher_call(kin.pid, move |watcher, pid| watcher.change(pid, identity)).await {
            self.was_killed(pid).await;
        }
    }

    /// A remotely started process has ended.
    pub(crate) fn forget_forked(&mut self, pid: i32) {
        self.forked.remove(&pid);
        self.unseen.remove(&pid);
        self.deferred_forks.retain(|kin| kin.pid != pid);
    }

    /// Lists the processes without a stub for a new holder, which otherwise assumes that home has a stub of every process.
    pub(crate) async fn tell_unseen(&mut self) {
        for pid in self.unseen.clone() {
            self.tell_guest(ToAgent::Unseen { pid });
        }
    }

    /// Pids for processes that the group starts.
    pub(crate) fn pid_range(&self) -> mosix_protocol::agent::Numbers {
        self.home.numbers.borrow_mut().of(self.machine.stamp().group)
    }
}

fn identity(kin: &Kin) -> Identity {
    Identity { group: kin.pgid, session: kin.sid, comm: kin.comm.clone(), command_line: kin.command_line.clone() }
}
