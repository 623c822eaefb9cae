//! Delivers signals from home to a process or a process group of the guest.
//!
//! Signals from home appear to come from PID 1: the kernel forbids naming another sender.

use mosix_protocol::agent::Reach;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};

use super::Processes;
use crate::sys;

impl Processes {
    /// Ignores a `pid` that home does not know. `foreground` is the foreground group of the guest's terminal.
    pub(crate) fn signal(&self, root: i32, pid: i32, signo: i32, value: Option<i64>, reach: Reach, foreground: Option<Pid>) {
        let (process, signal) = (Pid::from_raw(pid), Signal::try_from(signo));
        if let (Reach::Group, Some(Ok(group @ 2..)), Ok(signal)) = (reach, value.map(i32::try_from), signal) {
            // An error means that all members have exited.
            let _ = killpg(Pid::from_raw(group), signal);
            return;
        }
        if !(pid == root && self.root_exit.is_none() || self.descendants.has(pid)) {
            return;
        }
        // One call for the group: a shell must have its own signal before it sees its children die.
        if reach == Reach::Group
            && let (Ok(group), Ok(signal)) = (self.group_for_keys(process, foreground), signal)
        {
            let _ = killpg(group, signal);
            return;
        }
        // Listed first, because the signal may kill the process.
        let without_stub = if reach == Reach::Unseen { self.group_members_without_stub(root, process) } else { Vec::new() };
        // An error means that the process has just exited; its status is on the way.
        let _ = match (value, signal) {
            (None, Ok(signal)) => kill(process, signal).map_err(std::io::Error::from),
            _ => sys::queue_signal(process, signo, value.unwrap_or(0)),
        };
        if let Ok(signal) = signal {
            for pid in without_stub {
                let _ = kill(pid, signal);
            }
        }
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
