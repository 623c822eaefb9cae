//! Decides whether a write may be acknowledged before home has done it.
//!
//! A program that checks write(2) but not close(2) would miss a late `ENOSPC`. So a write is queued only if home has just reported
//! [space to spare](crate::home::free_space). Any other write waits for home, and gets its exact result.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::lock;

/// The extended attribute by which home tells the spare bytes for a file, as a 64-bit word.
pub(crate) const SPARE_ATTRIBUTE: &[u8] = b"trusted.mosix.spare";
/// How long home's answer holds.
const LIFETIME: Duration = Duration::from_secs(1);
/// Maximum that one call counts for. fallocate(2) accepts lengths that would saturate the counter, and then no write would fit again.
const MAX_SPENT_BYTES: u64 = 1 << 48;

/// Device, owner and group: the files that have these in common take their space from the same limits.
pub(crate) type Account = (u64, u32, u32);

/// What an answer is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// The space for files in home's directories.
    Account(Account),
    /// The space for a served description.
    Description(u16),
    /// The distance of a served description from the `RLIMIT_FSIZE` of a thread.
    SizeLimit { file: u16, tid: u32 },
}

/// The recent answers. Different keys can share a disk, so all that a job writes counts against each of them.
#[derive(Default)]
pub(crate) struct Rooms {
    answers: Mutex<BTreeMap<Key, Room>>,
    spent_bytes: AtomicU64,
}

#[derive(Clone, Copy)]
struct Room {
    expires: Instant,
    /// The value of `spent_bytes` at which it is used up.
    end: u64,
}

impl Rooms {
    /// Whether so many bytes fit. Without a recent answer it calls `ask` for the spare bytes.
    pub(crate) fn fit(&self, key: Key, bytes: usize, ask: impl FnOnce() -> u64) -> bool {
        self.fit_at(Instant::now, key, bytes as u64, ask)
    }

    /// The job adds so many bytes to a file.
    pub(crate) fn spend(&self, bytes: u64) {
        let _ = self.spent_bytes.fetch_update(Relaxed, Relaxed, |spent| Some(spent.saturating_add(bytes.min(MAX_SPENT_BYTES))));
    }

    fn fit_at(&self, now: impl Fn() -> Instant, key: Key, bytes: u64, ask: impl FnOnce() -> u64) -> bool {
        let recent = lock(&self.answers).get(&key).copied().filter(|room| now() < room.expires);
        let room = recent.unwrap_or_else(|| {
            let end = self.spent_bytes.load(Relaxed).saturating_add(ask());
            let (mut answers, now) = (lock(&self.answers), now());
            answers.retain(|_, room| now < room.expires);
            *answers.entry(key).insert_entry(Room { expires: now + LIFETIME, end }).get()
        });
        room.end.saturating_sub(self.spent_bytes.load(Relaxed)) >= bytes
    }
}

/// The spare bytes, given home's answer for [`SPARE_ATTRIBUTE`].
pub(crate) fn spare_bytes(answer: Result<Vec<u8>, i32>) -> u64 {
    answer.ok().and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_fit_only_within_a_recent_answer() {
        let (rooms, start) = (Rooms::default(), Instant::now());
        let write = |file: u16, age: u32, answer: Result<u64, i32>| {
            let ask = || spare_bytes(answer.map(|spare| spare.to_le_bytes().into()));
            let fits = rooms.fit_at(|| start + LIFETIME * age / 2, Key::Description(file), 4, ask);
            rooms.spend(4);
            fits
        };
        assert_eq!([write(1, 0, Ok(10)), write(1, 1, Ok(0)), write(1, 1, Ok(100))], [true, true, false]);
        assert_eq!([write(1, 2, Ok(10)), write(2, 2, Err(libc::EIO)), write(1, 2, Ok(10))], [true, false, false]);
        assert!(write(3, 4, Ok(u64::MAX)) && lock(&rooms.answers).len() == 1);
        [u64::MAX / 2; 3].into_iter().for_each(|length| rooms.spend(length));
        assert!(write(3, 6, Ok(10)), "a huge allocation has outlasted its answer");
    }
}
