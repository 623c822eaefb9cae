//! The stops and continuations of the root's descendants. Only their parents are notified of these, so scans find them.

use std::collections::BTreeMap;

use mosix_protocol::agent::FromAgent;
use mosix_sys::{guest_tracer, procfs};

/// The processes that home may take for stopped, each with whether this node has said so.
#[derive(Default)]
pub(super) struct Stops(BTreeMap<i32, bool>);

impl Stops {
    /// Any of them may have left stopped.
    pub(super) fn of_restored(pids: impl Iterator<Item = i32>) -> Self {
        Self(pids.map(|pid| (pid, false)).collect())
    }

    /// The messages for home after a scan has found the `stopped` processes.
    pub(super) fn changes(&mut self, stopped: impl Iterator<Item = i32>, is_stopped: impl Fn(i32) -> bool) -> Vec<FromAgent> {
        let new = stopped.filter(|pid| is_stopped(*pid) && self.0.insert(*pid, true) != Some(true));
        let mut changes: Vec<_> = new.map(FromAgent::ChildStopped).collect();
        changes.extend(self.0.extract_if(.., |pid, _| !is_stopped(*pid)).map(|(pid, _)| FromAgent::ChildRuns(pid)));
        changes
    }
}

/// Also true for a process that is about to stop, as it is just after its restore.
pub(super) fn is_stopped(pid: i32) -> bool {
    let is_stopped = |state: char| state == 'T' || state == 't' && guest_tracer::is_stopped(pid) != Some(false);
    procfs::status(pid).is_ok_and(|it| it.pending >> (libc::SIGSTOP - 1) & 1 == 1 || is_stopped(it.state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_reported_once() {
        let mut stops = Stops::of_restored([1, 2].into_iter());
        let mut scan = |stopped: i32| stops.changes([stopped].into_iter(), |pid| pid == stopped);
        assert_eq!(scan(1), [FromAgent::ChildStopped(1), FromAgent::ChildRuns(2)]);
        assert_eq!(scan(1), []);
        assert_eq!(scan(3), [FromAgent::ChildStopped(3), FromAgent::ChildRuns(1)]);
    }
}
