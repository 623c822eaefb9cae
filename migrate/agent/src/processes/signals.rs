//! Delivers signals from home to a process or a process group of the guest.

use mosix_protocol::agent::Reach;
use nix::unistd::{Pid, getpgid};

use super::Processes;

impl Processes {
    /// Ignores a `pid` that home does not know. `foreground` is the foreground group of the guest's terminal.
    pub(crate) fn signal(&mut self, root: i32, pid: i32, signo: i32, value: Option<i64>, reach: Reach, foreground: Option<Pid>) {
        let signal = self.senders.next(signo, value.filter(|_| reach != Reach::Group));
        // A process that is about to be forked is in the group of its parent.
        let pid = self.promises.parent_of(pid).filter(|_| reach == Reach::Group).unwrap_or(pid);
        let target = match (reach, value.map(i32::try_from)) {
            (Reach::Group, Some(Ok(group @ 2..))) => -group,
            _ if !(pid == root && self.root_exit.is_none() || self.descendants.has(pid)) => return self.promises.keep(pid, signal),
            // One call for the group: a shell must have its own signal before it sees its children die.
            (Reach::Group, _) => self.group_for_keys(Pid::from_raw(pid), foreground).map_or(pid, |group| -group.as_raw()),
            (Reach::Alone, _) => pid,
        };
        self.senders.send(target, signal);
    }

    /// The group for a signal from the keyboard. A shell in the guest may have given the terminal to a job that home's terminal does not know.
    fn group_for_keys(&self, process: Pid, foreground: Option<Pid>) -> nix::Result<Pid> {
        let is_here = |group: &Pid| self.freezer.members().into_iter().any(|pid| getpgid(Some(Pid::from_raw(pid))) == Ok(*group));
        foreground.filter(is_here).map_or_else(|| getpgid(Some(process)), Ok)
    }
}
