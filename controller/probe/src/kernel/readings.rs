//! Reading a table that the hooks are writing to all the while: what has been added since the last reading.
//!
//! An entry is not taken out when it is read, for what is counted between the copy and the removal would be lost. It goes when nothing was added
//! to it from one reading to the next.

use mosix_ebpf::{Plain, Traffic, Volume};
use std::{collections::HashMap, hash::Hash, io, os::fd::BorrowedFd};

use mosix_sys::bpf;

/// Counters of an entry, which only grow.
pub(super) trait Counts: Plain + Default + PartialEq {
    /// What there is more than in `before`; all of it if that was an earlier entry of the same key.
    fn since(self, before: Self) -> Self;
}

impl Counts for Volume {
    fn since(self, before: Self) -> Self {
        let grown = self.bytes.checked_sub(before.bytes).zip(self.messages.checked_sub(before.messages));
        grown.map_or(self, |(bytes, messages)| Self { bytes, messages })
    }
}

impl Counts for Traffic {
    fn since(self, before: Self) -> Self {
        Self { sent: self.sent.since(before.sent), received: self.received.since(before.received) }
    }
}

/// The entries of a table as they were read last.
#[derive(Debug)]
pub(super) struct Readings<K, V>(HashMap<K, V>);

impl<K, V> Default for Readings<K, V> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Plain + Eq + Hash, V: Counts> Readings<K, V> {
    /// Gives what each entry has grown by.
    ///
    /// # Errors
    /// From the kernel; the next reading gives what this one did not.
    pub(super) fn growth(&mut self, map: BorrowedFd<'_>) -> io::Result<Vec<(K, V)>> {
        let mut entries = HashMap::new();
        bpf::read(map, |key, value| {
            entries.insert(key, value);
        })?;
        let (grown, quiet) = self.take(entries);
        quiet.iter().for_each(|key| bpf::remove(map, key));
        Ok(grown)
    }

    /// What the entries have grown by, and the keys of those that have not.
    fn take(&mut self, entries: HashMap<K, V>) -> (Vec<(K, V)>, Vec<K>) {
        let (mut grown, mut quiet) = (Vec::new(), Vec::new());
        for (key, value) in &entries {
            match value.since(self.0.get(key).copied().unwrap_or_default()) {
                more if more == V::default() => quiet.push(*key),
                more => grown.push((*key, more)),
            }
        }
        self.0 = entries;
        for key in &quiet {
            self.0.remove(key);
        }
        (grown, quiet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mosix_ebpf::PairKey;

    #[test]
    fn only_what_was_added_is_told_and_the_quiet_go() {
        let key = |from| PairKey { from, ..PairKey::default() };
        let volume = |messages| Volume { bytes: 10 * messages, messages };
        let mut readings = Readings::default();
        let mut take = |entries: &[(u32, u64)]| {
            let (mut grown, quiet) = readings.take(entries.iter().map(|(from, messages)| (key(*from), volume(*messages))).collect());
            grown.sort_by_key(|(key, _)| key.from);
            let grown: Vec<_> = grown.into_iter().map(|(key, volume)| (key.from, volume.messages)).collect();
            (grown, quiet.into_iter().map(|key| key.from).collect::<Vec<_>>())
        };
        assert_eq!(take(&[(1, 5), (2, 1)]), (vec![(1, 5), (2, 1)], vec![]));
        assert_eq!(take(&[(1, 7), (2, 1)]), (vec![(1, 2)], vec![2]));
        // The second comes back after it was removed; the first made room for others and began anew.
        assert_eq!(take(&[(1, 3), (2, 4)]), (vec![(1, 3), (2, 4)], vec![]));
        assert_eq!(take(&[]), (vec![], vec![]));
    }
}
