//! State machine, without I/O, for the lock requests of one owner on one file.

use std::time::{Duration, Instant};

use mosix_files::protocol::Lock;

/// How long a refused lock is remembered. A later request is not taken for a retry.
const RETRY_WINDOW: Duration = Duration::from_secs(1);
/// Longest wait for a lock to become free. It also delays signals and moves.
const LONGEST_WAIT: Duration = Duration::from_millis(25);
/// Longest time for which a shared lock is exclusive.
const LONGEST_TURN: Duration = Duration::from_millis(200);

/// See [`Turns`](super::Turns).
#[derive(Debug, Default)]
pub(super) struct Turn {
    /// The lock that the guest could not get, and may want again.
    wanted: Option<Wanted>,
    /// Time of the last refusal of any lock.
    refused: Option<Instant>,
    /// Time of the guest's first lock request since then.
    begun: Option<Instant>,
    /// The guest has started over and got its first lock, but has not requested the wanted lock yet.
    is_next: bool,
    /// Shared locks that are held as exclusive during the turn, in their requested form.
    exclusive: Vec<Lock>,
    /// Sequence number of the turn.
    number: u64,
}

#[derive(Debug, Clone, Copy)]
struct Wanted {
    lock: Lock,
    refused: Instant,
    /// Time from the guest's first lock request to this one.
    after: Duration,
}

/// How a lock is to be taken.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// As requested.
    Take,
    /// As an exclusive lock for now, even if a shared one was requested.
    TakeExclusively,
    /// Like `TakeExclusively`, after waiting at most until `until` for `wanted` to be free.
    Wait { wanted: Lock, until: Instant },
}

impl Turn {
    /// The guest requests a lock: decides how to take it.
    pub(super) fn on_request(&mut self, asked: &Lock, now: Instant) -> Step {
        self.begun.get_or_insert(now);
        self.wanted.take_if(|wanted| now.duration_since(wanted.refused) > RETRY_WINDOW);
        match (self.wanted, self.refused) {
            (Some(Wanted { lock, .. }), Some(refused)) if !self.is_next => {
                Step::Wait { wanted: lock, until: now + now.duration_since(refused).min(LONGEST_WAIT) }
            }
            (Some(Wanted { lock, .. }), _) if lock != *asked => Step::TakeExclusively,
            _ => Step::Take,
        }
    }

    /// The lock was granted. Returns the locks to downgrade now.
    pub(super) fn on_granted(&mut self, asked: Lock, is_exclusive: bool) -> Vec<Lock> {
        self.exclusive.retain(|lock| !overlap(lock, &asked));
        self.exclusive.extend(is_exclusive.then_some(asked));
        if self.wanted.is_none_or(|wanted| wanted.lock == asked) {
            self.wanted = None;
            return self.end();
        }
        if !std::mem::replace(&mut self.is_next, true) {
            self.number += 1;
        }
        Vec::new()
    }

    /// The lock was refused. Returns the locks to downgrade now.
    pub(super) fn on_refused(&mut self, asked: Lock, now: Instant) -> Vec<Lock> {
        let after = now.duration_since(self.begun.take().unwrap_or(now));
        self.refused = Some(now);
        // The refusal of a lock that precedes the wanted one does not replace it.
        if self.wanted.is_none_or(|wanted| wanted.lock == asked) {
            self.wanted = Some(Wanted { lock: asked, refused: now, after });
        }
        self.end()
    }

    /// Called before each lock or unlock request. Returns the locks to downgrade first, because the request would make the kernel split them.
    pub(super) fn before_request(&mut self, asked: &Lock) -> Vec<Lock> {
        let is_whole = |lock: &Lock| (lock.start, lock.length) == (asked.start, asked.length) || (asked.start, asked.length) == (0, 0);
        if self.exclusive.iter().any(|lock| overlap(lock, asked) && !is_whole(lock)) { self.end() } else { Vec::new() }
    }

    /// The guest releases a range.
    pub(super) fn on_release(&mut self, asked: &Lock) {
        self.exclusive.retain(|lock| !overlap(lock, asked));
        if (asked.start, asked.length) == (0, 0) {
            self.begun = None;
            if std::mem::take(&mut self.is_next) {
                // The guest has released everything without requesting the wanted lock.
                self.wanted = None;
            }
        }
    }

    /// Ends the turn. Returns the locks to downgrade.
    pub(super) fn end(&mut self) -> Vec<Lock> {
        self.is_next = false;
        std::mem::take(&mut self.exclusive)
    }

    /// The turn's sequence number and deadline, which is based on how long the guest took to reach the wanted lock before.
    pub(super) fn limit(&self) -> Option<(u64, Instant)> {
        let (wanted, begun) = (self.wanted.filter(|_| self.is_next)?, self.begun?);
        Some((self.number, begun + (wanted.after * 2 + LONGEST_WAIT).min(LONGEST_TURN)))
    }

    pub(super) fn is_needed(&self, now: Instant) -> bool {
        !self.exclusive.is_empty() || self.wanted.is_some_and(|wanted| now.duration_since(wanted.refused) <= RETRY_WINDOW)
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

    /// Requests a lock without waiting; returns whether it is upgraded, and the locks to downgrade.
    fn take(turn: &mut Turn, asked: Lock, is_free: bool, now: Instant) -> (bool, Vec<Lock>) {
        assert!(turn.before_request(&asked).is_empty());
        let is_exclusive = turn.on_request(&asked, now) != Step::Take;
        let shared = if is_free { turn.on_granted(asked, is_exclusive) } else { turn.on_refused(asked, now) };
        (is_exclusive, shared)
    }

    fn release(turn: &mut Turn, range: (i64, i64)) {
        let asked = lock(libc::F_UNLCK, range);
        assert!(turn.before_request(&asked).is_empty());
        turn.on_release(&asked);
    }

    /// An SQLite writer whose third lock is refused because another writer holds it.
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
    fn a_retry_waits_for_the_refused_lock_and_keeps_others_out() {
        let now = Instant::now();
        let (mut turn, later) = (refused(now), now + Duration::from_millis(8));
        let (pending, shared, reserved) = (lock(libc::F_RDLCK, PENDING), lock(libc::F_RDLCK, SHARED), lock(libc::F_WRLCK, RESERVED));
        let until = later + Duration::from_millis(3);
        assert_eq!(turn.on_request(&pending, later), Step::Wait { wanted: reserved, until });
        assert_eq!(turn.on_granted(pending, true), []);
        assert_eq!(turn.limit(), Some((1, later + Duration::from_millis(35))));
        assert_eq!(turn.on_request(&shared, later), Step::TakeExclusively);
        assert_eq!(turn.on_granted(shared, true), []);
        release(&mut turn, PENDING);
        assert_eq!(turn.on_request(&reserved, later), Step::Take);
        assert_eq!((turn.on_granted(reserved, false), turn.limit()), (vec![shared], None));
        assert_eq!(take(&mut turn, lock(libc::F_WRLCK, SHARED), true, later), (false, vec![]));
    }

    #[test]
    fn refusal_of_a_preceding_lock_does_not_replace_the_wanted_one() {
        let now = Instant::now();
        let (mut turn, pending) = (refused(now), lock(libc::F_RDLCK, PENDING));
        let later = now + Duration::from_millis(900);
        turn.on_request(&pending, later);
        turn.on_refused(pending, later);
        let again = |turn: &mut Turn, now| match turn.on_request(&pending, now) {
            Step::Wait { wanted, until } => Some((wanted.start, until.duration_since(now))),
            _ => None,
        };
        assert_eq!(again(&mut turn, later + Duration::from_millis(2)), Some((RESERVED.0, Duration::from_millis(2))));
        assert_eq!(again(&mut turn, later + Duration::from_millis(90)), Some((RESERVED.0, LONGEST_WAIT)));
        assert_eq!(again(&mut turn, later + Duration::from_millis(200)), None, "it has other plans");
    }

    #[test]
    fn locks_are_downgraded_when_the_turn_ends() {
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
        assert_eq!(turn.before_request(&lock(libc::F_UNLCK, (200, 1))), [shared], "a part of it");
        let mut turn = begin();
        assert_eq!(turn.end(), [shared], "it takes too long");
        let mut turn = begin();
        release(&mut turn, ALL);
        assert!(turn.end().is_empty() && !turn.is_needed(now), "it only reads");
    }
}
