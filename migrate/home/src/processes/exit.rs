//! Ends each stub of a group with the exit status of its remote process. The group and its deputy end with the last stub.

use std::rc::Rc;
use std::time::Instant;

use mosix_attributes::resource_usage::Ancestors;
use mosix_commit::State;
use mosix_protocol::agent::{End, Reach, ToAgent, Usage};
use mosix_protocol::local::{Cause, MoveError};
use mosix_runtime::stubs;
use mosix_stub::End as StubEnd;

use crate::deputy::DeputyTask;

impl DeputyTask {
    /// The stub of a member was killed, so the member is killed, too. Its earlier output is still delivered.
    pub(crate) async fn was_killed(&mut self, pid: i32) {
        tracing::debug!(pid, "the stub was killed");
        self.members.killed(pid, self.plan.root.pid);
        self.unregister(pid);
        self.splits.report_exit(pid, End::Signaled { signal: libc::SIGKILL, core: false }).await;
        self.members.start_kill_deadline();
        self.tell_guest(ToAgent::Signal { pid, signo: libc::SIGKILL, value: None, reach: Reach::Alone });
    }

    /// The ancestors of the root that may be patched. One that is being moved must not get another tracer.
    pub(crate) fn ancestors(&self) -> Ancestors {
        let (root, deputies) = (self.plan.root.pid, self.home.deputies.borrow());
        let may_patch = self.node.config.moving.cpu_clocks && self.members.contains(root);
        Ancestors::of(root, |pid| may_patch && !deputies.contains_key(&pid))
    }

    /// The root has exited, and its stub has not. `usage` is what the stub lacks.
    pub(crate) async fn report_usage(&self, usage: Usage) {
        let ancestors = self.ancestors();
        let failures = tokio::task::spawn_blocking(move || ancestors.credit(usage)).await;
        failures.iter().flatten().for_each(|why| tracing::warn!("{why}"));
    }

    /// Ends the deputy of a killed process whose holder has not reported the end, or whose output nobody reads.
    pub(crate) fn cut_short(&mut self) {
        self.holder.kill_guest();
        self.fail_order(MoveError::gone("the process was killed"));
        self.over = true;
    }

    /// Unregisters a member, unless its pid belongs to another process by now.
    fn unregister(&self, pid: i32) {
        let mut deputies = self.home.deputies.borrow_mut();
        if deputies.get(&pid).is_some_and(|deputy| Rc::ptr_eq(&deputy.info, &self.info)) {
            deputies.remove(&pid);
        }
    }

    /// Ends the stubs of exited members with the same status, once all output so far is delivered. When all members have ended, the deputy ends.
    pub(crate) async fn finish_if_ended(&mut self) {
        if !self.members.is_empty() && !self.members.has_exits() && !self.splits.is_in_progress() && self.has_only_placeholders() {
            self.tell_guest(ToAgent::Kill);
            self.members.set_empty();
        }
        // Without a holder there are no new reports, but earlier ones may still wait for the stubs.
        let is_silent =
            !self.holder.is_connected() && self.body.is_none() && !self.members.has_deferred_reports() && self.machine.has_settled();
        if is_silent && self.members.has_ended() {
            self.members.set_empty();
        }
        let nothing = !self.members.has_exits() && !self.members.is_empty();
        let stubs_get_pages = self.rebuild().is_some_and(|rebuild| rebuild.is_receiving()) && !self.members.root_ended();
        if self.over || nothing || stubs_get_pages {
            return;
        }
        if !self.may_report_exits() {
            // A terminal cannot be enlarged. The rest of the output follows when its reader reads again.
            if self.body.is_none() && self.members.killed_exit_is_stalled(Instant::now()) {
                self.report_exits().await;
            }
            return;
        }
        if self.machine.state() == State::Releasing {
            return;
        }
        if self.members.is_empty() {
            // Readers must see end-of-file when the process is gone, so close our copies of its pipes first.
            self.close_channels();
        } else if !self.splits.any_lives() && self.members.awaits_empty(Instant::now()) {
            return;
        }
        if self.body.is_some() {
            if self.members.is_empty() {
                self.kill_body();
            }
            self.members.take_exits();
        } else if self.members.is_empty() {
            self.close_network().await;
        }
        // The aborted tasks of closed channels hold their files until the runtime has dropped them.
        tokio::task::yield_now().await;
        self.report_exits().await;
        if self.members.is_empty() {
            self.end_stubs().await;
            self.fail_order(MoveError::gone("the process ended"));
            self.over = true;
        }
    }

    /// Ends the stub of each exited process with that process's status.
    async fn report_exits(&mut self) {
        for (pid, end) in self.members.take_exits() {
            self.splits.report_exit(pid, end).await;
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
        let Some(stdio) = self.channels.stdio().filter(|stdio| !stdio.writers.all_written()) else { return true };
        let now = Instant::now();
        if self.members.last_exit_is_urgent(now) {
            stdio.writers.enlarge();
        }
        let are_overdue = self.members.exits_are_overdue(now) && stdio.writers.only_pipes_wait();
        // The root's parent is outside the group, and may write to the same pipe next.
        if are_overdue && self.members.has_root_exit() && stdio.writers.enlarge() {
            self.members.delay_exits(now);
            return false;
        }
        are_overdue
    }

    /// Closes home's ends of all channels.
    pub(crate) fn close_channels(&mut self) {
        self.channels.close();
        self.files.close();
    }

    /// Frees the group's ports: a parent may start a server again as soon as it has reaped it.
    pub(crate) async fn close_network(&mut self) {
        // Without a holder there are no connections left to close.
        let is_remote = self.body.is_none() && self.holder.is_connected() && !self.splits.is_splitting();
        if let Some(network) = self.network.take().filter(|_| is_remote) {
            network.finish().await;
        }
    }

    /// Ends the remaining stubs.
    async fn end_stubs(&mut self) {
        // The exit status of some may be known, although their node is gone.
        self.report_exits().await;
        for pid in self.members.take_alive() {
            let killed = StubEnd::Signaled { signal: libc::SIGKILL, core: false };
            stubs::finish(&self.node.watcher, pid, killed).await;
        }
    }

    /// The guest is lost for good.
    pub(crate) async fn lost(&mut self, why: &str) {
        if self.splits.is_splitting() {
            let (root, may_have_left) = (self.plan.root.pid, self.machine.may_have_left());
            tracing::warn!(pid = root, "cannot move the process separately: {why}");
            self.fail_order(MoveError::new(if may_have_left { Cause::Gone } else { Cause::Failed }, why));
            self.over = true;
            return;
        }
        self.report_loss(why).await;
        let error = MoveError::gone(format!("the process is lost: {why}"));
        self.fail_filling(error.clone());
        self.fail_order(error);
        self.close_channels();
        if self.machine.state() == State::Releasing {
            // The bodies are just becoming stubs, and can be ended only after that.
            self.members.set_empty();
            return;
        }
        if self.body.is_none() {
            self.end_stubs().await;
        } else {
            self.kill_body();
        }
        self.over = true;
    }

    pub(crate) fn kill_body(&self) {
        for pid in self.members.alive() {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(*pid), nix::sys::signal::Signal::SIGKILL);
        }
        if let Some(body) = &self.body
            && let Err(error) = body.thaw()
        {
            tracing::debug!("{error:#}");
        }
    }

    /// Thaws the body, or removes its freezer. Nothing else moves a process that was killed while frozen back to its cgroups, and other processes of
    /// its tree may still be frozen.
    pub(crate) fn leave_body(&self) {
        let Some(body) = &self.body else { return };
        if self.machine.may_have_left() {
            return body.remove_freezer();
        }
        if let Err(error) = body.thaw() {
            tracing::error!(pid = self.plan.root.pid, "the process tree may stay frozen until the next start of this shim: {error:#}");
        }
    }
}
