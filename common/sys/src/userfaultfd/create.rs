//! Creates a userfaultfd, and enables the features that its user needs.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

use super::request;
use crate::{Stopped, VisitError, sys};

/// `USERFAULTFD_IOC_NEW`, the request of [`open_device`].
pub const NEW: u64 = 0xaa00;

/// Flags of userfaultfd(2) that need `CAP_SYS_PTRACE`.
const FOR_ALL_FAULTS: libc::c_int = libc::O_CLOEXEC | libc::O_NONBLOCK;
/// With `UFFD_USER_MODE_ONLY`, any user may pass them.
const FOR_USER_FAULTS: libc::c_int = FOR_ALL_FAULTS | 1;

/// A userfaultfd of this process that gets no faults of system calls. Its features are still to be enabled.
pub fn create_for_user_faults() -> io::Result<OwnedFd> {
    create(FOR_USER_FAULTS)
}

/// A userfaultfd of this process that also gets the faults of system calls, enabled without features. Needs `CAP_SYS_PTRACE`.
pub fn create_for_all_faults() -> io::Result<OwnedFd> {
    let uffd = create(FOR_ALL_FAULTS)?;
    enable(uffd.as_fd(), 0)?;
    Ok(uffd)
}

fn create(flags: libc::c_int) -> io::Result<OwnedFd> {
    // SAFETY: no memory is involved.
    let number = Errno::result(unsafe { libc::syscall(libc::SYS_userfaultfd, flags) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number as libc::c_int) })
}

/// As [`create_for_user_faults`], for the stopped process `pid`, which keeps no descriptor of it.
///
/// # Errors
/// As [`Stopped::call`]. The inner error is the kernel's.
pub fn create_in(stopped: &mut Stopped, pid: i32) -> Result<io::Result<OwnedFd>, VisitError> {
    let number = match stopped.call(libc::SYS_userfaultfd, &[FOR_USER_FAULTS as u64])? {
        Ok(number) => number,
        Err(error) => return Ok(Err(error)),
    };
    let taken = sys::fd_of(pid, number as i32);
    Ok(stopped.call(libc::SYS_close, &[number])?.and(taken))
}

/// Whether a descriptor of this process is a userfaultfd.
#[must_use]
pub fn is_userfaultfd(fd: BorrowedFd<'_>) -> bool {
    std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).is_ok_and(|target| target.as_os_str() == "anon_inode:[userfaultfd]")
}

/// Sets a new userfaultfd up to name the thread of each fault, and to follow fork(2) and mremap(2). Needs `CAP_SYS_PTRACE`.
pub fn follow_threads(uffd: BorrowedFd<'_>) -> io::Result<()> {
    // `UFFD_FEATURE_` `EVENT_FORK`, `EVENT_REMAP`, `MISSING_SHMEM`, `THREAD_ID` and `MINOR_SHMEM`.
    const FEATURES: u64 = 1 << 1 | 1 << 2 | 1 << 5 | 1 << 8 | 1 << 10;
    enable(uffd, FEATURES)
}

/// Sets a new userfaultfd up for taking pages out of a process: all events, `UFFDIO_POISON` and `UFFDIO_MOVE`.
pub fn follow_all(uffd: BorrowedFd<'_>) -> io::Result<()> {
    // `UFFD_FEATURE_` `EVENT_FORK`, `EVENT_REMAP`, `EVENT_REMOVE`, `EVENT_UNMAP`, `THREAD_ID`, `POISON` and `MOVE`.
    enable(uffd, 1 << 1 | 1 << 2 | 1 << 3 | 1 << 6 | 1 << 8 | 1 << 14 | 1 << 16)
}

/// Sets a new userfaultfd up for write protection without events, for which no thread waits. `EINVAL`: the kernel was built without it.
pub fn track_writes(uffd: BorrowedFd<'_>) -> io::Result<()> {
    // `UFFD_FEATURE_` `PAGEFAULT_FLAG_WP`, `WP_HUGETLBFS_SHMEM`, `WP_UNPOPULATED` and `WP_ASYNC`.
    enable(uffd, 1 | 1 << 12 | 1 << 13 | 1 << 15)
}

/// Opens the device by which a process without privileges can get a userfaultfd that also handles the kernel's accesses.
pub fn open_device() -> io::Result<std::fs::File> {
    std::fs::File::options().read(true).write(true).open("/dev/userfaultfd")
}

/// Checks that [`open_device`] and [`follow_all`] work here. The error names what is missing.
pub fn check_paging() -> io::Result<()> {
    let missing = |what: &'static str| move |error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"));
    let device = open_device().map_err(missing("cannot open /dev/userfaultfd"))?;
    // SAFETY: the request takes flags, and returns a new descriptor that nobody else knows.
    let uffd = unsafe { OwnedFd::from_raw_fd(Errno::result(libc::ioctl(device.as_raw_fd(), NEW as _, libc::O_CLOEXEC))?) };
    follow_all(uffd.as_fd()).map_err(missing("cannot enable the events and UFFDIO_MOVE of a userfaultfd"))
}

fn enable(uffd: BorrowedFd<'_>, features: u64) -> io::Result<()> {
    let mut order = [0xaa, features, 0];
    // SAFETY: the array is the kernel's uffdio_api; no memory of ours besides it is used.
    unsafe { request::api(uffd.as_raw_fd(), &raw mut order) }?;
    Ok(())
}
