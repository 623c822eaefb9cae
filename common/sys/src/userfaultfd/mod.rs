//! userfaultfd(2), for post-copy, the memory server, shared memory and write tracking. This file wraps each request on a range of memory once.
//!
//! | module | job |
//! |---|---|
//! | `create` | creates a userfaultfd in this process or in another one, and enables its features |
//! | `events` | reads and decodes events |
//! | `account` | the missing pages of one address space, followed through its events |
//! | [`missing`], [`changes`] | the pure parts of that: where the pages are, and the order of the events |
//!
//! When the last copy of a userfaultfd is closed, the kernel supplies zeros for the missing pages. So whoever supplies pages needs a second
//! process that keeps it open; `docs/design/memory.md` compares these.
//!
//! Sources: Documentation/admin-guide/mm/userfaultfd.rst and fs/userfaultfd.c of Linux.

mod account;
pub mod changes;
mod create;
mod events;
pub mod missing;

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;

pub use account::Account;
pub use create::{
    NEW, check_paging, create_for_all_faults, create_for_user_faults, create_in, follow_all, follow_threads, is_userfaultfd, open_device,
    track_writes,
};
pub use events::{Event, next_event};

/// `UFFDIO_MOVE`, which only a process in the same address space can make.
pub const MOVE: u64 = 0xc028_aa05;

const PAGE_BYTES: u64 = 4096;

/// What became of a request to put pages somewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placed {
    /// So many bytes from the start are in place, and who waited for them runs.
    Bytes(u64),
    /// The first page is there already. The kernel has woken nobody.
    There,
    /// The mappings are being changed: there are events to read first.
    Changing,
    /// No registered mapping holds the whole range. The kernel has woken nobody.
    Nowhere,
    /// The process has ended, or runs another program.
    Ended,
}

#[repr(C)]
struct CopyRequest {
    to: u64,
    from: u64,
    length_bytes: u64,
    mode: u64,
    done: i64,
}

#[repr(C)]
struct ZeroRequest {
    start: u64,
    length_bytes: u64,
    mode: u64,
    done: i64,
}

#[repr(C)]
struct WakeRequest {
    start: u64,
    length_bytes: u64,
}

/// The ioctl numbers of `linux/userfaultfd.h`.
mod request {
    nix::ioctl_readwrite!(api, 0xaa, 0x3f, [u64; 3]);
    nix::ioctl_readwrite!(register, 0xaa, 0x00, [u64; 4]);
    nix::ioctl_read!(unregister, 0xaa, 0x01, [u64; 2]);
    nix::ioctl_readwrite!(poison, 0xaa, 0x08, super::ZeroRequest);
    nix::ioctl_readwrite!(map, 0xaa, 0x07, super::ZeroRequest);
    nix::ioctl_read!(wake, 0xaa, 0x02, super::WakeRequest);
    nix::ioctl_readwrite!(copy, 0xaa, 0x03, super::CopyRequest);
    nix::ioctl_readwrite!(zero, 0xaa, 0x04, super::ZeroRequest);
}

/// Makes the first access to each page of a shared mapping of tmpfs fault, whether or not the file has the page.
pub fn trap_shared(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<()> {
    // `UFFDIO_REGISTER_MODE_` `MISSING` and `MINOR`.
    const MODES: u64 = 1 | 1 << 2;
    register(uffd, start, length_bytes, MODES)
}

/// As [`trap_shared`], and allows [`map_read_only`].
pub fn trap_shared_writes(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<()> {
    // `UFFDIO_REGISTER_MODE_` `MISSING`, `WP` and `MINOR`.
    register(uffd, start, length_bytes, 1 | 1 << 1 | 1 << 2)
}

/// Maps pages that the file has, so that only writes to them fault. `EFAULT`: the file lacks the first one.
pub fn map_read_only(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<Placed> {
    // `UFFDIO_CONTINUE_MODE_WP`.
    let mut order = ZeroRequest { start, length_bytes, mode: 1 << 1, done: 0 };
    // SAFETY: the structure is the kernel's uffdio_continue; no memory of ours besides it is used.
    let result = unsafe { request::map(uffd.as_raw_fd(), &raw mut order) };
    placed(result, order.done, length_bytes)
}

/// Makes each access to a missing page fault, in all mappings of a range.
pub fn trap_missing(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<()> {
    register(uffd, start, length_bytes, 1)
}

/// Registers the mappings of a range for [`track_writes`]. Nothing changes where they are registered already.
pub fn trap_writes(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<()> {
    // `UFFDIO_REGISTER_MODE_WP`.
    register(uffd, start, length_bytes, 1 << 1)
}

/// Undoes [`trap_missing`].
pub fn unregister(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<()> {
    let mut order = [start, length_bytes];
    // SAFETY: the array is the kernel's uffdio_range; no memory of ours besides it is used.
    unsafe { request::unregister(uffd.as_raw_fd(), &raw mut order) }?;
    Ok(())
}

fn register(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64, modes: u64) -> io::Result<()> {
    let mut order = [start, length_bytes, modes, 0];
    // SAFETY: the array is the kernel's uffdio_register; no memory of ours besides it is used.
    unsafe { request::register(uffd.as_raw_fd(), &raw mut order) }?;
    Ok(())
}

/// Whether the process has ended, or runs another program.
#[must_use]
pub fn has_ended(uffd: BorrowedFd<'_>) -> bool {
    // The kernel never chooses this address for a mapping.
    probe(uffd, 0x10_0000, PAGE_BYTES) == Err(Errno::ESRCH)
}

/// Whether a page of anonymous memory is registered. `None`: the mappings have changed, and the event has not been read.
#[must_use]
pub fn is_registered(uffd: BorrowedFd<'_>, page: u64) -> Option<bool> {
    is_one_mapping(uffd, page, PAGE_BYTES)
}

/// Whether a range lies within one registered mapping of anonymous memory. `None`: as for [`is_registered`].
#[must_use]
pub fn is_one_mapping(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> Option<bool> {
    match probe(uffd, start, length_bytes) {
        Err(Errno::EAGAIN) => None,
        result => Some(result == Err(Errno::EINVAL)),
    }
}

/// As [`is_one_mapping`], for the pages that hold a range of bytes.
fn holds_bytes(uffd: BorrowedFd<'_>, bytes: std::ops::Range<u64>) -> Option<bool> {
    let start = bytes.start - bytes.start % PAGE_BYTES;
    is_one_mapping(uffd, start, bytes.end.next_multiple_of(PAGE_BYTES) - start)
}

/// `UFFDIO_CONTINUE` does nothing to anonymous memory, and its error tells the state.
fn probe(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> nix::Result<i32> {
    let mut order = ZeroRequest { start, length_bytes, mode: 0, done: 0 };
    // SAFETY: the structure is the kernel's uffdio_continue; no memory of ours besides it is used.
    unsafe { request::map(uffd.as_raw_fd(), &raw mut order) }
}

/// Puts copies of `bytes` (whole pages) at `to`.
fn copy(uffd: BorrowedFd<'_>, to: u64, bytes: &[u8]) -> io::Result<Placed> {
    let mut order = CopyRequest { to, from: bytes.as_ptr() as u64, length_bytes: bytes.len() as u64, mode: 0, done: 0 };
    // SAFETY: the structure is the kernel's uffdio_copy. It reads `bytes`, which outlive the call, and writes to the other process only.
    let result = unsafe { request::copy(uffd.as_raw_fd(), &raw mut order) };
    placed(result, order.done, bytes.len() as u64)
}

/// As [`copy`], but only as much as lies in the first mapping. [`Placed::Nowhere`] is then about the first page.
fn copy_into_mapping(uffd: BorrowedFd<'_>, to: u64, mut bytes: &[u8]) -> io::Result<Placed> {
    const PAGE: usize = PAGE_BYTES as usize;
    loop {
        match copy(uffd, to, bytes)? {
            // mprotect(2) splits mappings without an event.
            Placed::Nowhere if bytes.len() > PAGE => bytes = &bytes[..bytes.len() / 2 / PAGE * PAGE],
            // An mremap(2) that began during the call shows as a change only in the next one.
            Placed::Nowhere => return copy(uffd, to, bytes),
            placed => return Ok(placed),
        }
    }
}

/// Makes each access to a missing page raise `SIGBUS`.
pub fn poison(uffd: BorrowedFd<'_>, page: u64) -> io::Result<Placed> {
    let mut order = ZeroRequest { start: page, length_bytes: PAGE_BYTES, mode: 0, done: 0 };
    // SAFETY: the structure is the kernel's uffdio_poison; no memory of ours besides it is used.
    let result = unsafe { request::poison(uffd.as_raw_fd(), &raw mut order) };
    placed(result, order.done, PAGE_BYTES)
}

/// Puts pages of zeros there.
pub fn zero(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<Placed> {
    let mut order = ZeroRequest { start, length_bytes, mode: 0, done: 0 };
    // SAFETY: the structure is the kernel's uffdio_zeropage; no memory of ours besides it is used.
    let result = unsafe { request::zero(uffd.as_raw_fd(), &raw mut order) };
    placed(result, order.done, length_bytes)
}

/// Lets threads that wait for pages of this range try again.
pub fn wake(uffd: BorrowedFd<'_>, start: u64, length_bytes: u64) -> io::Result<()> {
    let mut order = WakeRequest { start, length_bytes };
    // SAFETY: the structure is the kernel's uffdio_range; no memory of ours besides it is used.
    unsafe { request::wake(uffd.as_raw_fd(), &raw mut order) }?;
    Ok(())
}

/// A part that was done is told by EAGAIN and a positive count.
fn placed(result: nix::Result<i32>, done: i64, length_bytes: u64) -> io::Result<Placed> {
    let part = u64::try_from(done).ok().filter(|done| *done > 0);
    match (result, part) {
        (Ok(_), _) => Ok(Placed::Bytes(length_bytes)),
        (Err(Errno::EAGAIN), Some(done)) => Ok(Placed::Bytes(done)),
        (Err(Errno::EAGAIN), None) => Ok(Placed::Changing),
        (Err(Errno::EEXIST), _) => Ok(Placed::There),
        (Err(Errno::ENOENT), _) => Ok(Placed::Nowhere),
        (Err(Errno::ESRCH), _) => Ok(Placed::Ended),
        (Err(errno), _) => Err(errno.into()),
    }
}
