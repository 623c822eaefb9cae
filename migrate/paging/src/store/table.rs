//! Which slots of the store hold which contents. Without I/O.
//!
//! Pages are found by their hash. So a page that returns unchanged is not written again, and neither is one that a `fork` has shared. Nothing
//! counts references: [`Table::sweep`] frees the slots that no process needs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU128;
use std::ops::{Range, RangeFrom};
use std::sync::LazyLock;

use xxhash_rust::xxh3::xxh3_128_with_secret;

use crate::wire::SLAB_PAGES;

/// The place of a page: the number of its slab times [`SLAB_PAGES`], plus its index there. Numbers of slabs are never used again.
pub(crate) type Slot = u64;
pub(super) type Hash = NonZeroU128;

/// Slots that no slab has.
pub(crate) const LOST_SLOTS: RangeFrom<Slot> = 1 << 50..;

/// With the default secret, a program's input could be crafted to contain colliding pages.
pub(super) fn hash(page: &[u8]) -> Hash {
    static SECRET: LazyLock<[u8; 192]> = LazyLock::new(|| std::array::from_fn(|index| RandomState::new().hash_one(index) as u8));
    Hash::new(xxh3_128_with_secret(page, &*SECRET)).unwrap_or(Hash::MIN)
}

pub(super) fn slab_of(slot: Slot) -> u64 {
    slot / SLAB_PAGES
}

pub(super) fn index_of(slot: Slot) -> u16 {
    (slot % SLAB_PAGES) as u16
}

fn slots_of(slab: u64) -> Range<Slot> {
    slab * SLAB_PAGES..(slab + 1) * SLAB_PAGES
}

#[derive(Debug, Default)]
pub(super) struct Table {
    slabs: BTreeMap<u64, Box<[Option<Hash>]>>,
    slots: HashMap<Hash, Slot>,
    free: BTreeSet<Slot>,
    /// The slab that is being copied. Its slots are neither taken nor freed.
    frozen: Option<u64>,
}

impl Table {
    pub(super) fn add_slab(&mut self, slab: u64) {
        self.slabs.insert(slab, vec![None; SLAB_PAGES as usize].into());
        self.free.extend(slots_of(slab));
    }

    pub(super) fn remove_slab(&mut self, slab: u64) {
        for hash in self.slabs.remove(&slab).iter().flatten().flatten() {
            self.slots.remove(hash);
        }
        self.free.extract_if(slots_of(slab), |_| true).for_each(drop);
    }

    pub(super) fn free_slots(&self) -> usize {
        self.free.len()
    }

    pub(super) fn used_slots(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn hash_at(&self, slot: Slot) -> Option<Hash> {
        self.slabs.get(&slab_of(slot))?[usize::from(index_of(slot))]
    }

    /// The slot for these contents, and whether they must be written to it. `None`: no slot is free.
    pub(super) fn insert(&mut self, hash: Hash) -> Option<(Slot, bool)> {
        if let Some(slot) = self.slots.get(&hash) {
            return Some((*slot, false));
        }
        let slot = self.free.pop_first()?;
        self.slabs.get_mut(&slab_of(slot))?[usize::from(index_of(slot))] = Some(hash);
        self.slots.insert(hash, slot);
        Some((slot, true))
    }

    /// Keeps a slab unchanged until [`Self::thaw`]. Returns its used slots.
    pub(super) fn freeze(&mut self, slab: u64) -> Vec<Slot> {
        self.thaw();
        self.frozen = Some(slab);
        self.free.extract_if(slots_of(slab), |_| true).for_each(drop);
        slots_of(slab).filter(|slot| self.hash_at(*slot).is_some()).collect()
    }

    pub(super) fn has_frozen_slab(&self) -> bool {
        self.frozen.is_some()
    }

    pub(super) fn thaw(&mut self) {
        if let Some((slab, hashes)) = self.frozen.take().and_then(|slab| self.slabs.get_key_value(&slab)) {
            self.free.extend(slots_of(*slab).zip(hashes).filter(|(_, hash)| hash.is_none()).map(|(slot, _)| slot));
        }
    }

    /// Frees all slots but `needed`. Returns the slabs that are empty.
    pub(super) fn sweep(&mut self, needed: impl Iterator<Item = Slot>) -> Vec<u64> {
        let mut marks: BTreeMap<u64, Vec<bool>> = BTreeMap::new();
        for slot in needed {
            marks.entry(slab_of(slot)).or_insert_with(|| vec![false; SLAB_PAGES as usize])[usize::from(index_of(slot))] = true;
        }
        let mut empty = Vec::new();
        for (slab, hashes) in self.slabs.iter_mut().filter(|(slab, _)| Some(**slab) != self.frozen) {
            let marks = marks.get(slab);
            for (index, slot) in slots_of(*slab).enumerate() {
                if let Some(hash) = hashes[index].take_if(|_| !marks.is_some_and(|marks| marks[index])) {
                    self.slots.remove(&hash);
                    self.free.insert(slot);
                }
            }
            empty.extend(marks.is_none().then_some(*slab));
        }
        empty
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn contents_of_a_lost_slab_are_written_again() {
        let mut table = Table::default();
        assert_eq!(table.insert(Hash::MIN), None);
        (0..2).for_each(|slab| table.add_slab(slab));
        assert_eq!([(); 2].map(|()| table.insert(Hash::MIN)), [Some((0, true)), Some((0, false))]);
        table.remove_slab(0);
        assert_eq!((table.hash_at(0), table.insert(Hash::MIN)), (None, Some((SLAB_PAGES, true))));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_needed_slot_keeps_its_contents_and_a_frozen_slab_is_not_written(steps in prop::collection::vec((0..8, 0_u8..12), 0..100)) {
            let (mut table, mut written, mut needed) = (Table::default(), HashMap::new(), BTreeMap::new());
            (0..2).for_each(|slab| table.add_slab(slab));
            for (step, contents) in steps {
                match step {
                    0 => drop(needed.remove(&contents)),
                    1 => {
                        let empty = table.sweep(needed.values().copied());
                        prop_assert!(needed.values().all(|slot| !empty.contains(&slab_of(*slot))));
                    }
                    2 => drop(table.freeze(u64::from(contents % 2))),
                    3 => table.thaw(),
                    _ => {
                        let (slot, is_new) = table.insert(hash(&[contents])).unwrap();
                        prop_assert!(!is_new || table.frozen != Some(slab_of(slot)));
                        written.extend(is_new.then_some((slot, contents)));
                        needed.insert(contents, slot);
                    }
                }
                prop_assert!(needed.iter().all(|(contents, slot)| written[slot] == *contents));
            }
            table.thaw();
            prop_assert_eq!((table.sweep(std::iter::empty()), table.free_slots()), (vec![0, 1], 2 * SLAB_PAGES as usize));
        }
    }
}
