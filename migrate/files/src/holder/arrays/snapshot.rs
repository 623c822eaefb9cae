//! Extends a snapshot of arrays that others may be writing to. Without I/O.
//!
//! A guest that finds a flag set in one block must find the data that was stored before it in all others. So after new blocks have been copied, all
//! blocks are compared with home again. If none has changed, home had all these contents at once, between the copy and the comparison.
//!
//! A comparison takes time in proportion to the snapshot, and so does the read-ahead. That keeps the total linear.

use std::collections::BTreeMap;

/// The number of an array, and of a block in it.
pub(super) type Block = (u16, u32);
/// Blocks with the digests of their contents.
pub(super) type Blocks = BTreeMap<Block, u128>;

/// 1 GiB. A full snapshot expires if the guest reads on in order.
const MAX_BLOCKS: usize = 16 << 10;
const MIN_READ_AHEAD: usize = 4;
const MAX_ATTEMPTS: usize = 16;

/// The arrays at home, and the guest's copies. Errors are those of errno(3).
pub(super) trait Copies {
    /// The snapshot, and the number of its expiries. It can expire at any time.
    fn snapshot(&self) -> (Blocks, u64);
    fn expire(&mut self);
    /// Copies blocks of one array, which the guest cannot read yet.
    fn stage(&mut self, blocks: &[Block]) -> Result<Blocks, i32>;
    /// Whether home has these contents.
    fn is_current(&mut self, blocks: &Blocks) -> Result<bool, i32>;
    /// Adds staged blocks to the snapshot. Returns false if that has expired since `epoch`.
    fn publish(&mut self, staged: Blocks, epoch: u64) -> bool;
    fn discard(&mut self, staged: &[Block]);
}

/// Adds `wanted` to the snapshot; its array has `length` blocks. `EBUSY`: it keeps changing. `ENOMEM`: the guest reads more at random
/// than a snapshot holds.
pub(super) fn extend(copies: &mut impl Copies, wanted: Block, length: u32) -> Result<(), i32> {
    let (snapshot, _) = copies.snapshot();
    if snapshot.len() >= MAX_BLOCKS {
        if neighbours(&snapshot, wanted) == (false, false) {
            return Err(libc::ENOMEM);
        }
        copies.expire();
    }
    for attempt in 0..MAX_ATTEMPTS {
        let blocks = if attempt == 0 { read_ahead(&copies.snapshot().0, wanted, length) } else { vec![wanted] };
        let result = add(copies, &blocks);
        if result == Ok(true) {
            return Ok(());
        }
        copies.discard(&blocks);
        copies.expire();
        result?;
    }
    Err(libc::EBUSY)
}

fn add(copies: &mut impl Copies, blocks: &[Block]) -> Result<bool, i32> {
    let staged = copies.stage(blocks)?;
    let (mut all, epoch) = copies.snapshot();
    all.extend(&staged);
    Ok(copies.is_current(&all)? && copies.publish(staged, epoch))
}

/// Whether the snapshot has the previous block, and the next one.
fn neighbours(snapshot: &Blocks, (object, block): Block) -> (bool, bool) {
    [block.wrapping_sub(1), block + 1].map(|block| snapshot.contains_key(&(object, block))).into()
}

/// The blocks to copy for a read of one that the snapshot lacks, in ascending order.
fn read_ahead(snapshot: &Blocks, (object, wanted): Block, length: u32) -> Vec<Block> {
    let has = |block: u32| snapshot.contains_key(&(object, block));
    let (is_forward, is_backward) = neighbours(snapshot, (object, wanted));
    let count = if is_forward || is_backward { snapshot.len() * 2 } else { snapshot.len() / 4 };
    let count = count.max(MIN_READ_AHEAD).min(MAX_BLOCKS - snapshot.len());
    let order: Vec<u32> = if is_backward && !is_forward { (0..=wanted).rev().collect() } else { (wanted..length).collect() };
    let mut blocks: Vec<Block> = order.into_iter().filter(|block| !has(*block)).take(count).map(|block| (object, block)).collect();
    blocks.sort_unstable();
    blocks
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LENGTH: u32 = 10;

    /// What home does before the guest's next step.
    #[derive(Debug, Clone, Copy)]
    enum Event {
        Nothing,
        Store(u32),
        /// It tells the guest of its stores.
        Message,
    }

    #[derive(Default)]
    struct Model {
        events: Vec<Event>,
        /// The stores so far, by their blocks. The contents of a block are the number of stores to it.
        stores: Vec<u32>,
        /// How many of them the guest knows of.
        known: usize,
        snapshot: Blocks,
        epoch: u64,
        home_reads: usize,
    }

    impl Model {
        fn step(&mut self) {
            match self.events.pop() {
                Some(Event::Store(block)) => self.stores.push(block),
                Some(Event::Message) => {
                    self.known = self.stores.len();
                    self.expire();
                }
                Some(Event::Nothing) | None => {}
            }
        }

        fn contents(&self, (_, block): Block, time: usize) -> u128 {
            self.stores[..time].iter().filter(|stored| **stored == block).count() as u128
        }

        fn read_at_home(&mut self, block: Block) -> u128 {
            self.step();
            self.home_reads += 1;
            self.contents(block, self.stores.len())
        }

        fn touch(&mut self, block: u32, length: u32) {
            if !self.snapshot.contains_key(&(0, block)) && extend(self, (0, block), length).is_ok() {
                assert!(self.snapshot.contains_key(&(0, block)) && self.snapshot.len() <= MAX_BLOCKS);
            }
        }
    }

    impl Copies for Model {
        fn snapshot(&self) -> (Blocks, u64) {
            (self.snapshot.clone(), self.epoch)
        }

        fn expire(&mut self) {
            self.snapshot.clear();
            self.epoch += 1;
        }

        fn stage(&mut self, blocks: &[Block]) -> Result<Blocks, i32> {
            assert!(blocks.iter().all(|block| !self.snapshot.contains_key(block)), "the guest could read these");
            Ok(blocks.iter().map(|block| (*block, self.read_at_home(*block))).collect())
        }

        fn is_current(&mut self, blocks: &Blocks) -> Result<bool, i32> {
            Ok(blocks.iter().all(|(block, contents)| self.read_at_home(*block) == *contents))
        }

        fn publish(&mut self, staged: Blocks, epoch: u64) -> bool {
            self.step();
            (epoch == self.epoch).then(|| self.snapshot.extend(staged)).is_some()
        }

        fn discard(&mut self, _: &[Block]) {}
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![12 => Just(Event::Nothing), 3 => (0..LENGTH).prop_map(Event::Store), 1 => Just(Event::Message)]
    }

    proptest! {
        #[test]
        fn the_guest_sees_states_of_home_in_their_order_and_none_before_a_message(
            events in prop::collection::vec(event(), 0..300),
            reads in prop::collection::vec(0..LENGTH, 1..40),
        ) {
            let mut model = Model { events, ..Model::default() };
            for block in reads {
                model.touch(block, LENGTH);
                let is_seen = |time: &usize| model.snapshot.iter().all(|(block, contents)| model.contents(*block, *time) == *contents);
                let time = (model.known..=model.stores.len()).find(is_seen);
                prop_assert!(time.is_some(), "{:?} after {} of {:?}", model.snapshot, model.known, model.stores);
                model.known = time.unwrap();
                model.step();
            }
        }
    }

    #[test]
    fn home_reads_each_block_only_a_few_times_in_a_sweep() {
        let length = MAX_BLOCKS as u32 + 1000;
        for order in [(0..length).collect::<Vec<_>>(), (0..length).rev().collect()] {
            let mut model = Model::default();
            order.into_iter().for_each(|block| model.touch(block, length));
            assert!(model.home_reads < 4 * length as usize, "{}", model.home_reads);
        }
    }

    #[test]
    fn a_block_that_keeps_changing_is_not_copied() {
        let mut model = Model { events: vec![Event::Store(1); 100], ..Model::default() };
        assert_eq!([0, 1].map(|block| extend(&mut model, (0, block), LENGTH)), [Ok(()), Err(libc::EBUSY)]);
    }
}
