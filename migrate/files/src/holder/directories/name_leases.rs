//! The names that the kernel may have cached, and until when. Without I/O.
//!
//! The kernel drops a name only under the lock of its directory, which a request can hold while its answer waits for just that. So the kernel gets
//! each name for a short time, and the answer waits for the end of that lease instead.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// How long the kernel keeps a name. The server then confirms it, usually without asking home.
pub(super) const LEASE: Duration = Duration::from_millis(100);
/// The kernel counts in ticks, and from the moment at which the asking thread runs again.
const SLACK: Duration = Duration::from_millis(20);
/// How long a directory gets no leases after one was revoked. This limits the waits for it to about 1 % of the time.
const PAUSE: Duration = Duration::from_secs(10);
/// Maximum number of remembered leases. Further names get none.
const MAX_LEASES: usize = 200_000;

#[derive(Debug, Default)]
pub(super) struct NameLeases {
    /// By directory and name. Each is remembered for at least a [`PAUSE`], in case its thread has run late.
    granted: BTreeMap<(u64, Vec<u8>), Instant>,
    /// By directory.
    revoked: HashMap<u64, Instant>,
    pruned: Option<Instant>,
}

impl NameLeases {
    /// Returns whether the kernel may keep the name, or its absence.
    pub(super) fn grant(&mut self, directory: u64, name: &[u8], now: Instant) -> bool {
        let is_recent = |time: &Instant| now < *time + PAUSE;
        if !self.pruned.as_ref().is_some_and(is_recent) {
            self.granted.retain(|_, time| is_recent(time));
            self.revoked.retain(|_, time| is_recent(time));
            self.pruned = Some(now);
        }
        let is_granted = self.granted.len() < MAX_LEASES && !self.revoked.get(&directory).is_some_and(is_recent);
        self.granted.extend(is_granted.then(|| ((directory, name.to_vec()), now)));
        is_granted
    }

    /// The name has changed. Returns the end of its lease, if it has had one.
    pub(super) fn revoke(&mut self, directory: u64, name: &[u8], now: Instant) -> Option<Instant> {
        let granted = self.granted.remove(&(directory, name.to_vec()))?;
        self.revoked.insert(directory, now);
        Some(granted + LEASE + SLACK)
    }

    /// The names of a directory that have had a lease.
    pub(super) fn names_in(&self, directory: u64) -> impl Iterator<Item = &[u8]> {
        self.granted.range((directory, Vec::new())..).map_while(move |((other, name), _)| (*other == directory).then_some(name.as_slice()))
    }

    /// In the guest's own rename(2) the kernel moves a lease to the other name, and with `RENAME_EXCHANGE` both.
    pub(super) fn rename(&mut self, names: [(u64, &[u8]); 2]) {
        let keys = names.map(|(directory, name)| (directory, name.to_vec()));
        if let Some(&newest) = keys.iter().filter_map(|key| self.granted.get(key)).max() {
            self.granted.extend(keys.map(|key| (key, newest)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_a_leased_name_pauses_its_directory() {
        let (mut leases, now) = (NameLeases::default(), Instant::now());
        assert_eq!(leases.revoke(1, b"other", now), None);
        assert!(leases.grant(1, b"old", now));
        leases.rename([(1, b"old"), (2, b"new")]);
        assert_eq!(leases.revoke(2, b"new", now), Some(now + LEASE + SLACK));
        assert_eq!(
            [(1, now), (2, now), (2, now + PAUSE)].map(|(directory, time)| leases.grant(directory, b"a", time)),
            [true, false, true]
        );
    }
}
