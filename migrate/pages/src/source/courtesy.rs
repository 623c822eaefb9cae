//! Giving way: copying memory takes CPU time, and the process that is copied may need the same CPU.
//!
//! A program that computes is slowed down by nearly half if its node has no idle CPU: by its being copied, not by its being tracked (that costs
//! it a few percent). So in the first round, which is the longest by far, the sender works for only a part of the time as long as the process
//! waits for a CPU; the kernel tells how long it did. If it does not wait, nothing changes. The later rounds are not slowed down: what is left
//! for the blackout depends on their length. Priorities and scheduling classes are no substitute: sender and process are in different control groups.
//!
//! Going slowly costs the process nothing as long as it has the CPU to itself otherwise. If it waits while the sender rests, others take its
//! CPU; then being somewhere else soon is worth more to it, and the sender stops giving way. It does so after [`LONGEST`] in any case.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The sender of a move gives way for so long at most.
pub const LONGEST: Duration = Duration::from_secs(30);
/// Work between two looks.
const SLICE: Duration = Duration::from_millis(2);
/// The process is in want of a CPU if it waited for at least this part of the time that the sender worked,
const WAITED: f64 = 0.25;
/// and ran for at least this part of all the time: one that only wakes up now and then is not slowed down by waiting a little.
const RAN: f64 = 0.05;
/// Others take its CPU if it waits for this part of the time in which it would run while the sender rests,
const CROWDED: f64 = 0.25;
/// in all rests together, and these must be so long to say anything.
const TELLING: Duration = Duration::from_millis(50);
/// Threads of a process that are looked at.
const MAX_THREADS: usize = 64;

/// Of one process, in one round.
#[derive(Debug)]
pub(super) struct Courtesy {
    pid: i32,
    share: f64,
    until: Instant,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    worked: Duration,
    /// When it was looked at last, and what was found.
    looked: Instant,
    spent: Spent,
    /// What it spent while the sender rested, and how long that was.
    resting: Spent,
    rested: Duration,
    /// There is no reason to give way, or nobody who tells.
    is_over: bool,
}

/// What the threads of a process have spent since their start, all together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Spent {
    running: Duration,
    /// Waiting for a CPU.
    waiting: Duration,
}

impl Spent {
    fn since(self, before: Spent) -> Spent {
        Spent { running: self.running.saturating_sub(before.running), waiting: self.waiting.saturating_sub(before.waiting) }
    }
}

impl Courtesy {
    /// `share`: part of the time that the sender may work if the process waits; `until`: when that ends for all processes of the move.
    pub(super) fn new(pid: i32, share: f64, until: Instant) -> Courtesy {
        let spent = spent(pid);
        let state = State {
            worked: Duration::ZERO,
            looked: Instant::now(),
            spent: spent.unwrap_or_default(),
            resting: Spent::default(),
            rested: Duration::ZERO,
            is_over: spent.is_none(),
        };
        Courtesy { pid, share, until, state: Mutex::new(state) }
    }

    /// How long the sender has slept.
    pub(super) fn rested(&self) -> Duration {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).rested
    }

    /// To be called after some work; sleeps if the process is in want.
    pub(super) fn after(&self, work: Duration) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.worked += work;
        if state.is_over || state.worked < SLICE || Instant::now() >= self.until {
            return;
        }
        let worked = std::mem::take(&mut state.worked);
        let (elapsed, spent) = state.look(self.pid);
        let rest = rest(self.share, worked, elapsed, spent).min(self.until.saturating_duration_since(Instant::now()));
        if rest.is_zero() {
            return;
        }
        // with the lock held: other senders must rest as well
        std::thread::sleep(rest);
        let (elapsed, spent) = state.look(self.pid);
        state.resting.running += spent.running;
        state.resting.waiting += spent.waiting;
        state.rested += elapsed;
        state.is_over |= is_crowded(state.rested, state.resting);
    }
}

impl State {
    /// The time since the last look, and what the process spent in it.
    fn look(&mut self, pid: i32) -> (Duration, Spent) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.looked, now);
        let Some(spent) = spent(pid) else {
            self.is_over = true;
            return (elapsed, Spent::default());
        };
        (elapsed, spent.since(std::mem::replace(&mut self.spent, spent)))
    }
}

/// How long to rest after so much work, if the process spent so much since the last look, `elapsed` ago.
fn rest(share: f64, worked: Duration, elapsed: Duration, spent: Spent) -> Duration {
    let in_want = spent.waiting >= worked.mul_f64(WAITED) && spent.running >= elapsed.mul_f64(RAN);
    let share = share.clamp(0.01, 1.0);
    if in_want { worked.mul_f64(1.0 / share - 1.0).min(LONGEST) } else { Duration::ZERO }
}

/// Whether others take the CPU of a process that spent so much while the sender rested.
fn is_crowded(rested: Duration, spent: Spent) -> bool {
    rested >= TELLING && spent.waiting > (spent.running + spent.waiting).mul_f64(CROWDED)
}

/// What a process has spent. `None`: the kernel does not count it, or it has ended.
fn spent(pid: i32) -> Option<Spent> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let of = |task: std::fs::DirEntry| -> Option<(u64, u64)> {
        let text = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
        let mut numbers = text.split_ascii_whitespace();
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    let all: Vec<(u64, u64)> = tasks.take(MAX_THREADS).flatten().filter_map(of).collect();
    let nanos = |of: fn(&(u64, u64)) -> u64| Duration::from_nanos(all.iter().map(of).sum());
    (!all.is_empty()).then(|| Spent { running: nanos(|one| one.0), waiting: nanos(|one| one.1) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn rests_only_if_somebody_waits_who_would_run() {
        let spent = |running, waiting| Spent { running: MS(running), waiting: MS(waiting) };
        assert_eq!(rest(0.1, MS(2), MS(4), spent(2, 0)), MS(0));
        assert_eq!(rest(0.1, MS(2), MS(100), spent(2, 40)), MS(0), "it hardly runs");
        assert_eq!(rest(1.0, MS(2), MS(4), spent(2, 2)), MS(0));
        assert_eq!(rest(0.1, MS(2), MS(4), spent(2, 1)), MS(18));
        assert!(rest(0.0, MS(1000), MS(1000), spent(1000, 1000)) <= LONGEST, "nonsense has a bound");
    }

    #[test]
    fn others_who_take_the_cpu_end_it() {
        let spent = |running, waiting| Spent { running: MS(running), waiting: MS(waiting) };
        assert!(is_crowded(MS(60), spent(30, 30)) && is_crowded(MS(60), spent(0, 60)));
        assert!(!is_crowded(MS(40), spent(20, 20)), "too early to tell");
        assert!(!is_crowded(MS(60), spent(55, 5)) && !is_crowded(MS(60), spent(0, 0)));
    }

    #[test]
    fn the_kernel_counts_for_this_process() {
        // a kernel without CONFIG_SCHED_INFO does not
        let can = std::path::Path::new("/proc/self/schedstat").exists();
        assert_eq!(spent(std::process::id() as i32).is_some_and(|spent| spent.running > Duration::ZERO), can);
        assert_eq!(spent(i32::MAX), None);
    }
}
