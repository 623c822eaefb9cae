//! A guest's kill(2) that home makes for it.

use serde::{Deserialize, Serialize};

/// A held call whose receivers may be outside the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kill {
    /// The calling process.
    pub sender: Sender,
    /// The receivers.
    pub target: Target,
    /// Signal number; 0 only checks.
    pub signo: i32,
    /// Signal value, if sent by sigqueue(3).
    pub value: Option<u64>,
}

/// The present credentials of the caller. Its stub has those with which it left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// Its PID.
    pub pid: i32,
    /// Its session.
    pub sid: i32,
    /// Real and effective user ID.
    pub uids: [u32; 2],
    /// It has `CAP_KILL`.
    pub is_privileged: bool,
}

/// The receivers of a [`Kill`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The process with this PID.
    Process(i32),
    /// A process group.
    Group {
        /// Its ID.
        pgid: i32,
        /// Members that get the signal on the holder, when the call runs there afterwards.
        reached: Vec<i32>,
    },
}

/// Home's answer to a [`Kill`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KillResult {
    /// The call has succeeded.
    Sent,
    /// It has failed with this `errno`.
    Failed(i32),
    /// Home has not made the call: it has no running stub of the guest.
    Unserved,
}
