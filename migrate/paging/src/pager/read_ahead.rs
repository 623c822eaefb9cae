//! Recognises sweeps through memory, upwards and downwards, by their page faults. Without I/O.

use std::collections::VecDeque;

use mosix_pages::range::{PAGE_BYTES, Range};

const MAX_BYTES: u64 = 2 << 20;
/// Each fault that continues a sweep multiplies its reach by this.
const GROWTH: u64 = 4;
const MAX_SWEEPS: usize = 16;
/// A fault continues a sweep if it is at most so far beyond its reach.
const GAP_BYTES: u64 = 2 * PAGE_BYTES;

/// The last fault of each sweep, and its reach. The most recent is first.
#[derive(Debug, Default)]
pub(super) struct ReadAhead(VecDeque<(u64, Range)>);

impl ReadAhead {
    /// The memory to supply for a fault at `page`, which is at one of its ends.
    pub(super) fn reach(&mut self, page: u64) -> Range {
        let continues = |(last, reach): &(u64, Range)| page != *last && page + GAP_BYTES >= reach.start && page < reach.end + GAP_BYTES;
        let reach = match self.0.iter().position(continues).and_then(|index| self.0.remove(index)) {
            Some((last, reach)) => {
                let bytes = (GROWTH * reach.bytes()).min(MAX_BYTES);
                if page > last {
                    Range::new(page, page + bytes)
                } else {
                    Range::new((page + PAGE_BYTES).saturating_sub(bytes), page + PAGE_BYTES)
                }
            }
            None => Range::new(page, page + PAGE_BYTES),
        };
        self.0.push_front((page, reach));
        self.0.truncate(MAX_SWEEPS);
        reach
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_sweeps_accelerate_beside_random_faults() {
        let (mut ahead, mut up, mut down) = (ReadAhead::default(), 1 << 30, 1 << 31);
        for (turn, pages) in (0..).zip([1, 4, 16, 64, 256, 512, 512]) {
            let [upwards, downwards, random] = [up, down, (1 << 32) + (turn << 16)].map(|page| ahead.reach(page));
            assert_eq!([upwards, downwards, random].map(Range::pages), [pages, pages, 1]);
            assert_eq!((upwards.start, downwards.end), (up, down + PAGE_BYTES));
            (up, down) = (upwards.end, downwards.start - PAGE_BYTES);
        }
    }
}
