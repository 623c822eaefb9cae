//! The guest's end, which runs in the agent's supervisor.
//!
//! [`arm`] makes each access to a stand-in fault. [`Faults`] emulates these accesses, by a [`Link`] to home.

mod arrays;
mod faults;
mod link;
mod thread;

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

use mosix_sys::{Stopped, VisitError, userfaultfd};

pub use arrays::trap as trap_array;
pub use faults::{Faults, Surroundings};
pub use link::Link;
pub use thread::Registers;

/// Registers the stand-ins that the stopped process `pid` has at these addresses with a new userfaultfd.
///
/// The kernel's own accesses do not fault but fail with `EFAULT`, because a thread cannot be stopped within a system call. The guest's seccomp
/// filter holds the calls that would make them, except for `FUTEX_WAKE`: home wakes a waiter after each post, and the C libraries ignore that error.
///
/// # Errors
/// As [`Stopped::call`]. The inner error is the kernel's.
pub fn arm(stopped: &mut Stopped, pid: i32, mappings: &[Range<u64>]) -> Result<io::Result<OwnedFd>, VisitError> {
    Ok(userfaultfd::create_in(stopped, pid)?.and_then(|uffd| {
        userfaultfd::follow_threads(uffd.as_fd())?;
        mappings.iter().try_for_each(|mapping| userfaultfd::trap_shared(uffd.as_fd(), mapping.start, mapping.end - mapping.start))?;
        Ok(uffd)
    }))
}
