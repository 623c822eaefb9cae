//! Decides whether a write may be acknowledged before home has done it.
//!
//! A program that checks write(2) but not close(2) would miss a late `ENOSPC`. So a write is queued only if home has just reported
//! [space to spare](crate::home::free_space). Any other write waits for home, and gets its exact result.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock;

/// The extended attribute by which home tells the spare bytes for a file, as a 64-bit word.
pub(crate) const SPARE_ATTRIBUTE: &[u8] = b"trusted.mosix.spare";
/// How long home's answer holds.
const LIFETIME: Duration = Duration::from_secs(1);

/// The recent answers for the files with each key `K`.
#[derive(Default)]
pub(crate) struct Rooms<K>(Mutex<BTreeMap<K, Room>>);

struct Room {
    expires: Instant,
    spare_bytes: u64,
}

impl Room {
    fn take(&mut self, bytes: u64) -> bool {
        let rest = self.spare_bytes.checked_sub(bytes);
        self.spare_bytes = rest.unwrap_or(0);
        rest.is_some()
    }
}

impl<K: Ord> Rooms<K> {
    /// Whether a write of so many bytes may be queued. Without a recent answer it calls `ask`, which gets [`SPARE_ATTRIBUTE`] from home.
    pub(crate) fn take(&self, key: K, bytes: usize, ask: impl FnOnce() -> Result<Vec<u8>, i32>) -> bool {
        self.take_at(Instant::now, key, bytes as u64, ask)
    }

    fn take_at(&self, now: impl Fn() -> Instant, key: K, bytes: u64, ask: impl FnOnce() -> Result<Vec<u8>, i32>) -> bool {
        if let Some(room) = lock(&self.0).get_mut(&key).filter(|room| now() < room.expires) {
            return room.take(bytes);
        }
        let spare_bytes = match ask() {
            Ok(value) => value.try_into().map_or(0, u64::from_le_bytes),
            // An older home does not know the attribute.
            Err(libc::ENODATA | libc::EOPNOTSUPP) => u64::MAX,
            Err(_) => 0,
        };
        let (mut rooms, now) = (lock(&self.0), now());
        rooms.retain(|_, room| now < room.expires);
        rooms.entry(key).insert_entry(Room { expires: now + LIFETIME, spare_bytes }).get_mut().take(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_queued_only_within_a_recent_answer() {
        let (rooms, start) = (Rooms::default(), Instant::now());
        let take = |key: u8, age: u32, answer: Result<u64, i32>| {
            rooms.take_at(|| start + LIFETIME * age / 2, key, 4, || answer.map(|spare| spare.to_le_bytes().into()))
        };
        assert_eq!([take(1, 0, Ok(10)), take(1, 1, Ok(0)), take(1, 1, Ok(100))], [true, true, false]);
        assert_eq!([take(1, 2, Ok(100)), take(2, 2, Err(libc::EIO))], [true, false]);
        assert!(take(3, 4, Err(libc::ENODATA)) && lock(&rooms.0).len() == 1);
    }
}
