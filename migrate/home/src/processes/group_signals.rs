//! Recognises signals that were sent to a process group. Without I/O.
//!
//! Forwarded one by one, such a signal would miss the children that have no stub yet, and the reader in a pipeline could see end-of-file first. The
//! kernel does not tell a receiver how it was addressed. So a signal counts as the group's if one sender has sent it to all of the group's stubs,
//! and these are several. SIGKILL to a leader counts even if that has the only stub.

use std::collections::BTreeSet;

use mosix_stub::StubEvent;

/// The signals that the agent's own members of a process group tolerate. Stops are left to each stub.
const SIGNALS: [i32; 7] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGKILL, libc::SIGUSR1, libc::SIGUSR2, libc::SIGTERM];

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
pub(super) fn take(events: &mut Vec<(i32, StubEvent)>, stubs: &[Stub]) -> Vec<GroupSignal> {
    let (mut found, mut examined) = (Vec::new(), BTreeSet::new());
    for (first, event) in events.clone() {
        let (Some(signal @ (signo, _)), Some(&Stub { pgid, .. })) = (sent(&event), stubs.iter().find(|stub| stub.pid == first)) else {
            continue;
        };
        // To kill(2) the groups 0 and 1 mean something else.
        if pgid <= 1 || !examined.insert((pgid, signal)) {
            continue;
        }
        let has_it = |stub: &&Stub| events.iter().any(|(pid, event)| *pid == stub.pid && sent(event) == Some(signal));
        let (receivers, others): (Vec<&Stub>, Vec<&Stub>) = stubs.iter().filter(|stub| stub.pgid == pgid).partition(has_it);
        let is_for_several = receivers.len() > 1 && others.iter().all(|stub| stub.is_new);
        if is_for_several || others.is_empty() && (first, signo) == (pgid, libc::SIGKILL) {
            found.push(GroupSignal { pgid, first, signo });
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
        let stubs = [(10, 10), (11, 10), (12, 10), (13, 10), (20, 20), (31, 30)].map(|(pid, pgid)| Stub { pid, pgid, is_new: pid == 13 });
        let event = StubEvent::Signal { signo, code: libc::SI_USER, sender_pid: 5, sender_uid: 0, value: 0 };
        let mut events = receivers.iter().map(|pid| (*pid, event)).collect();
        let groups = take(&mut events, &stubs).into_iter().map(|signal| signal.pgid).collect();
        (groups, events.into_iter().map(|(pid, _)| pid).collect())
    }

    #[test]
    fn a_signal_to_all_older_stubs_of_a_process_group_is_sent_once() {
        assert_eq!(taken(SIGTERM, &[10, 10, 11, 12, 20]), (vec![10], vec![20]));
        assert_eq!(taken(SIGTERM, &[10, 11, 13]), (vec![], vec![10, 11, 13]));
        assert_eq!(taken(SIGSTOP, &[10, 11, 12]), (vec![], vec![10, 11, 12]));
    }

    #[test]
    fn a_single_stub_stands_for_its_group_only_if_it_leads_it_and_is_killed() {
        assert_eq!(taken(SIGKILL, &[10, 20, 31]), (vec![20], vec![10, 20, 31]));
    }
}
