//! Recognises signals that were sent to a process group. Without I/O.
//!
//! Forwarded one by one, such a signal would miss the children that are forked meanwhile, and the reader in a pipeline could see end-of-file first. A signal
//! counts as the group's if the [log](super::kill_log) says so. That lacks senders in other PID namespaces, so it also counts if one sender has sent it
//! to all of the group's stubs, and these are several. Without a log, SIGKILL to a leader counts even if that has the only stub.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mosix_stub::StubEvent;

/// The signals that the agent's own members of a process group tolerate. Stops are left to each stub.
const SIGNALS: [i32; 7] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGKILL, libc::SIGUSR1, libc::SIGUSR2, libc::SIGTERM];

/// Maximum time from a signal to its report by a stub.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
pub(super) struct Stub {
    pub(super) pid: i32,
    pub(super) pgid: i32,
    /// It may have been created after the signal.
    pub(super) is_new: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct GroupSignal {
    pub(super) pgid: i32,
    /// The first of its receivers.
    pub(super) first: i32,
    pub(super) signo: i32,
    sender: i32,
    /// The report of the first receiver.
    pub(super) event: StubEvent,
    /// Stubs that have got it, too, but have not reported it yet.
    late: Vec<i32>,
}

/// The reports that are still to come for signals which have been forwarded to a whole group.
#[derive(Default)]
pub(super) struct LateReports(Vec<(i32, (i32, i32), Instant)>);

impl LateReports {
    pub(super) fn expect(&mut self, signal: &GroupSignal, now: Instant) {
        let late = signal.late.iter().filter(|_| signal.signo != libc::SIGKILL);
        self.0.extend(late.map(|pid| (*pid, (signal.signo, signal.sender), now + MAX_DELAY)));
    }

    /// Removes them from `events`: their processes must not get the signal twice.
    pub(super) fn remove(&mut self, events: &mut Vec<(i32, StubEvent)>, now: Instant) {
        self.0.retain(|(.., deadline)| now < *deadline);
        events.retain(|(pid, event)| self.0.extract_if(.., |(stub, signal, _)| stub == pid && sent(event) == Some(*signal)).count() == 0);
    }
}

/// Number and sender of a signal that kill(2) may have sent to a process group.
fn sent(event: &StubEvent) -> Option<(i32, i32)> {
    match *event {
        StubEvent::Signal { signo, code: libc::SI_USER, sender_pid, .. } if SIGNALS.contains(&signo) => Some((signo, sender_pid)),
        _ => None,
    }
}

pub(super) fn is_candidate(event: &StubEvent) -> bool {
    sent(event).is_some()
}

/// Returns the signals to process groups, and removes their events. Those of SIGKILL stay, since a second one does no harm.
/// `is_logged` is [`Reader::take`](super::kill_log::Reader::take).
pub(super) fn take(
    events: &mut Vec<(i32, StubEvent)>,
    stubs: &[Stub],
    mut is_logged: impl FnMut(i32, i32, i32) -> Option<bool>,
) -> Vec<GroupSignal> {
    let (mut found, mut examined) = (Vec::new(), BTreeSet::new());
    for (first, event) in events.clone() {
        let (Some(signal @ (signo, sender)), Some(&Stub { pgid, .. })) = (sent(&event), stubs.iter().find(|stub| stub.pid == first)) else {
            continue;
        };
        // To kill(2) the groups 0 and 1 mean something else.
        if pgid <= 1 || !examined.insert((pgid, signal)) {
            continue;
        }
        let has_it = |stub: &&Stub| events.iter().any(|(pid, event)| *pid == stub.pid && sent(event) == Some(signal));
        let (receivers, others): (Vec<&Stub>, Vec<&Stub>) = stubs.iter().filter(|stub| stub.pgid == pgid).partition(has_it);
        let is_for_several = receivers.len() > 1 && others.iter().all(|stub| stub.is_new);
        let kills_leader = others.is_empty() && (first, signo) == (pgid, libc::SIGKILL);
        if is_logged(pgid, signo, sender).unwrap_or(kills_leader) || is_for_several {
            let late = others.iter().filter(|stub| !stub.is_new).map(|stub| stub.pid).collect();
            found.push(GroupSignal { pgid, first, signo, sender, event, late });
            events.retain(|(pid, event)| {
                signo == libc::SIGKILL || sent(event) != Some(signal) || receivers.iter().all(|stub| stub.pid != *pid)
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use libc::{SIGKILL, SIGSTOP, SIGTERM};

    use super::*;

    /// The process groups that get `signo`, and the stubs that keep their events.
    fn taken(signo: i32, receivers: &[i32]) -> (Vec<i32>, Vec<i32>) {
        taken_with(None, signo, receivers)
    }

    fn taken_with(logged_group: Option<i32>, signo: i32, receivers: &[i32]) -> (Vec<i32>, Vec<i32>) {
        let stubs = [(10, 10), (11, 10), (12, 10), (13, 10), (20, 20), (31, 30)].map(|(pid, pgid)| Stub { pid, pgid, is_new: pid == 13 });
        let event = StubEvent::Signal { signo, code: libc::SI_USER, sender_pid: 5, sender_uid: 0, value: 0 };
        let mut events = receivers.iter().map(|pid| (*pid, event)).collect();
        let groups = take(&mut events, &stubs, |pgid, _, _| Some(pgid == logged_group?)).into_iter().map(|signal| signal.pgid).collect();
        (groups, events.into_iter().map(|(pid, _)| pid).collect())
    }

    #[test]
    fn a_signal_to_all_older_stubs_of_a_process_group_is_sent_once() {
        assert_eq!(taken(SIGTERM, &[10, 10, 11, 12, 20]), (vec![10], vec![20]));
        assert_eq!(taken(SIGTERM, &[10, 11, 13]), (vec![], vec![10, 11, 13]));
        assert_eq!(taken(SIGSTOP, &[10, 11, 12]), (vec![], vec![10, 11, 12]));
    }

    #[test]
    fn a_late_report_of_a_forwarded_signal_is_dropped_once() {
        let stubs = [10, 11].map(|pid| Stub { pid, pgid: 10, is_new: false });
        let event = StubEvent::Signal { signo: SIGTERM, code: libc::SI_USER, sender_pid: 5, sender_uid: 0, value: 0 };
        let (signals, now) = (take(&mut vec![(10, event)], &stubs, |_, _, _| Some(true)), Instant::now());
        for (delay, left) in [(Duration::ZERO, 2), (MAX_DELAY, 3)] {
            let (mut late, mut events) = (LateReports::default(), vec![(10, event), (11, event), (11, event)]);
            late.expect(&signals[0], now);
            late.remove(&mut events, now + delay);
            assert_eq!(events.len(), left);
        }
    }

    #[test]
    fn the_log_decides_for_a_single_stub() {
        assert_eq!(taken_with(Some(30), SIGTERM, &[20, 31]), (vec![30], vec![20]));
        assert_eq!(taken_with(Some(30), SIGKILL, &[20, 31]), (vec![30], vec![20, 31]));
    }

    #[test]
    fn a_single_stub_stands_for_its_group_only_if_it_leads_it_and_is_killed() {
        assert_eq!(taken(SIGKILL, &[10, 20, 31]), (vec![20], vec![10, 20, 31]));
    }
}
