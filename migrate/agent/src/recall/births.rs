//! The processes and threads that were created on this node, for [lookups in `/proc`](super::kernel_files).

use std::collections::{HashMap, VecDeque};

/// So many are remembered after their exits.
const MAX_EXITED: usize = 4096;

#[derive(Default)]
pub(super) struct Births {
    /// The start times of their stubs.
    starts: HashMap<i32, u64>,
    exited: VecDeque<i32>,
}

impl Births {
    pub(super) fn add(&mut self, id: i32, start_ticks: u64) {
        if self.starts.insert(id, start_ticks).is_some() {
            self.exited.retain(|other| *other != id);
        }
    }

    pub(super) fn note_exit(&mut self, id: i32) {
        self.exited.extend(self.starts.contains_key(&id).then_some(id));
        if self.exited.len() > MAX_EXITED {
            self.exited.pop_front().and_then(|oldest| self.starts.remove(&oldest));
        }
    }

    pub(super) fn start_of(&self, id: i32) -> Option<u64> {
        self.starts.get(&id).copied()
    }
}
