//! Ends each stub of a group with the exit status of its remote process. The group and its deputy end with the last stub.

use std::rc::Rc;
use std::time::Instant;

use mosix_commit::State;
use mosix_protocol::agent::{End, FromAgent, Reach, ToAgent};
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::ToHolder;
use mosix_runtime::stubs;
use mosix_stub::End as StubEnd;

use crate::deputy::DeputyTask;

impl DeputyTask {
    /// The stub of a member was killed, so the member is killed, too. Its earlier output is still delivered.
    pub(crate) async fn was_killed(&mut self, pid: i32) {
        tracing::debug!(pid, "the stub was killed");
        self.alive.remove(&pid);
        self.forget_forked(pid);
        self.root_ended |= pid == self.plan.root.pid;
        self.unregister(pid);
        self.tell_relatives(pid, End::Signaled { signal: libc::SIGKILL, core: false }).await;
        if self.has_ended() {
            self.killed_at.get_or_insert_with(Instant::now);
        }
        self.tell_guest(ToAgent::Signal { pid, signo: libc::SIGKILL, value: None, reach: Reach::Alone });
    }

    /// Ends the deputy of a killed process whose holder has not reported the end, or whose output nobody reads.
    pub(crate) fn cut_short(&mut self) {
        if let Some(holder) = &self.holder {
            holder.send(ToHolder::Agent(ToAgent::Kill));
        }
        self.answer(Err(MoveError::gone("the process was killed")));
        self.over = true;
    }

    /// Unregisters a member, unless its pid belongs to another process by now.
    fn unregister(&self, pid: i32) {
        let mut deputies = self.home.deputies.borrow_mut();
        if deputies.get(&pid).is_some_and(|deputy| Rc::ptr_eq(&deputy.info, &self.info)) {
            deputies.remove(&pid);
        }
    }

    /// Whether the group has ended as far as home is concerned.
    pub(crate) fn has_ended(&self) -> bool {
        // The holder's report may be waiting until the bodies are stubs.
        let is_about_to = self.early.iter().any(|news| matches!(news, FromAgent::Empty));
        self.is_empty || is_about_to || (self.root_ended && self.alive.is_empty())
    }

    /// Ends the stubs of exited members with the same status, once all output so far is delivered. When all members have ended, the deputy ends.
    pub(crate) async fn finish_if_ended(&mut self) {
        if !self.is_empty && self.exits.is_empty() && !self.split_off.is_in_progress() && self.has_only_placeholders() {
            self.tell_guest(ToAgent::Kill);
            self.is_empty = true;
        }
        // Without a holder there are no new reports, but earlier ones may still wait for the stubs.
        let is_silent = self.holder.is_none() && self.body.is_none() && self.early.is_empty() && self.machine.at_rest();
        self.is_empty |= is_silent && self.has_ended();
        let nothing = self.exits.is_empty() && !self.is_empty;
        if self.over || nothing || !self.may_report_exits() || self.machine.state() == State::Releasing {
            return;
        }
        if self.is_empty {
            // Readers must see end-of-file when the process is gone, so close our copies of its pipes first.
            self.close_channels();
        }
        if self.body.is_some() {
            if self.is_empty {
                self.kill_body();
            }
            self.exits.clear();
        }
        self.report_exits().await;
        if self.is_empty {
            self.end_stubs().await;
            self.answer(Err(MoveError::gone("the process ended")));
            self.over = true;
        }
    }

    /// Ends the stub of each exited process with that process's status.
    async fn report_exits(&mut self) {
        self.patience.reset();
        for (pid, end) in std::mem::take(&mut self.exits) {
            self.tell_relatives(pid, end).await;
            let end = match end {
                End::Exited(code) => StubEnd::Exited(code as u8),
                End::Signaled { signal, core } => StubEnd::Signaled { signal, core },
            };
            stubs::finish(&self.node.watcher, pid, end).await;
            self.unregister(pid);
        }
    }

    /// Whether the exits of members may be reported. That is so when all output is written; or when only pipes without an active reader are left, and
    /// other members live that may have written to them. Output to files and the terminal is always completed first.
    fn may_report_exits(&mut self) -> bool {
        let Some(stdio) = self.stdio.as_ref().filter(|stdio| !stdio.all_written()) else { return true };
        self.patience.is_over(Instant::now()) && stdio.only_pipes_wait() && !self.is_empty && !self.alive.is_empty()
    }

    /// Closes home's ends of all channels.
    pub(crate) fn close_channels(&mut self) {
        self.stdio = None;
        if let Some(served) = self.served.take() {
            served.close();
        }
    }

    /// Ends the remaining stubs.
    async fn end_stubs(&mut self) {
        // The exit status of some may be known, although their node is gone.
        self.report_exits().await;
        for pid in std::mem::take(&mut self.alive) {
            let killed = StubEnd::Signaled { signal: libc::SIGKILL, core: false };
            stubs::finish(&self.node.watcher, pid, killed).await;
        }
    }

    /// The guest is lost for good.
    pub(crate) async fn lost(&mut self, why: &str) {
        if self.is_splitting() {
            let (root, may_have_left) = (self.plan.root.pid, self.may_have_left());
            tracing::warn!(pid = root, "does not go on by itself: {why}");
            self.answer(Err(MoveError::new(if may_have_left { Cause::Gone } else { Cause::Failed }, why)));
            self.over = true;
            return;
        }
        let root = &self.plan.root;
        tracing::error!(pid = root.pid, "{} is lost: {why}", root.comm);
        self.node.scheduler.note("lost", root.pid as u64, why.to_owned());
        self.answer(Err(MoveError::gone(format!("the process is lost: {why}"))));
        self.close_channels();
        if self.machine.state() == State::Releasing {
            // The bodies are just becoming stubs, and can be ended only after that.
            self.is_empty = true;
            return;
        }
        if self.body.is_none() {
            self.end_stubs().await;
        } else {
            self.kill_body();
        }
        self.over = true;
    }

    /// Whether a copy of the body runs elsewhere, or may run.
    pub(crate) fn may_have_left(&self) -> bool {
        matches!(self.machine.state(), State::Committed | State::InDoubt | State::Releasing | State::Discarding | State::Lost | State::Done)
    }

    pub(crate) fn kill_body(&self) {
        for pid in &self.alive {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(*pid), nix::sys::signal::Signal::SIGKILL);
        }
        if let Some(body) = &self.body
            && let Err(error) = body.thaw()
        {
            tracing::debug!("{error:#}");
        }
    }
}
