//! A higher priority for this process while it moves another.
//!
//! Processes leave a node because it is overloaded. At the ordinary priority, a move would get only its share of that node's CPUs.
//! `SCHED_RESET_ON_FORK` keeps children and new threads from inheriting the priority. A failure only costs time, so it is ignored.

use std::collections::BTreeMap;

use antidote::{Mutex, MutexGuard};

use crate::procfs;
use crate::time_slice::{RESET_ON_FORK, get, set};

/// A thread with this nice value has 28 times the weight of an ordinary one.
const NICE: i32 = -15;

struct State {
    boosts: usize,
    /// The earlier nice value and flags of each raised thread.
    raised: BTreeMap<i32, (i32, u64)>,
}

static STATE: Mutex<State> = Mutex::new(State { boosts: 0, raised: BTreeMap::new() });

/// The threads of this process have the higher priority while a `Boost` exists.
#[derive(Debug)]
#[must_use]
pub struct Boost(());

impl Boost {
    /// Raises all present threads. A later one calls [`join`].
    pub fn begin() -> Self {
        let mut state = state();
        state.boosts += 1;
        if state.boosts == 1 {
            let threads = procfs::threads(std::process::id().cast_signed()).unwrap_or_default();
            state.raised =
                threads.into_iter().filter(|thread| is_own(*thread)).filter_map(|thread| Some((thread, raise(thread)?))).collect();
        }
        Self(())
    }
}

impl Drop for Boost {
    fn drop(&mut self) {
        let mut state = state();
        state.boosts -= 1;
        if state.boosts > 0 {
            return;
        }
        for (thread, (sched_nice, sched_flags)) in std::mem::take(&mut state.raised) {
            if let Some(found) = get(thread).filter(|found| found.sched_nice == NICE && is_own(thread)) {
                set(thread, libc::sched_attr { sched_nice, sched_flags, ..found });
            }
        }
    }
}

/// Raises the calling thread until the last [`Boost`] ends, if there is one.
pub fn join() {
    let (mut state, thread) = (state(), rustix::thread::gettid().as_raw_pid());
    if state.boosts > 0 {
        // Overlapping moves can keep a boost alive while many threads come and go.
        state.raised.retain(|thread, _| is_own(*thread));
        state.raised.extend(raise(thread).map(|before| (thread, before)));
    }
}

/// Lets the calling thread preempt all ordinary ones, for the rest of its life. It must sleep nearly always.
pub fn make_urgent() {
    // A cgroup may have no real-time budget.
    raise(0);
    if let Some(found) = get(0) {
        set(
            0,
            libc::sched_attr {
                sched_policy: libc::SCHED_FIFO as u32,
                sched_priority: 1,
                sched_runtime: 0,
                sched_flags: RESET_ON_FORK,
                ..found
            },
        );
    }
}

/// Raises a short-lived child for the rest of its life, if there is a [`Boost`].
pub fn extend_to(child: i32) {
    if state().boosts > 0 {
        raise(child);
    }
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock()
}

fn raise(thread: i32) -> Option<(i32, u64)> {
    let found = get(thread).filter(|found| found.sched_policy == libc::SCHED_OTHER as u32 && found.sched_nice > NICE)?;
    set(thread, libc::sched_attr { sched_nice: NICE, sched_flags: RESET_ON_FORK, ..found });
    Some((found.sched_nice, found.sched_flags & RESET_ON_FORK))
}

/// The ID of a thread that has exited may be reused, and `/proc` may belong to another PID namespace.
pub(crate) fn is_own(thread: i32) -> bool {
    // SAFETY: the call takes only integers, and signal 0 is not sent.
    unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), thread, 0) == 0 }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn nice() -> i32 {
        get(0).unwrap().sched_nice
    }

    #[test]
    fn threads_are_raised_until_the_last_boost_ends_and_children_are_not() {
        let (before, first) = (nice(), Boost::begin());
        if before < 0 || nice() != NICE {
            return println!("skipped: needs CAP_SYS_NICE and an ordinary priority");
        }
        let second = Boost::begin();
        assert_eq!(Command::new("nice").output().unwrap().stdout, b"0\n");
        let joins = || [nice(), (join(), nice()).1];
        assert_eq!(std::thread::spawn(joins).join().unwrap(), [0, NICE]);
        drop(first);
        assert_eq!(nice(), NICE);
        drop(second);
        join();
        assert_eq!(nice(), before);
    }
}
