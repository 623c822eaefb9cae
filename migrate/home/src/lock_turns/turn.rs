//! What one owner wants to lock in one file. Without I/O.

use std::time::{Duration, Instant};

use mosix_files::protocol::Lock;

/// A guest that begins again later has other plans.
const MEMORY: Duration = Duration::from_secs(1);
/// Longest wait for a lock to become free. Signals and moves wait for that, too.
const LONGEST_WAIT: Duration = Duration::from_millis(25);
/// Longest time for which a shared lock is exclusive.
const LONGEST_TURN: Duration = Duration::from_millis(200);

/// See [`Turns`](super::Turns).
#[derive(Debug, Default)]
pub(super) struct Turn {
    /// The lock that the guest could not get, and may want again.
    wanted: Option<Wanted>,
    /// When any lock was refused last.
    refused: Option<Instant>,
    /// The guest's first lock since then.
    begun: Option<Instant>,
    /// The guest has begun again when the wanted lock was free, and has not asked for that yet.
    is_next: bool,
    /// Locks that are exclusive until then, as they were asked for.
    exclusive: Vec<Lock>,
    /// Counts turns.
    number: u64,
}

#[derive(Debug, Clone, Copy)]
struct Wanted {
    lock: Lock,
    refused: Instant,
    /// From the guest's first lock to this one.
    after: Duration,
}

/// How a lock is to be taken.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// As it was asked for.
    Take,
    /// The same, but nobody is to share it for now.
    TakeExclusively,
    /// The same, when this one is free, too.
    Wait { wanted: Lock, until: Instant },
}

impl Turn {
    /// The guest takes a lock.
    pub(super) fn begins(&mut self, asked: &Lock, now: Instant) -> Step {
        self.begun.get_or_insert(now);
        self.wanted.take_if(|wanted| now.duration_since(wanted.refused) > MEMORY);
        match (self.wanted, self.refused) {
            (Some(Wanted { lock, .. }), Some(refused)) if !self.is_next => {
                Step::Wait { wanted: lock, until: now + now.duration_since(refused).min(LONGEST_WAIT) }
            }
            (Some(Wanted { lock, .. }), _) if lock != *asked => Step::TakeExclusively,
            _ => Step::Take,
        }
    }

    /// It has it. Returns those that are to be shared now.
    pub(super) fn has(&mut self, asked: Lock, is_exclusive: bool) -> Vec<Lock> {
        self.exclusive.retain(|lock| !overlap(lock, &asked));
        self.exclusive.extend(is_exclusive.then_some(asked));
        if self.wanted.is_none_or(|wanted| wanted.lock == asked) {
            self.wanted = None;
            return self.ends();
        }
        if !std::mem::replace(&mut self.is_next, true) {
            self.number += 1;
        }
        Vec::new()
    }

    /// It was refused. Returns the same.
    pub(super) fn is_refused(&mut self, asked: Lock, now: Instant) -> Vec<Lock> {
        let after = now.duration_since(self.begun.take().unwrap_or(now));
        self.refused = Some(now);
        // One on the way to another does not matter by itself.
        if self.wanted.is_none_or(|wanted| wanted.lock == asked) {
            self.wanted = Some(Wanted { lock: asked, refused: now, after });
        }
        self.ends()
    }

    /// The guest asks for something, or gives it back. Returns those that must be shared before: the kernel would split them.
    pub(super) fn meets(&mut self, asked: &Lock) -> Vec<Lock> {
        let is_whole = |lock: &Lock| (lock.start, lock.length) == (asked.start, asked.length) || (asked.start, asked.length) == (0, 0);
        if self.exclusive.iter().any(|lock| overlap(lock, asked) && !is_whole(lock)) { self.ends() } else { Vec::new() }
    }

    /// It has given it back.
    pub(super) fn releases(&mut self, asked: &Lock) {
        self.exclusive.retain(|lock| !overlap(lock, asked));
        if (asked.start, asked.length) == (0, 0) {
            self.begun = None;
            if std::mem::take(&mut self.is_next) {
                // It does not want the other one any more.
                self.wanted = None;
            }
        }
    }

    /// The turn is over. Returns the locks that are to be shared again.
    pub(super) fn ends(&mut self) -> Vec<Lock> {
        self.is_next = false;
        std::mem::take(&mut self.exclusive)
    }

    /// The number of the turn, and when it ends at the latest: the guest should need as long as before.
    pub(super) fn limit(&self) -> Option<(u64, Instant)> {
        let (wanted, begun) = (self.wanted.filter(|_| self.is_next)?, self.begun?);
        Some((self.number, begun + (wanted.after * 2 + LONGEST_WAIT).min(LONGEST_TURN)))
    }

    pub(super) fn is_needed(&self, now: Instant) -> bool {
        !self.exclusive.is_empty() || self.wanted.is_some_and(|wanted| now.duration_since(wanted.refused) <= MEMORY)
    }
}

fn overlap(one: &Lock, other: &Lock) -> bool {
    let end = |lock: &Lock| if lock.length == 0 { i64::MAX } else { lock.start.saturating_add(lock.length) };
    one.start < end(other) && other.start < end(one)
}

#[cfg(test)]
mod tests {
    use mosix_files::protocol::Owner;

    use super::*;

    const ALL: (i64, i64) = (0, 0);
    const PENDING: (i64, i64) = (100, 1);
    const RESERVED: (i64, i64) = (101, 1);
    const SHARED: (i64, i64) = (102, 510);

    fn lock(kind: i32, (start, length): (i64, i64)) -> Lock {
        Lock { owner: Owner::Process(7), kind: kind as i16, start, length }
    }

    /// Takes it at once; returns what is shared again.
    fn take(turn: &mut Turn, asked: Lock, is_free: bool, now: Instant) -> (bool, Vec<Lock>) {
        assert!(turn.meets(&asked).is_empty());
        let is_exclusive = turn.begins(&asked, now) != Step::Take;
        let shared = if is_free { turn.has(asked, is_exclusive) } else { turn.is_refused(asked, now) };
        (is_exclusive, shared)
    }

    fn release(turn: &mut Turn, range: (i64, i64)) {
        let asked = lock(libc::F_UNLCK, range);
        assert!(turn.meets(&asked).is_empty());
        turn.releases(&asked);
    }

    /// A writer of SQLite that another one keeps from the third lock.
    fn refused(now: Instant) -> Turn {
        let mut turn = Turn::default();
        for range in [PENDING, SHARED] {
            assert_eq!(take(&mut turn, lock(libc::F_RDLCK, range), true, now), (false, vec![]));
        }
        release(&mut turn, PENDING);
        assert_eq!(take(&mut turn, lock(libc::F_WRLCK, RESERVED), false, now + Duration::from_millis(5)), (false, vec![]));
        release(&mut turn, ALL);
        turn
    }

    #[test]
    fn who_begins_again_waits_for_the_refused_lock_and_keeps_others_out() {
        let now = Instant::now();
        let (mut turn, later) = (refused(now), now + Duration::from_millis(8));
        let (pending, shared, reserved) = (lock(libc::F_RDLCK, PENDING), lock(libc::F_RDLCK, SHARED), lock(libc::F_WRLCK, RESERVED));
        let until = later + Duration::from_millis(3);
        assert_eq!(turn.begins(&pending, later), Step::Wait { wanted: reserved, until });
        assert_eq!(turn.has(pending, true), []);
        assert_eq!(turn.limit(), Some((1, later + Duration::from_millis(35))));
        assert_eq!(turn.begins(&shared, later), Step::TakeExclusively);
        assert_eq!(turn.has(shared, true), []);
        release(&mut turn, PENDING);
        assert_eq!(turn.begins(&reserved, later), Step::Take);
        assert_eq!((turn.has(reserved, false), turn.limit()), (vec![shared], None));
        assert_eq!(take(&mut turn, lock(libc::F_WRLCK, SHARED), true, later), (false, vec![]));
    }

    #[test]
    fn a_lock_on_the_way_does_not_hide_the_wanted_one() {
        let now = Instant::now();
        let (mut turn, pending) = (refused(now), lock(libc::F_RDLCK, PENDING));
        let later = now + Duration::from_millis(900);
        turn.begins(&pending, later);
        turn.is_refused(pending, later);
        let again = |turn: &mut Turn, now| match turn.begins(&pending, now) {
            Step::Wait { wanted, until } => Some((wanted.start, until.duration_since(now))),
            _ => None,
        };
        assert_eq!(again(&mut turn, later + Duration::from_millis(2)), Some((RESERVED.0, Duration::from_millis(2))));
        assert_eq!(again(&mut turn, later + Duration::from_millis(90)), Some((RESERVED.0, LONGEST_WAIT)));
        assert_eq!(again(&mut turn, later + Duration::from_millis(200)), None, "it has other plans");
    }

    #[test]
    fn locks_are_as_they_were_asked_for_when_the_turn_is_over() {
        let now = Instant::now();
        let shared = lock(libc::F_RDLCK, SHARED);
        let begin = || {
            let mut turn = refused(now);
            assert_eq!(take(&mut turn, shared, true, now), (true, vec![]));
            turn
        };
        let mut turn = begin();
        assert_eq!(take(&mut turn, lock(libc::F_WRLCK, RESERVED), false, now).1, [shared]);
        let mut turn = begin();
        assert_eq!(turn.meets(&lock(libc::F_UNLCK, (200, 1))), [shared], "a part of it");
        let mut turn = begin();
        assert_eq!(turn.ends(), [shared], "it takes too long");
        let mut turn = begin();
        release(&mut turn, ALL);
        assert!(turn.ends().is_empty() && !turn.is_needed(now), "it only reads");
    }
}
