//! States of processes or guests, each with the shim that has reported it.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::Shim;

/// Both maps have the same keys.
pub(super) struct Table<K, T> {
    states: BTreeMap<K, T>,
    shims: BTreeMap<K, Rc<Shim>>,
}

impl<K, T> Default for Table<K, T> {
    fn default() -> Self {
        Self { states: BTreeMap::new(), shims: BTreeMap::new() }
    }
}

impl<K: Ord + Copy, T> Table<K, T> {
    pub(super) fn states(&self) -> &BTreeMap<K, T> {
        &self.states
    }

    pub(super) fn shim(&self, key: &K) -> Option<&Rc<Shim>> {
        self.shims.get(key)
    }

    /// The state, if another shim than this one has reported it.
    pub(super) fn of_other(&self, key: &K, shim: &Rc<Shim>) -> Option<&T> {
        self.shim(key).filter(|known| !Rc::ptr_eq(known, shim)).and(self.states.get(key))
    }

    /// Returns the previous state.
    pub(super) fn insert(&mut self, key: K, state: T, shim: &Rc<Shim>) -> Option<T> {
        self.shims.insert(key, shim.clone());
        self.states.insert(key, state)
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<T> {
        self.shims.remove(key);
        self.states.remove(key)
    }

    /// Removes and returns the entries of a shim.
    pub(super) fn remove_all(&mut self, shim: &Rc<Shim>) -> BTreeMap<K, T> {
        let keys = self.shims.extract_if(.., |_, known| Rc::ptr_eq(known, shim));
        keys.filter_map(|(key, _)| Some((key, self.states.remove(&key)?))).collect()
    }
}
