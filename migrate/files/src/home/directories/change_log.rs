//! The numbered changes that home reports to one guest. Without I/O.

use std::collections::HashMap;

use crate::trees::protocol::{Change, MAX_LISTING_BYTES, News};

/// Changes that are kept for a guest that has not asked. If there are more, anything may have changed.
const MAX_CHANGES: usize = 4096;

/// The last change of each name.
#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) newest: u64,
    /// Of changes up to this one not all are known.
    lost: u64,
    pushed: u64,
    /// Each with the number of the last one that [renamed](Change::is_renamed) it.
    changes: HashMap<(u32, Vec<u8>), (Change, u64)>,
}

impl Log {
    pub(super) fn add(&mut self, watch: u32, name: &[u8], is_renamed: bool, is_written: bool) {
        if self.changes.len() >= MAX_CHANGES {
            self.lose();
        }
        self.newest += 1;
        let new = || (Change { number: 0, watch, name: name.to_vec(), is_renamed: false, is_written: false }, 0);
        let (change, renamed) = self.changes.entry((watch, name.to_vec())).or_insert_with(new);
        change.number = self.newest;
        if is_renamed {
            *renamed = self.newest;
        }
        change.is_written |= is_written;
    }

    /// Nothing more is reported of this folder.
    pub(super) fn end(&mut self, watch: u32) {
        self.changes.retain(|(other, _), _| *other != watch);
        self.add(watch, b"", true, false);
    }

    pub(super) fn lose(&mut self) {
        self.newest += 1;
        self.lost = self.newest;
        self.changes.clear();
    }

    pub(super) fn take_unpushed(&mut self) -> Option<News> {
        let pushed = std::mem::replace(&mut self.pushed, self.newest);
        (pushed < self.newest).then(|| self.since(pushed))
    }

    pub(super) fn since(&self, after: u64) -> News {
        if after >= self.newest {
            return News { newest: self.newest, changes: Some(Vec::new()) };
        }
        let newer = self.changes.values().filter(|(change, _)| change.number > after);
        let mut changes: Vec<Change> = newer.map(|(change, renamed)| Change { is_renamed: *renamed > after, ..change.clone() }).collect();
        changes.sort_by_key(|change| change.number);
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
    }
}
