//! Descriptors (`O_PATH`) of the files that the guest has closed last. Without I/O.
//!
//! The guest keeps the contents of such a file, and grants the next `open` of it without waiting for home. Home must then find the file, even if its name
//! has just been replaced. So home gives up a descriptor only after the guest has acknowledged a change of the file.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use crate::trees::protocol::Inode;

/// Maximum number of retained files, and of retired ones.
pub(super) const MAX_RETAINED: usize = 2048;
/// How long a retired file stays after the acknowledgement, for a call whose path the guest's kernel has resolved before the change.
const GRACE: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Retained<T> {
    /// With their places in `order`.
    files: HashMap<Inode, (u64, T)>,
    /// Least recently closed first.
    order: BTreeMap<u64, Inode>,
    retired: VecDeque<Retired<T>>,
}

#[derive(Debug)]
struct Retired<T> {
    inode: Inode,
    file: T,
    /// The change that the guest must acknowledge.
    change: u64,
    acknowledged: Option<Instant>,
}

impl<T> Default for Retained<T> {
    fn default() -> Self {
        Self { files: HashMap::new(), order: BTreeMap::new(), retired: VecDeque::new() }
    }
}

impl<T> Retained<T> {
    /// Retains a file as the newest one. Returns the oldest one if there are too many.
    pub(super) fn add(&mut self, inode: Inode, file: T) -> Option<(Inode, T)> {
        self.take(&inode);
        let place = self.order.last_key_value().map_or(0, |(last, _)| last + 1);
        self.order.insert(place, inode);
        self.files.insert(inode, (place, file));
        let oldest = *self.order.values().next().filter(|_| self.files.len() > MAX_RETAINED)?;
        Some((oldest, self.take(&oldest)?))
    }

    pub(super) fn take(&mut self, inode: &Inode) -> Option<T> {
        let (place, file) = self.files.remove(inode)?;
        self.order.remove(&place);
        Some(file)
    }

    /// A retained or retired file.
    pub(super) fn get(&self, inode: &Inode) -> Option<&T> {
        let retired = || self.retired.iter().find(|retired| retired.inode == *inode).map(|retired| &retired.file);
        self.files.get(inode).map(|(_, file)| file).or_else(retired)
    }

    pub(super) fn inodes(&self) -> Vec<Inode> {
        self.files.keys().copied().collect()
    }

    /// Keeps a file only until the guest knows of `change`.
    pub(super) fn retire(&mut self, inode: Inode, file: T, change: u64) {
        if self.retired.len() >= MAX_RETAINED {
            self.retired.pop_front();
        }
        self.retired.push_back(Retired { inode, file, change, acknowledged: None });
    }

    /// The guest knows of all changes up to `applied`.
    pub(super) fn acknowledge(&mut self, applied: u64, now: Instant) {
        self.retired.retain_mut(|retired| retired.change > applied || now < *retired.acknowledged.get_or_insert(now) + GRACE);
    }

    pub(super) fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inode(number: usize) -> Inode {
        Inode { number: number as u64, ..Inode::default() }
    }

    #[test]
    fn the_least_recently_closed_file_goes_first() {
        let mut retained = Retained::default();
        assert!((0..MAX_RETAINED).chain([0]).all(|number| retained.add(inode(number), number).is_none()));
        assert_eq!(retained.add(inode(MAX_RETAINED), 0), Some((inode(1), 1)));
        assert_eq!((retained.get(&inode(0)), retained.get(&inode(1))), (Some(&0), None));
    }

    #[test]
    fn a_retired_file_stays_until_the_guest_knows() {
        let (mut retained, now) = (Retained::default(), Instant::now());
        retained.retire(inode(7), "file", 5);
        retained.acknowledge(4, now);
        retained.acknowledge(5, now + GRACE * 2);
        assert_eq!(retained.get(&inode(7)), Some(&"file"));
        retained.acknowledge(5, now + GRACE * 3);
        assert!(!retained.has_retired());
    }
}
