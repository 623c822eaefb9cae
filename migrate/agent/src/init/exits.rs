//! Reaps init's children, and reports an exit to home after the output that preceded it.

use anyhow::Result;
use mosix_protocol::agent::{FromAgent, Usage};

use super::{Agent, Reuse};
use crate::channels::relay::Relay;
use crate::migration::Phase;
use crate::processes::Look;
use crate::sys;

impl Agent {
    pub(crate) fn has_root(&self) -> bool {
        self.setup.pid != 0 && !self.processes.has_root_exited()
    }

    pub(super) fn reap(&mut self) -> Result<()> {
        while let Ok(Some(_)) = self.sigchld.read_signal() {}
        while let Some(child) = sys::wait_child(-1, false) {
            if child.pid == self.setup.pid {
                self.root_status(child.status, child.usage)?;
            } else {
                self.proxies.bring_back(child.pid, child.status)?;
            }
        }
        Ok(())
    }

    pub(crate) fn root_status(&mut self, status: i32, usage: Usage) -> Result<()> {
        // A root that arrives stopped can become init's child before home knows that it has arrived.
        if self.migration.phase() == Phase::Restoring && libc::WIFSTOPPED(status) {
            self.processes.early_stop = Some(status);
            return Ok(());
        }
        self.processes.root_status(status, usage).map_or(Ok(()), |message| self.send(message))
    }

    /// Descendants outlive the root. The guest ends with the last of them.
    pub(super) fn report_exits(&mut self) -> Result<()> {
        let phase = self.migration.phase();
        // The root can die before it ran, if CRIU is killed while resuming it. The parent reports that as a failed restore.
        let has_root_exited = self.processes.has_root_exited() && matches!(phase, Phase::Running | Phase::Held);
        // Listed before the output is drained: a process that exits later may have written more.
        let descendants = if phase == Phase::Running { self.processes.exited() } else { Vec::new() };
        if (has_root_exited || !descendants.is_empty()) && self.may_report_exits()? {
            self.processes.reset_drain_deadline();
            // Home waits for `Empty`, and the cgroup may become empty only after the exit.
            self.processes.scan_soon();
            // After wait(2), a write to the process's input must fail.
            let Relay { channels, mut shim, .. } = self.relay();
            channels.report_closed(&mut shim)?;
            self.report_descendant_exits(&descendants)?;
            if has_root_exited {
                self.report_root_exit()?;
            }
        }
        if phase == Phase::Running && self.setup.pid == 0 && !self.freezer.holds_anybody() && self.relay().drain_with_overdraft()? {
            self.report_processes(Look::Forks)?;
            self.report_descendant_exits(&self.processes.exited())?;
            if self.reuse == Reuse::Wanted {
                self.send(FromAgent::Idle)?;
                self.reuse = Reuse::Announced;
            }
            self.send(FromAgent::Empty)?;
            self.migration.end();
        }
        Ok(())
    }

    /// Exits wait until all output is sent. After a deadline they stop waiting for pipes, if a living process may have written the rest.
    fn may_report_exits(&mut self) -> Result<bool> {
        // The reader may not read, and so grant no credit, before it has seen the exit.
        if self.relay().drain()? || !self.freezer.holds_anybody() && self.relay().drain_with_overdraft()? {
            return Ok(true);
        }
        let must_wait = self.terminal.waits_for_credit();
        Ok(self.processes.is_drain_overdue() && !must_wait && self.freezer.holds_anybody())
    }

    fn report_root_exit(&mut self) -> Result<()> {
        // Home orders the exit after the output that it has.
        self.relay().drain_pipes_once()?;
        self.report_processes(Look::Forks)?;
        self.processes.remove_root(self.setup.pid).into_iter().try_for_each(|message| self.send(message))?;
        self.parent.disconnect();
        self.setup.pid = 0;
        Ok(())
    }

    pub(crate) fn report_descendant_exits(&mut self, pids: &[i32]) -> Result<()> {
        if !pids.is_empty() {
            // Their stubs must still join their process groups.
            self.report_processes(Look::Forks)?;
        }
        for pid in pids {
            let message = self.processes.remove(*pid);
            self.send(message)?;
        }
        Ok(())
    }

    /// Makes the parent and the leaders exit if they have exited at home.
    pub(crate) fn forward_ancestor_exits(&mut self) {
        if !self.migration.is_running() {
            return;
        }
        self.parent.forward_leader_exits();
        // The exit of a session leader would hang up the terminal. Home's terminal reports that itself.
        let leads_terminal = self.terminal.pty().is_some() && self.setup.sid == self.setup.ppid;
        if !leads_terminal {
            self.parent.forward_exit();
        }
    }
}
