//! Home's kernel chooses the ID of each new process and thread of a guest.

use serde::{Deserialize, Serialize};

/// A thread that waits in fork(2), vfork(2) or clone(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// Its ID.
    pub tid: i32,
    /// Its process.
    pub pid: i32,
    /// It is about to create a thread, not a process.
    pub is_thread: bool,
}

/// What the stub of that process has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForkResult {
    /// It has made the same call. Its child or thread stays until the guest reports the exit of this ID.
    Created {
        /// The new PID or thread ID.
        id: i32,
        /// The start time in `/proc/PID/stat`.
        start_ticks: u64,
    },
    /// The call has failed with this errno.
    Failed(i32),
    /// It could not make a call just then.
    Again,
}
