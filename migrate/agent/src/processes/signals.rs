//! Delivers signals from home to a process or a process group of the guest.

use mosix_protocol::agent::Reach;
use nix::unistd::{Pid, getpgid};

use super::Processes;

impl Processes {
    /// Ignores a `pid` that home does not know. `foreground` is the foreground group of the guest's terminal.
    pub(crate) fn signal(&mut self, root: i32, pid: i32, signo: i32, value: Option<i64>, reach: Reach, foreground: Option<Pid>) {
        let process = Pid::from_raw(pid);
        let targets = match (reach, value.map(i32::try_from)) {
            (Reach::Group, Some(Ok(group @ 2..))) => vec![-group],
            _ if !(pid == root && self.root_exit.is_none() || self.descendants.has(pid)) => Vec::new(),
            // One call for the group: a shell must have its own signal before it sees its children die.
            (Reach::Group, _) => vec![self.group_for_keys(process, foreground).map_or(pid, |group| -group.as_raw())],
            (Reach::Unseen, _) => [process].into_iter().chain(self.group_members_without_stub(root, process)).map(Pid::as_raw).collect(),
            (Reach::Alone, _) => vec![pid],
        };
        self.senders.send(&targets, signo, value.filter(|_| reach != Reach::Group));
    }

    /// A signal to the group at home does not reach these processes.
    fn group_members_without_stub(&self, root: i32, member: Pid) -> Vec<Pid> {
        let Ok(group) = getpgid(Some(member)) else { return Vec::new() };
        let without_stub = self.freezer.members().into_iter().filter(|pid| *pid != root && !self.census.is_seen(*pid));
        without_stub.map(Pid::from_raw).filter(|pid| getpgid(Some(*pid)) == Ok(group)).collect()
    }

    /// The group for a signal from the keyboard. A shell in the guest may have given the terminal to a job that home's terminal does not know.
    fn group_for_keys(&self, process: Pid, foreground: Option<Pid>) -> nix::Result<Pid> {
        let is_here = |group: &Pid| self.freezer.members().into_iter().any(|pid| getpgid(Some(Pid::from_raw(pid))) == Ok(*group));
        foreground.filter(is_here).map_or_else(|| getpgid(Some(process)), Ok)
    }
}
