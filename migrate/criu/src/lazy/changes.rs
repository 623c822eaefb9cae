//! Puts the events of mremap(2) and munmap(2) into the order in which the calls took effect. Pure.
//!
//! A thread queues its event after it has released the lock of the address space. Another thread can move memory into the range that has
//! become free, and report that first. Applied in this order, the late event would discard or move the wrong pages.

use std::collections::VecDeque;
use std::ops::Range;

use super::missing::{Missing, Piece};

/// More changes than this are applied without waiting for the rest.
const MAX_PENDING: usize = 4096;

/// A change of the mappings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// mremap(2).
    Moved {
        /// Old addresses.
        from: Range<u64>,
        /// New start.
        to: u64,
    },
    /// munmap(2), or a call that implies it.
    Unmapped(Range<u64>),
    /// madvise(2): the mapping stays.
    Emptied(Range<u64>),
}

impl Change {
    fn vacates(&self) -> Option<&Range<u64>> {
        match self {
            Self::Moved { from: range, .. } | Self::Unmapped(range) => Some(range),
            Self::Emptied(_) => None,
        }
    }

    fn occupies(&self) -> Option<Range<u64>> {
        if let Self::Moved { from, to } = self { Some(*to..to + (from.end - from.start)) } else { None }
    }

    fn apply(&self, pages: &mut Missing) {
        match self {
            Self::Moved { from, to } => pages.moved(from.start, *to, from.end - from.start),
            Self::Unmapped(range) | Self::Emptied(range) => drop(pages.take(range.start, range.end)),
        }
    }
}

/// Whether the userfaultfd serves an address; `None` while an event is unread.
pub type Probe<'a> = &'a dyn Fn(u64) -> Option<bool>;

/// The changes of one process that have been read, and not applied.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// The pages that were missing at first, at their present addresses. Mappings can be larger, and grow without an event.
    mapped: Missing,
    pending: VecDeque<Change>,
    /// mremap(2) reports its old range once more, as unmapped.
    echoes: Vec<Range<u64>>,
}

impl Changes {
    pub(super) fn new(mapped: Missing) -> Self {
        Self { mapped, pending: VecDeque::new(), echoes: Vec::new() }
    }

    /// Whether the account of missing pages is current.
    pub fn are_applied(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds a mapping that has been registered since the start.
    pub fn add_mapping(&mut self, range: Range<u64>) {
        self.mapped.insert(Piece { start: range.start, length_bytes: range.end - range.start, source: range.start });
    }

    /// Takes the next event, and applies it unless it may have overtaken another one.
    pub fn note(&mut self, change: Change, missing: &mut Missing) {
        if let Change::Unmapped(range) = &change
            && let Some(echo) = self.echoes.iter().position(|echo| echo == range)
        {
            self.echoes.remove(echo);
            return;
        }
        if let Change::Moved { from, .. } = &change {
            // MREMAP_DONTUNMAP has no echo.
            self.echoes.drain(..self.echoes.len().saturating_sub(MAX_PENDING));
            self.echoes.push(from.clone());
        }
        self.pending.push_back(change);
        // Only a move can overtake.
        if self.pending[0].occupies().is_none() || self.pending.len() > MAX_PENDING {
            self.apply(missing, &|_| Some(false));
        }
    }

    /// Applies the changes, unless an event is unread.
    pub fn apply_if_complete(&mut self, missing: &mut Missing, probe: Probe<'_>) {
        if self.pending.is_empty() && self.echoes.is_empty() {
            return;
        }
        let address = self.pending.front().and_then(Change::vacates).or(self.echoes.first()).map(|range| range.start);
        if address.and_then(probe).is_some() {
            self.echoes.clear();
            self.apply(missing, probe);
        }
    }

    fn apply(&mut self, missing: &mut Missing, probe: Probe<'_>) {
        // Changes that have been overtaken lie above those that overtook them.
        let mut stack: Vec<Change> = Vec::new();
        while let Some(change) = stack.pop().or_else(|| self.pending.pop_front()) {
            match self.overtaken_by(&change, probe) {
                Ok(Some(index)) => stack.extend([change].into_iter().chain(self.pending.remove(index))),
                Ok(None) => {
                    change.apply(missing);
                    if change.vacates().is_some() {
                        change.apply(&mut self.mapped);
                    }
                }
                Err(Unread) => {
                    stack.into_iter().chain([change]).for_each(|change| self.pending.push_front(change));
                    return;
                }
            }
        }
    }

    /// The pending change that has made room for `change`. It concerns an older mapping, and at an address that both share, one more mapping
    /// has left, or is still there, than has been seen to arrive.
    fn overtaken_by(&self, change: &Change, probe: Probe<'_>) -> Result<Option<usize>, Unread> {
        let Some(target) = change.occupies() else { return Ok(None) };
        for (index, range) in self.pending.iter().enumerate().filter_map(|(index, later)| Some((index, later.vacates()?))) {
            let address = range.start.max(target.start);
            if address < range.end.min(target.end) && self.mapped.first_within(range.start, range.end).is_some() {
                let left = self.pending.iter().filter_map(Change::vacates).filter(|range| range.contains(&address)).count();
                let arrived = 1 + self.pending.iter().filter_map(Change::occupies).filter(|range| range.contains(&address)).count();
                if left + usize::from(probe(address).ok_or(Unread)?) > arrived {
                    return Ok(Some(index));
                }
            }
        }
        Ok(None)
    }
}

/// Another change has begun.
struct Unread;

#[cfg(test)]
mod tests {
    use super::Change::Unmapped;
    use super::*;

    fn moved(from: Range<u64>, to: u64) -> Change {
        Change::Moved { from, to }
    }

    /// 10..20 and 50..55 are missing. Returns the start and source of each piece after `events`, when `served` is mapped.
    fn after(events: &[Change], served: &[Range<u64>]) -> Vec<(u64, u64)> {
        let mut missing = Missing::default();
        [(10, 10), (50, 5)].into_iter().for_each(|(start, length_bytes)| missing.insert(Piece { start, length_bytes, source: start }));
        let mut changes = Changes::new(missing.clone());
        for event in events {
            changes.note(event.clone(), &mut missing);
            changes.apply_if_complete(&mut missing, &|_| None);
        }
        changes.apply_if_complete(&mut missing, &|address| Some(served.iter().any(|range| range.contains(&address))));
        assert!(changes.are_applied());
        missing.take(0, u64::MAX).iter().rev().map(|piece| (piece.start, piece.source)).collect()
    }

    #[test]
    fn a_move_into_the_place_of_another_survives_in_any_order() {
        let (first, second) = (moved(10..20, 70), moved(50..55, 15));
        for [one, other] in [[first.clone(), second.clone()], [second, first]] {
            assert_eq!(after(&[one, other, Unmapped(10..20), Unmapped(50..55)], &[15..20, 70..80]), [(15, 50), (70, 10)]);
        }
    }

    #[test]
    fn a_late_munmap_spares_what_has_moved_into_its_range() {
        // The first mapping has grown to 30.
        assert_eq!(after(&[moved(50..55, 25), Unmapped(50..55), Unmapped(10..30)], &[25..30, 0..0]), [(25, 50)]);
        let moved_on = [moved(50..55, 25), Unmapped(50..55), Unmapped(10..30), moved(25..30, 90), Unmapped(25..30)];
        assert_eq!(after(&moved_on, &[90..95, 0..0]), [(90, 50)]);
    }

    #[test]
    fn the_calls_of_one_thread_keep_their_order() {
        let joined = [moved(50..55, 20), Unmapped(50..55)];
        assert_eq!(after(&[&joined[..], &[Unmapped(10..25)]].concat(), &[]), []);
        assert_eq!(after(&[&joined[..], &[moved(10..25, 70), Unmapped(10..25)]].concat(), &[70..85, 0..0]), [(70, 10), (80, 50)]);
        // The first mapping then grows over the place of the second.
        assert_eq!(after(&[&joined[..], &[Unmapped(20..25)]].concat(), &[10..25, 0..0]), [(10, 10)]);
    }
}
