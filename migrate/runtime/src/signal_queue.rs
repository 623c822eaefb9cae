//! Queue of stub events from the watcher thread to a deputy task. Writing never blocks, and the queue is bounded: standard signals merge
//! and real-time signals are limited, as in the kernel.

use std::collections::BTreeSet;
use std::time::Duration;

use antidote::Mutex;
use mosix_stub::StubEvent;
use mosix_sys::procfs::status;
use nix::unistd::{Pid, getpgid};
use tokio::sync::Notify;

/// Limit for queued real-time signals.
const MAX_EVENTS: usize = 1024;
/// Time in which the stubs of a process group report a signal that all of them received.
const GATHER_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of such waits: on a busy machine the stubs report one after another.
const MAX_GATHER_ROUNDS: usize = 20;
/// The kernel's first real-time signal.
pub const FIRST_REAL_TIME: i32 = 32;

/// Event queue of one deputy.
#[derive(Default)]
pub struct SignalQueue {
    events: Mutex<Vec<(i32, StubEvent)>>,
    news: Notify,
}

impl SignalQueue {
    /// Queues an event of the stub `pid`; called on the watcher thread.
    pub fn put(&self, pid: i32, event: StubEvent) {
        let mut events = self.events.lock();
        // The code is compared, too: a terminal key signals the whole job, a process does not.
        let merges = |(other_pid, other): &(i32, StubEvent)| match (&event, other) {
            (StubEvent::Signal { signo, code, .. }, StubEvent::Signal { signo: waiting, code: how, .. }) => {
                (pid, signo, code) == (*other_pid, waiting, how) && *signo < FIRST_REAL_TIME
            }
            _ => false,
        };
        // Keep the latest occurrence: order matters, because a stop signal and SIGCONT undo each other.
        events.retain(|other| !merges(other));
        if events.len() < MAX_EVENTS || matches!(event, StubEvent::Gone { .. } | StubEvent::Signal { signo: libc::SIGKILL, .. }) {
            events.push((pid, event));
        }
        drop(events);
        self.news.notify_one();
    }

    /// Resolves when there may be events.
    pub async fn wait(&self) {
        self.news.notified().await;
    }

    /// Whether no event is queued.
    pub fn is_empty(&self) -> bool {
        self.events.lock().is_empty()
    }

    /// Takes all events, oldest first, each with the pid of its stub.
    pub fn take(&self) -> Vec<(i32, StubEvent)> {
        std::mem::take(&mut *self.events.lock())
    }

    /// Like [`Self::take`], but also waits for events that these `stubs` are about to report: a signal to a process group is reported by
    /// one stub after another.
    pub async fn gather(&self, stubs: &BTreeSet<i32>) -> Vec<(i32, StubEvent)> {
        let mut events = self.take();
        for round in 0..MAX_GATHER_ROUNDS {
            tokio::time::sleep(GATHER_INTERVAL).await;
            let more = self.take();
            if more.is_empty() && !has_unreported_signal(stubs, &events, round < 2) {
                break;
            }
            events.extend(more);
        }
        events
    }
}

/// Whether one of these `stubs` has yet to report a signal that `events` has from another stub of its process group. The kernel delivers
/// such a signal to the whole group at once. If the remote processes received it one by one, a shell might continue after the end of a
/// child although it is to end itself. A stub in a ptrace stop counts as about to report if `at_once`; later it is taken as stopped by job
/// control.
fn has_unreported_signal(stubs: &BTreeSet<i32>, events: &[(i32, StubEvent)], at_once: bool) -> bool {
    let group_of = |pid: i32| getpgid(Some(Pid::from_raw(pid))).ok();
    let sent = events.iter().filter_map(|(pid, event)| match event {
        StubEvent::Signal { signo, .. } => Some((group_of(*pid)?, 1_u64.checked_shl((signo - 1) as u32)?)),
        _ => None,
    });
    let sent: Vec<_> = sent.collect();
    let has_signal = |pid: &i32| {
        let Some(group) = group_of(*pid).filter(|group| sent.iter().any(|(other, _)| other == group)) else { return false };
        let signals = sent.iter().filter(|(other, _)| *other == group).fold(0, |all, (_, signal)| all | signal);
        status(*pid).is_ok_and(|status| if status.state == 't' { at_once } else { status.pending & signals != 0 })
    };
    !sent.is_empty() && stubs.iter().filter(|pid| !events.iter().any(|(reporter, _)| reporter == *pid)).any(has_signal)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signal(signo: i32) -> StubEvent {
        StubEvent::Signal { signo, code: 0, sender_pid: 1, sender_uid: 0, value: 0 }
    }

    #[test]
    fn standard_signals_merge_and_real_time_ones_queue_up_to_a_limit() {
        let signal_queue = SignalQueue::default();
        (0..10).for_each(|_| signal_queue.put(7, signal(15)));
        signal_queue.put(8, signal(15));
        assert_eq!(signal_queue.take().iter().map(|(pid, _)| *pid).collect::<Vec<_>>(), [7, 8]);
        (0..MAX_EVENTS + 10).for_each(|_| signal_queue.put(7, signal(34)));
        signal_queue.put(7, StubEvent::Gone { status: mosix_stub::End::Exited(0) });
        assert_eq!(signal_queue.take().len(), MAX_EVENTS + 1);
    }
}
