//! Processes at a guest's home that are no part of it, as the guest sees them.

use serde::{Deserialize, Serialize};

/// Most of them that one guest is shown at a time.
pub const MAX_HOME_PROCESSES: usize = 128;
/// Longest command line that is told, bytes.
pub const COMMAND_LINE_BYTES: usize = 4096;
/// Longest path of a program that is told, bytes.
pub const PROGRAM_BYTES: usize = 4096;

/// A process at home.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeProcess {
    /// Its number.
    pub pid: i32,
    /// Process group.
    pub pgid: i32,
    /// Real, effective and saved user ID.
    pub uids: [u32; 3],
    /// The same of its group.
    pub gids: [u32; 3],
    /// Short name, at most 15 bytes.
    pub comm: Vec<u8>,
    /// Arguments, each with a NUL behind it; at most [`COMMAND_LINE_BYTES`](crate::agent::COMMAND_LINE_BYTES).
    pub command_line: Vec<u8>,
    /// Path of its program; at most [`PROGRAM_BYTES`]. Empty: unknown.
    pub program: Vec<u8>,
}

/// What has changed among them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessNews {
    /// Numbers of those that have ended.
    pub ended: Vec<i32>,
    /// New ones.
    pub begun: Vec<HomeProcess>,
}

/// A signal that a process of a guest has sent to one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentSignal {
    /// Who has sent it; 0: unknown.
    pub sender: i32,
    /// Who is to get it.
    pub pid: i32,
    /// Signal number.
    pub signo: i32,
    /// Signal value, if sent by sigqueue(3).
    pub value: Option<u64>,
}
