//! The few system calls without a safe form. The daemon's only unsafe code.

use std::os::fd::{FromRawFd, OwnedFd};

/// Whether something keeps the kernel's clock right, e.g. NTP.
pub(crate) fn clock_is_synchronised() -> bool {
    // SAFETY: zeros are a valid timex, which asks for no change; adjtimex fills it.
    unsafe {
        let mut state: libc::timex = std::mem::zeroed();
        libc::adjtimex(&raw mut state) != libc::TIME_ERROR
    }
}

/// A descriptor that this program was given by the one before, which told its number. What this program starts does not have it.
///
/// # Errors
/// There is none.
pub(crate) fn inherited(number: i32) -> std::io::Result<OwnedFd> {
    // SAFETY: only the number is used, and the kernel says whether it is one.
    if number <= 2 || unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) } < 0 {
        return Err(std::io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: the caller was told by its command line that this descriptor is its own, and asks once.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}
