//! Chooses the memory to evict, in *windows* of 2 MiB. Without I/O.
//!
//! Distributions' kernels do not tell which pages are in use. So windows leave in the order in which they got pages, and one that is needed
//! again at once is spared for some turns.

use std::collections::{HashMap, VecDeque};

use mosix_pages::range::{HUGE_BYTES, Range};

use super::SpaceId;

/// The newest windows are never evicted, so that each fault lets its thread make progress.
const MIN_WINDOWS: usize = 8;
/// A window is hot if it returns before one part in this many of the queue has left.
const HOT_PARTS: usize = 8;
const SPARED_TURNS: u8 = 4;

/// An address space, and the start of a window in it.
pub(super) type Window = (SpaceId, u64);

#[derive(Debug, Default)]
pub(super) struct Queue {
    order: VecDeque<Window>,
    /// The windows of `order`, with the turns for which they are spared.
    turns: HashMap<Window, u8>,
    /// The last evicted windows.
    evicted: VecDeque<Window>,
}

fn windows(space: SpaceId, range: Range) -> impl Iterator<Item = Window> {
    (range.start / HUGE_BYTES..range.end.div_ceil(HUGE_BYTES)).map(move |index| (space, index * HUGE_BYTES))
}

impl Queue {
    /// Adds memory that has just got pages.
    pub(super) fn add_new(&mut self, space: SpaceId, range: Range) {
        for window in windows(space, range) {
            self.turns.entry(window).or_insert_with(|| {
                self.order.push_back(window);
                if self.evicted.contains(&window) { SPARED_TURNS } else { 0 }
            });
        }
    }

    /// Adds memory that could not be evicted in its turn.
    pub(super) fn add_old(&mut self, space: SpaceId, range: Range) {
        for window in windows(space, range) {
            self.turns.entry(window).or_insert_with(|| {
                self.order.push_front(window);
                0
            });
        }
    }

    pub(super) fn retain(&mut self, exists: impl Fn(SpaceId) -> bool) {
        self.order.retain(|(space, _)| exists(*space));
        self.turns.retain(|(space, _), _| exists(*space));
    }

    /// Takes the window to evict next.
    pub(super) fn pop(&mut self) -> Option<Window> {
        // Spared windows must not push the newest ones out.
        for left in (0..self.order.len().saturating_sub(MIN_WINDOWS)).rev() {
            let window = self.order.pop_front()?;
            if let Some(turns @ 1..) = self.turns.remove(&window).filter(|_| left > 0) {
                self.turns.insert(window, turns - 1);
                self.order.push_back(window);
                continue;
            }
            self.evicted.push_front(window);
            self.evicted.truncate(self.order.len() / HOT_PARTS);
            return Some(window);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, count: u64) -> Range {
        Range::new(first * HUGE_BYTES, (first + count) * HUGE_BYTES)
    }

    #[test]
    fn the_oldest_windows_leave_and_the_newest_stay() {
        let mut queue = Queue::default();
        queue.add_new(1, range(0, 10));
        queue.add_old(1, range(9, 2));
        let evicted: Vec<u64> = std::iter::from_fn(|| queue.pop()).map(|(_, start)| start / HUGE_BYTES).collect();
        assert_eq!(evicted, [10, 0, 1]);
    }

    #[test]
    fn a_sweep_seldom_evicts_a_window_that_is_always_in_use() {
        let (mut queue, mut evictions) = (Queue::default(), 0);
        queue.add_new(1, range(0, 50));
        for next in 50..1050 {
            evictions += u32::from(queue.pop() == Some((1, 0)));
            queue.add_new(1, range(0, 1));
            queue.add_new(1, range(next, 1));
        }
        assert!((1..=5).contains(&evictions), "{evictions} times in 20 turns");
    }
}
