//! Ends of the guest's processes: told when all that they wrote has gone out.

use nix::unistd::{getpgid, getsid};

use super::*;
use crate::processes::descendants;

impl Agent {
    /// Tells who has ended. When the root has, those that descend from it go on; the last one's end is the guest's.
    ///
    /// If CRIU is killed while it lets the guest go, the root may end before it ran (and end here, since its parent has): that is a restore that failed, of
    /// which the parent tells, and no end of the program.
    pub(super) fn tell_ends(&mut self) -> Result<()> {
        let root = self.ended.filter(|_| matches!(self.phase, Phase::Running | Phase::Held));
        // Known before the output is looked at: whoever ends after that may have written more.
        let others = if self.phase == Phase::Running { self.tree.ended() } else { Vec::new() };
        if (root.is_some() || !others.is_empty()) && self.may_tell_ends()? {
            self.patience.reset();
            self.others_ended(&others)?;
            root.map_or(Ok(()), |(end, cpu_ms)| self.root_ended(end, cpu_ms))?;
        }
        if self.phase == Phase::Running && self.setup.pid == 0 && !self.freezer.holds_anybody() && self.drain()? {
            self.others_ended(&self.tree.ended())?;
            self.tell(&FromAgent::Empty)?;
            return self.end();
        }
        Ok(())
    }

    /// When all output is out; or nobody at home reads what is left in pipes, and others live who may have written that. Files are complete in any case, and so is what is on the terminal.
    fn may_tell_ends(&mut self) -> Result<bool> {
        if self.drain()? {
            return Ok(true);
        }
        let is_for_files = self.channels.iter().any(|channel| channel.spec.is_file && channel.waits_for_credit());
        let is_for_terminal = self.terminal.is_some() && self.terminal_credit.left() == 0;
        Ok(self.patience.is_over(Instant::now()) && !is_for_files && !is_for_terminal && self.freezer.holds_anybody())
    }

    fn root_ended(&mut self, end: End, cpu_ms: u64) -> Result<()> {
        self.ended = None;
        self.tell_births(Look::Everything)?;
        self.census.forget(self.setup.pid);
        self.tell(&FromAgent::Exited { pid: self.setup.pid, end, cpu_ms })?;
        self.link = None;
        self.setup.pid = 0;
        Ok(())
    }

    /// Makes an orphan the root, if there is none and it is as home knows it.
    pub(super) fn replace_root(&mut self, pid: i32, pgid: i32) {
        let process = Some(Pid::from_raw(pid));
        let is_as_known = getsid(process) == Ok(Pid::from_raw(self.setup.sid)) && getpgid(process) == Ok(Pid::from_raw(pgid));
        if self.setup.pid == 0 && self.tree.has(pid) && is_as_known && !descendants::orphans(0, &[pid]).is_empty() {
            self.tree.forget(pid);
            (self.setup.pid, self.setup.ppid, self.setup.pgid) = (pid, 1, pgid);
        }
    }

    /// Only their parents learn how they ended, and these are here, too: home's stubs of them end with 0.
    pub(super) fn others_ended(&mut self, pids: &[i32]) -> Result<()> {
        if !pids.is_empty() {
            // What they leave behind is told while home still has their stubs.
            self.tell_births(Look::Output)?;
        }
        pids.iter().try_for_each(|pid| {
            self.tree.forget(*pid);
            self.census.forget(*pid);
            self.tell(&FromAgent::Exited { pid: *pid, end: End::Exited(0), cpu_ms: 0 })
        })
    }
}
