//! The size up to which a group may leave its home.
//!
//! The downtime grows with the number of processes, descriptors and threads, so a larger group costs more than its move gains.
//! These limits apply neither to a guest nor to a job that is being saved: a refusal would fail a system call of the one, and lose the other.

use super::group::descendants_up_to;
use super::{FactsError, Proc};

/// Maximum number of processes that leave home together.
pub const MAX_MEMBERS: usize = 512;
/// Maximum number of file descriptors of a process that leaves home.
pub const MAX_FDS: usize = 1024;
/// Maximum number of threads of a process that leaves home.
pub const MAX_THREADS: usize = 4096;

/// Checks that `pid` and its descendants are within the limits for leaving home. Reads no other process.
///
/// # Errors
/// [`FactsError::TooMany`], or `pid` cannot be examined.
pub fn check_size(pid: i32) -> Result<(), FactsError> {
    for pid in descendants_up_to(pid, MAX_MEMBERS)? {
        for (directory, what, limit) in [("fd", "open files", MAX_FDS), ("task", "threads", MAX_THREADS)] {
            let entries = Proc { pid }.numbers(directory);
            if entries.is_ok_and(|entries| entries.len() > limit) {
                return Err(FactsError::TooMany { pid, what, limit });
            }
        }
    }
    Ok(())
}
