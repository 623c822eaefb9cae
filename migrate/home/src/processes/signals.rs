//! Forwards the stubs' signals to the guest, and stops and continues the root's stub with the guest.

use mosix_protocol::agent::{Reach, ToAgent};
use mosix_runtime::stubs;
use mosix_stub::{StubError, StubEvent, Watcher};

use super::group_signals::{self, GroupSignal};
use crate::deputy::DeputyTask;
use crate::migration::link::Link;

impl DeputyTask {
    pub(crate) async fn guest_stopped(&mut self, signal: i32) {
        self.info.borrow_mut().stopped = true;
        self.order_stub(self.plan.root.pid, move |watcher, pid| watcher.stop(pid, signal)).await;
        self.splits.report_stop(self.plan.root.pid, Some(signal)).await;
    }

    /// The guest was continued by a relative at the holder, or by home before the report of the stop had arrived.
    pub(crate) async fn guest_continued(&mut self) {
        self.info.borrow_mut().stopped = false;
        self.holder.has_continued();
        self.order_stub(self.plan.root.pid, |watcher, pid| watcher.cont(pid)).await;
        self.splits.report_stop(self.plan.root.pid, None).await;
        self.propagate_closes().await;
    }

    /// Its stub keeps running, so that it forwards signals.
    pub(crate) fn child_stopped(&self, pid: i32) {
        let stopped = &mut self.info.borrow_mut().stopped_children;
        stopped.insert(pid);
        stopped.retain(|pid| self.members.contains(*pid));
    }

    /// See [`FromAgent::ChildRuns`](mosix_protocol::agent::FromAgent::ChildRuns).
    pub(crate) async fn child_runs(&mut self, pid: i32) {
        self.info.borrow_mut().stopped_children.remove(&pid);
        if self.members.contains(pid) && stubs::is_awake(pid) {
            self.order_stub(pid, |watcher, pid| watcher.cont(pid)).await;
            self.propagate_closes().await;
        }
    }

    /// Forwards the signals that have been sent to these stubs so far, so that no later message overtakes them.
    pub(crate) async fn flush_signals(&mut self, mut pids: Vec<i32>) {
        // The bodies are not stubs yet.
        if self.body.is_some() {
            return;
        }
        pids.retain(|pid| stubs::is_awake(*pid));
        if !pids.is_empty() {
            let _ = self.watcher_call(self.plan.root.pid, move |watcher, _| watcher.flush_signals(pids)).await;
        }
        if !self.members.signal_queue().is_empty() && !self.holder.link().is_some_and(Link::is_behind) {
            self.forward_signals().await;
        }
    }

    pub(crate) async fn flush_all_signals(&mut self) {
        self.flush_signals(self.members.alive().iter().copied().collect()).await;
    }

    /// Handles the queued events of the stubs.
    pub(crate) async fn forward_signals(&mut self) {
        let mut events = self.members.stub_events().await;
        // A placeholder in the process group would get a signal that its process has got by its own stub.
        if self.splits.any_lives() {
            self.members.forget_group_signals();
        } else if events.iter().any(|(_, event)| group_signals::is_candidate(event)) {
            for GroupSignal { pgid, first, signo, event, .. } in self.members.take_group_signals(&mut events) {
                self.name_sender(event);
                self.tell_guest(ToAgent::Signal { pid: first, signo, value: Some(pgid.into()), reach: Reach::Group });
            }
        }
        for (pid, event) in events {
            self.stub_event(pid, event).await;
        }
    }

    /// The signal of this event must follow. No process learns the sender of SIGKILL or SIGSTOP.
    fn name_sender(&mut self, event: StubEvent) {
        if let StubEvent::Signal { signo, code, sender_pid: pid, sender_uid: uid, .. } = event
            && (pid > 1 || code == libc::SI_KERNEL)
            && ![libc::SIGKILL, libc::SIGSTOP].contains(&signo)
        {
            self.tell_guest(ToAgent::Sender { pid, uid });
        }
    }

    async fn stub_event(&mut self, pid: i32, event: StubEvent) {
        // A stub may have reported this before it was handed over to its new deputy.
        if self.splits.forward(pid, event) {
            return;
        }
        match event {
            StubEvent::Signal { signo, code, value, .. } => {
                if signo == libc::SIGKILL {
                    self.members.mark_dying(pid, self.plan.root.pid);
                }
                if [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU].contains(&signo) {
                    self.holder.forget_known_stop();
                }
                if code == libc::SI_KERNEL || signo == libc::SIGCONT || signo == libc::SIGWINCH {
                    self.show_terminal();
                }
                // Not for a frozen guest: its target sees that it is stopped, before it continues.
                if signo == libc::SIGCONT && pid == self.plan.root.pid && !self.machine.is_frozen() && self.info.borrow().stopped {
                    self.info.borrow_mut().stopped = false;
                    self.holder.continues(pid);
                }
                let value = (code == libc::SI_QUEUE).then_some(value as i64);
                if let Some(reach) = self.reach(pid, signo, code) {
                    self.name_sender(event);
                    self.tell_guest(ToAgent::Signal { pid, signo, value, reach });
                }
                if signo == libc::SIGCONT {
                    self.propagate_closes().await;
                }
            }
            StubEvent::Gone { .. } => self.was_killed(pid).await,
        }
    }

    /// Determines which processes get a signal. Each stub receives a signal to its process group, and forwards it. Only for signals from
    /// the terminal is it known that they were meant for the group. For terminal keys one stub forwards the signal for all, so that all get
    /// it at the same moment, as at home (`None`: another stub does so).
    fn reach(&self, pid: i32, signo: i32, code: i32) -> Option<Reach> {
        const KEYS: [i32; 3] = [libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP];
        if code == libc::SI_KERNEL && KEYS.contains(&signo) {
            self.forwards_for_process_group(pid).then_some(Reach::Group)
        } else {
            Some(Reach::Alone)
        }
    }

    fn forwards_for_process_group(&self, pid: i32) -> bool {
        let group_of = |pid: i32| nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid)));
        let group = group_of(pid);
        self.members.alive().iter().find(|member| group_of(**member) == group) == Some(&pid)
    }

    /// Runs a watcher operation on a stub. Handles a kill of the stub during the operation, which nothing else reports.
    async fn order_stub<T: Send + 'static>(
        &mut self,
        pid: i32,
        call: impl FnOnce(&Watcher, i32) -> Result<T, StubError> + Send + 'static,
    ) -> Option<T> {
        let result = self.watcher_call(pid, call).await;
        if let Err(StubError::Gone { .. }) = result {
            self.was_killed(pid).await;
        }
        result.ok()
    }

    /// The same for a PID that the holder has named, and which may be none of this group.
    pub(super) async fn order_member<T: Send + 'static>(
        &mut self,
        pid: i32,
        call: impl FnOnce(&Watcher, i32) -> Result<T, StubError> + Send + 'static,
    ) -> Option<T> {
        if self.members.contains(pid) && self.body.is_none() { self.order_stub(pid, call).await } else { None }
    }

    pub(crate) async fn watcher_call<T: Send + 'static, F>(&self, pid: i32, call: F) -> Result<T, StubError>
    where
        F: FnOnce(&Watcher, i32) -> Result<T, StubError> + Send + 'static,
    {
        let watcher = self.node.watcher.clone();
        let result = tokio::task::spawn_blocking(move || call(&watcher, pid)).await.unwrap_or(Err(StubError::WatcherEnded));
        if let Err(error) = &result {
            tracing::debug!(pid, "stub: {error}");
        }
        result
    }
}
