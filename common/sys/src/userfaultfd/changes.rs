//! Puts the events of mremap(2) and munmap(2) into the order in which the calls took effect. Pure.
//!
//! A thread queues its event after it has released the lock of the address space. Another thread can move memory into the range that has
//! become free, and report that first. Applied in this order, the late event would discard or move the wrong pages.
//!
//! Events name no thread, and growth has no event, so the order is inferred. A *block* is what the program has mapped in one call. It is
//! taken to keep its start until it is moved or unmapped whole, and no other call concerns it before its move has returned. A thread that
//! touches grown memory waits until all events are applied. If it makes further calls instead, while another thread has not queued its
//! event, two histories can have the same events. `tests/sys/change_order.rs` has the model.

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

/// Whether a range of bytes lies within one mapping that the userfaultfd serves; `None` while an event is unread.
pub type Layout<'a> = &'a dyn Fn(Range<u64>) -> Option<bool>;

/// A change that has been read.
#[derive(Debug, Clone)]
struct Event {
    change: Change,
    /// The place in the order of reading.
    number: u64,
    /// The old range of the whole call. An mremap(2) that moves and shrinks reports the two parts separately.
    block: Range<u64>,
    /// For a move: the number of its echo, before which the call has not returned.
    echo: Option<u64>,
}

impl Event {
    /// The addresses that are unmapped afterwards. `MREMAP_DONTUNMAP` leaves none.
    fn freed(&self) -> Option<&Range<u64>> {
        self.change.vacates().filter(|_| self.change.occupies().is_none() || self.echo.is_some())
    }

    /// Whether it begins in the block that `moved` has moved, and was read after that call.
    fn can_follow(&self, moved: &Self) -> bool {
        moved.echo < Some(self.number) && moved.change.occupies().is_some_and(|target| target.contains(&self.block.start))
    }

    /// Whether it is the part that a move has cut off.
    fn is_tail(&self) -> bool {
        self.change.vacates().is_some_and(|range| range.start > self.block.start)
    }
}

/// The changes of one process that have been read, and not applied.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// The registered mappings. They grow at their ends without an event, so they can be larger.
    mapped: Missing,
    pending: VecDeque<Event>,
    /// mremap(2) reports its old range once more, as unmapped. These echoes are due, each with the number of its move.
    echoes: Vec<(Range<u64>, u64)>,
    read: u64,
}

impl Changes {
    /// Whether the account of missing pages is current.
    pub fn are_applied(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds a registered mapping.
    pub fn add_mapping(&mut self, range: Range<u64>) {
        self.mapped.insert(Piece { start: range.start, length_bytes: range.end - range.start, source: range.start });
    }

    /// Takes the next event, and applies it unless it may have overtaken another one.
    pub fn note(&mut self, change: Change, missing: &mut Missing) {
        self.read += 1;
        let (number, mut block) = (self.read, change.vacates().cloned().unwrap_or_default());
        match &change {
            Change::Moved { from, .. } => {
                // MREMAP_DONTUNMAP has no echo.
                self.echoes.drain(..self.echoes.len().saturating_sub(MAX_PENDING));
                self.echoes.push((from.clone(), number));
            }
            Change::Unmapped(range) => {
                if let Some(index) = self.echoes.iter().position(|(echo, _)| echo == range) {
                    let (_, moved) = self.echoes.remove(index);
                    if let Some(moved) = self.pending_mut(moved) {
                        moved.echo = Some(number);
                    }
                    return;
                }
                let shrunk = self.echoes.iter().find(|(echo, _)| echo.end == range.start).map(|(_, moved)| *moved);
                if let Some(moved) = shrunk.and_then(|moved| self.pending_mut(moved)) {
                    moved.block.end = range.end;
                    block = moved.block.clone();
                }
            }
            Change::Emptied(_) => {}
        }
        let order_matters = change.occupies().is_some() || missing.first_within(block.start, block.end).is_some();
        self.pending.push_back(Event { change, number, block, echo: None });
        if self.pending.len() == 1 && !order_matters || self.pending.len() > MAX_PENDING {
            self.apply(missing, &|_| Some(false));
        }
    }

    fn pending_mut(&mut self, number: u64) -> Option<&mut Event> {
        self.pending.iter_mut().rfind(|event| event.number == number)
    }

    /// Applies the changes, unless an event is unread.
    pub fn settle(&mut self, missing: &mut Missing, layout: Layout<'_>) {
        let mut ranges = self.pending.iter().filter_map(|event| event.change.vacates()).chain(self.echoes.iter().map(|(echo, _)| echo));
        if ranges.next().cloned().and_then(layout).is_some() {
            self.echoes.clear();
            // An mremap(2) that begins during a probe shows only in the next one.
            self.apply(missing, &|range| Some(layout(range.clone())? || layout(range)?));
        }
    }

    fn apply(&mut self, missing: &mut Missing, layout: Layout<'_>) {
        // Changes that have been overtaken lie above those that overtook them.
        let mut stack: Vec<Event> = Vec::new();
        while let Some(event) = stack.pop().or_else(|| self.pending.pop_front()) {
            match self.made_room_for_move(&event, layout).map(|found| found.or_else(|| self.made_room_for_growth(&event, &stack))) {
                Ok(Some(index)) => stack.extend([event].into_iter().chain(self.pending.remove(index))),
                Ok(None) => {
                    event.change.apply(missing);
                    event.freed().into_iter().for_each(|range| drop(self.mapped.take(range.start, range.end)));
                    event.change.occupies().into_iter().for_each(|range| self.add_mapping(range));
                }
                Err(Unread) => {
                    stack.into_iter().chain([event]).for_each(|event| self.pending.push_front(event));
                    return;
                }
            }
        }
    }

    /// The pending changes that vacate a part of `range`, each with its index and that part.
    fn vacating(&self, range: &Range<u64>) -> impl Iterator<Item = (usize, &Event, Range<u64>)> {
        self.pending.iter().enumerate().filter_map(|(index, event)| Some((index, event, overlap(event.freed()?, range)?)))
    }

    /// Whether the pending change at `index` begins in a block that an earlier pending change has moved.
    fn follows_move(&self, index: usize) -> bool {
        let event = &self.pending[index];
        if event.is_tail() {
            return self.pending.range(..index).rposition(|head| head.block == event.block).is_some_and(|head| self.follows_move(head));
        }
        let start = event.block.start;
        let has_older = self.mapped.at(start).is_some() && self.vacating(&(start..start + 1)).count() == 1;
        !has_older && self.pending.range(..index).any(|moved| event.can_follow(moved))
    }

    /// The pending change that has vacated the target of a move before it.
    fn made_room_for_move(&self, moved: &Event, layout: Layout<'_>) -> Result<Option<usize>, Unread> {
        let Some(target) = moved.change.occupies() else { return Ok(None) };
        let is_mapped = |range: &Range<u64>| self.mapped.first_within(range.start, range.end).is_some();
        // A block that begins below the target cannot be mistaken for the moved one, so it goes first.
        for (index, other, shared) in self.vacating(&target) {
            if other.block.start < target.start
                && is_mapped(&shared)
                && !self.follows_move(index)
                && self.has_extra_mapping(shared.start, layout)?
            {
                return Ok(Some(index));
            }
        }
        // What later calls have left of the moved block, and the old range of the last such call.
        let (mut rest, mut last) = (target.clone(), None);
        for (index, other, shared) in self.vacating(&target) {
            let (start, is_concurrent) = (other.block.start, Some(other.number) < moved.echo);
            let is_later = if other.is_tail() {
                last == Some(&other.block)
            } else {
                let fits = rest.contains(&start) && self.mapped.at(start).is_none();
                !is_concurrent && fits && !(start == target.start && self.block_outlasts(index, layout)?)
            };
            if is_later {
                (rest.end, last) = (rest.end.min(start), Some(&other.block));
                continue;
            }
            let is_older = is_concurrent || is_mapped(&shared) || rest.contains(&shared.start) && !self.follows_move(index);
            if is_older && self.has_extra_mapping(shared.start, layout)? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Whether a block still begins where the pending change at `index` does, although no later move has put one there.
    fn block_outlasts(&self, index: usize, layout: Layout<'_>) -> Result<bool, Unread> {
        let start = self.pending[index].block.start;
        for later in self.pending.range(index + 1..) {
            match &later.change {
                Change::Moved { to, .. } if *to == start => return Ok(false),
                Change::Moved { from, .. } if from.start == start => return Ok(true),
                _ => {}
            }
        }
        Ok(layout(start..start + 1).ok_or(Unread)? && !layout(start.saturating_sub(1)..start + 1).ok_or(Unread)?)
    }

    /// Whether more mappings have left `address`, or are still there, than the move at hand and the pending ones have brought.
    fn has_extra_mapping(&self, address: u64, layout: Layout<'_>) -> Result<bool, Unread> {
        let left = self.vacating(&(address..address + 1)).count();
        let arrived = self.pending.iter().filter_map(|event| event.change.occupies()).filter(|range| range.contains(&address)).count();
        Ok(left + usize::from(layout(address..address + 1).ok_or(Unread)?) > 1 + arrived)
    }

    /// The pending move of a block over whose place the block of `event` has grown.
    fn made_room_for_growth(&self, event: &Event, waiting: &[Event]) -> Option<usize> {
        let range = event.freed()?;
        let is_older = |index: usize, other: &Event| {
            let start = other.block.start;
            start > event.block.start
                && start >= range.start
                && self.mapped.at(start).is_some()
                && other.change.occupies().is_some()
                && !self.pending.range(..index).chain(waiting).any(|moved| other.can_follow(moved))
        };
        self.vacating(range).find(|(index, other, _)| is_older(*index, other)).map(|(index, ..)| index)
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|shared| !shared.is_empty())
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
        let mut changes = Changes::default();
        missing.iter().for_each(|piece| changes.add_mapping(piece.start..piece.end()));
        for event in events {
            changes.note(event.clone(), &mut missing);
            changes.settle(&mut missing, &|_| None);
        }
        changes.settle(&mut missing, &|part| Some(served.iter().any(|range| range.start <= part.start && part.end <= range.end)));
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
    fn the_tail_that_a_move_cuts_off_spares_what_has_moved_there() {
        // The first mapping has grown to 30.
        let events = [moved(10..20, 70), moved(50..55, 22), Unmapped(50..55), Unmapped(20..30), Unmapped(10..20)];
        assert_eq!(after(&events, &[22..30, 70..80]), [(22, 50), (70, 10)]);
    }

    #[test]
    fn a_mapping_that_grows_over_the_place_of_another_does_not_take_its_pages() {
        assert_eq!(after(&[Unmapped(10..53), moved(50..55, 70), Unmapped(50..55)], &[70..75, 0..0]), [(70, 50)]);
    }

    #[test]
    fn a_second_move_follows_the_first_although_its_old_range_is_mapped_afterwards() {
        let first = [moved(10..20, 55), Unmapped(10..20)];
        let dont_unmap = [&first[..], &[moved(55..65, 90)]].concat();
        assert_eq!(after(&dont_unmap, &[50..55, 55..65, 90..100]), [(50, 50), (90, 10)]);
        // The mapping below then grows into the gap.
        let head = [&first[..], &[moved(55..58, 90), Unmapped(55..58)]].concat();
        assert_eq!(after(&head, &[50..58, 58..65, 90..93]), [(50, 50), (58, 13), (90, 10)]);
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
