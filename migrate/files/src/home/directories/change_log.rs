//! The numbered changes that home reports to one guest. Without I/O.

use std::collections::{BTreeMap, HashMap};

use super::outdated::Outdated;
use crate::trees::protocol::{Change, MAX_LISTING_BYTES, News};

/// Maximum number of kept changes. A guest that is further behind is told that anything may have changed.
const MAX_CHANGES: usize = 4096;

/// The last change of each name.
#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) newest: u64,
    /// The last change that must be reported at once.
    pub(super) urgent: u64,
    pub(super) outdated: Outdated,
    /// Of changes up to this one not all are known.
    lost: u64,
    pushed: u64,
    /// By their numbers. Each has the number of the last one that [renamed](Change::is_renamed) it.
    changes: BTreeMap<u64, (Change, u64)>,
    /// The keys of `changes`, by watch and name.
    numbers: HashMap<(u32, Vec<u8>), u64>,
}

impl Log {
    pub(crate) fn add(&mut self, watch: u32, name: &[u8], is_renamed: bool, is_written: bool) {
        self.newest += 1;
        if is_renamed || !is_written || self.outdated.note_write(watch, name) {
            self.urgent = self.newest;
        }
        let earlier = self.numbers.insert((watch, name.to_vec()), self.newest).and_then(|number| self.changes.remove(&number));
        let (was_written, renamed) = earlier.map_or((false, 0), |(change, renamed)| (change.is_written, renamed));
        let change = Change { number: self.newest, watch, name: name.to_vec(), is_renamed, is_written: is_written || was_written };
        self.changes.insert(self.newest, (change, if is_renamed { self.newest } else { renamed }));
        if self.changes.len() > MAX_CHANGES
            && let Some((number, (oldest, _))) = self.changes.pop_first()
        {
            self.numbers.remove(&(oldest.watch, oldest.name));
            self.lost = number;
        }
    }

    /// Nothing more is reported of this folder.
    pub(crate) fn end(&mut self, watch: u32) {
        for (_, number) in self.numbers.extract_if(|(other, _), _| *other == watch) {
            self.changes.remove(&number);
        }
        self.add(watch, b"", true, false);
    }

    pub(crate) fn lose(&mut self) {
        self.newest += 1;
        (self.lost, self.urgent) = (self.newest, self.newest);
        self.changes.clear();
        self.numbers.clear();
    }

    pub(crate) fn take_unpushed(&mut self) -> Option<News> {
        let pushed = std::mem::replace(&mut self.pushed, self.newest);
        (pushed < self.newest).then(|| self.since(pushed))
    }

    pub(crate) fn since(&self, after: u64) -> News {
        if after >= self.newest {
            return News { newest: self.newest, changes: Some(Vec::new()) };
        }
        let newer = self.changes.range(after + 1..);
        let changes: Vec<Change> = newer.map(|(_, (change, renamed))| Change { is_renamed: *renamed > after, ..change.clone() }).collect();
        /// Numbers and flags.
        const REST_BYTES: usize = 24;
        let bytes: usize = changes.iter().map(|change| change.name.len() + REST_BYTES).sum();
        let is_whole = after >= self.lost && bytes <= MAX_LISTING_BYTES;
        News { newest: self.newest, changes: is_whole.then_some(changes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_told_once_and_lost_ones_are_all() {
        let mut log = Log::default();
        log.add(1, b"a", false, true);
        log.add(1, b"b", true, false);
        log.add(1, b"a", true, false);
        let told =
            |log: &Log, after| log.since(after).changes.map(|all| all.into_iter().map(|one| (one.number, one.name)).collect::<Vec<_>>());
        assert_eq!(told(&log, 0), Some(vec![(2, b"b".to_vec()), (3, b"a".to_vec())]));
        assert!(log.since(2).changes.unwrap()[0].is_written, "the first change of it may not have been told");
        assert_eq!(told(&log, 3), Some(vec![]));
        log.lose();
        log.add(2, b"", false, false);
        assert_eq!((told(&log, 3), log.since(3).newest), (None, 5));
        assert_eq!(told(&log, 4), Some(vec![(5, vec![])]));
        (0..=MAX_CHANGES).for_each(|name| log.add(1, name.to_string().as_bytes(), false, true));
        assert_eq!(told(&log, 5), None);
        assert_eq!(told(&log, 6).map(|all| all.len()), Some(MAX_CHANGES), "a guest that keeps up loses nothing");
    }
}
