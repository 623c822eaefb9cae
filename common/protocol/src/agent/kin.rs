//! The guest's processes as home is told of them.

use serde::{Deserialize, Serialize};

/// Longest command line that is told, bytes.
pub const COMMAND_LINE_BYTES: usize = 4096;

/// Numbers that home keeps free for the processes which a guest starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    /// The first.
    pub first: i32,
    /// How many.
    pub count: i32,
}

impl Numbers {
    /// Whether this is one of them.
    pub fn contains(&self, pid: i32) -> bool {
        pid >= self.first && i64::from(pid) < i64::from(self.first) + i64::from(self.count)
    }
}

/// A process of the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kin {
    /// Its number.
    pub pid: i32,
    /// Its parent; 1 if that has ended.
    pub ppid: i32,
    /// Process group.
    pub pgid: i32,
    /// Session.
    pub sid: i32,
    /// Short name, at most 15 bytes.
    pub comm: Vec<u8>,
    /// Arguments, each with a NUL behind it; at most [`COMMAND_LINE_BYTES`]. Empty: unknown, or as before.
    pub command_line: Vec<u8>,
}
