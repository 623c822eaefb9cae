//! Processes that the group starts while it is remote: each gets a stub with its pid, as a child of its parent's stub.
//!
//! The holder reports a new process before any output that could mention it, on the same stream. So the stub exists before anybody can know
//! the pid, unless the process has exited by then ([`crate::deputy::inbox`]). If the pid is taken at home, or the stub cannot be created for another reason, the process has none. It lives, and gets signals
//! that terminal keys send to its process group, but it is not visible at home. The present holder and every later one are told so
//! (`Unseen`), and repeat the report for about a minute.
//!
//! While the bodies are becoming stubs, no stub can have children yet. So the holder's messages wait from the first start, stop or
//! continuation of a process on ([`super::Members::defer_report`]).

use mosix_protocol::agent::{Kin, ToAgent};
use mosix_protocol::peer::ToHolder;
use mosix_stub::{Birth, Identity, StubError};
use nix::unistd::{Pid, getsid};

use crate::Deputy;
use crate::deputy::DeputyTask;

impl DeputyTask {
    pub(crate) async fn remote_forked(&mut self, kin: Kin) {
        let pid = kin.pid;
        let is_known = self.members.contains(pid) || self.home.deputies.borrow().contains_key(&pid);
        let has_room = self.members.has_room();
        if is_known || !has_room || !self.pid_range().contains(pid) || self.body.is_some() {
            tracing::debug!(pid, is_known, has_room, "home has no place for what was started away");
            return self.has_no_stub(pid);
        }
        // The middle process of a double fork may have ended before its setsid(2) was seen.
        if self.members.contains(kin.sid) && getsid(Some(Pid::from_raw(kin.sid))).is_ok_and(|session| session.as_raw() != kin.sid) {
            self.changed(Kin { pid: kin.sid, pgid: kin.sid, command_line: Vec::new(), ..kin.clone() }).await;
        }
        match self.create_stub(&kin).await {
            Ok(()) => {
                let (events, info, uid) = (self.events.clone(), self.info.clone(), self.plan.root.uid);
                let deputy = Deputy { events, info, comm: String::from_utf8_lossy(&kin.comm).into_owned(), uid };
                self.home.deputies.borrow_mut().insert(pid, deputy);
                if self.members.add_forked(pid, kin.ppid) {
                    self.holder.send(ToHolder::Agent(ToAgent::Seen { pid }));
                }
            }
            Err(_) if self.members.unseen().contains(&pid) => self.has_no_stub(pid),
            // Created when the parent's stub is continued.
            Err(StubError::Stopped { .. }) => {
                if !self.members.defer_fork(kin) {
                    self.has_no_stub(pid);
                }
            }
            Err(error) => {
                tracing::info!(pid, "a process that was started away gets no stub: {error}");
                self.has_no_stub(pid);
            }
        }
    }

    async fn create_stub(&mut self, kin: &Kin) -> Result<(), StubError> {
        loop {
            let signal_queue = self.members.signal_queue().clone();
            let pid = kin.pid;
            let birth = Birth {
                pid,
                parent: kin.ppid,
                identity: identity(kin),
                relatives: self.members.alive().iter().copied().collect(),
                on_event: Box::new(move |event| signal_queue.put(pid, event)),
            };
            match self.watcher_call(pid, move |watcher, _| watcher.bear(birth)).await {
                // The stub that was to be the parent has just been killed, so the new process is an orphan: try again.
                Err(StubError::Gone { pid, .. }) if self.members.contains(pid) => self.was_killed(pid).await,
                result => return result,
            }
        }
    }

    fn has_no_stub(&mut self, pid: i32) {
        self.members.add_unseen(pid);
        self.tell_guest(ToAgent::Unseen { pid });
    }

    /// A parent was continued: creates the stubs that had to wait for it.
    pub(super) async fn create_deferred_stubs(&mut self) {
        for kin in self.members.take_deferred_forks() {
            self.remote_forked(kin).await;
        }
    }

    /// A process has changed its process group, session or name.
    pub(crate) async fn changed(&mut self, kin: Kin) {
        let Some(kin) = self.members.change_deferred_fork(kin) else { return };
        if !self.members.contains(kin.pid) || self.body.is_some() {
            return;
        }
        if let Some(deputy) = self.home.deputies.borrow_mut().get_mut(&kin.pid) {
            deputy.comm = String::from_utf8_lossy(&kin.comm).into_owned();
        }
        // The next destination restores the root into this process group.
        if (kin.pid, kin.sid) == (self.plan.root.pid, self.plan.root.sid) && (kin.pgid == kin.pid || !self.members.contains(kin.pgid)) {
            self.plan.root.pgid = kin.pgid;
        }
        let identity = identity(&kin);
        if let Err(StubError::Gone { pid, .. }) = self.watcher_call(kin.pid, move |watcher, pid| watcher.change(pid, identity)).await {
            self.was_killed(pid).await;
        }
    }

    /// Lists the processes without a stub for a new holder, which otherwise assumes that home has a stub of every process.
    pub(crate) fn tell_unseen(&mut self) {
        for pid in self.members.unseen().clone() {
            self.tell_guest(ToAgent::Unseen { pid });
        }
    }

    /// Pids for processes that the group starts.
    pub(crate) fn pid_range(&self) -> mosix_protocol::agent::Numbers {
        self.home.numbers.borrow_mut().of(self.machine.migration_id().group)
    }
}

fn identity(kin: &Kin) -> Identity {
    Identity { group: kin.pgid, session: kin.sid, comm: kin.comm.clone(), command_line: kin.command_line.clone() }
}
