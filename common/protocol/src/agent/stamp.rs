//! What lets an agent deliver input without asking home for changes of files.

use serde::{Deserialize, Serialize};

/// A position in home's log of changes. No file that a guest caches has changed between two equal stamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    log: u64,
    position: u64,
}

impl Stamp {
    /// Each holder of a group has a `log` with a number of its own.
    pub const fn new(log: u64, position: u64) -> Self {
        Self { log, position }
    }
}
