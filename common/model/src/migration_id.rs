//! The name of one move.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies an attempt to move a group. Every message and event carries one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MigrationId {
    /// ID of the group, unique in the cluster.
    pub group: u64,
    /// Number of the attempt, from 1. 0 stands for the time before the first one.
    pub epoch: u32,
}

impl fmt::Display for MigrationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.group, self.epoch)
    }
}
