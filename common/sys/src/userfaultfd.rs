//! The requests of userfaultfd(2) that serve page faults, each wrapped once.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

/// Flags of userfaultfd(2) that any user may pass: `O_CLOEXEC`, `O_NONBLOCK` and `UFFD_USER_MODE_ONLY`.
pub const FOR_USER_FAULTS: u64 = (libc::O_CLOEXEC | libc::O_NONBLOCK | 1) as u64;

/// `USERFAULTFD_IOC_NEW`, the request of [`open_device`].
pub const NEW: u64 = 0xaa00;
/// `UFFDIO_MOVE`, which only a process in the same address space can make.
pub const MOVE: u64 = 0xc028_aa05;

const PAGE_BYTES: u64 = 4096;

/// What became of a request to put pages somewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placed {
    /// So many bytes from the start are in place, and who waited for them runs.
    Bytes(u64),
    /// The first page is there already. Nobody was woken.
    There,
    /// The mappings are being changed: there are events to read first.
    Changing,
    /// No registered mapping holds the whole range. Nobody was woken.
    Nowhere,
    /// The process has ended, or runs another program.
    Ended,
}

/// What the kernel tells. Addresses are multiples of the page size except for [`Event::Fault`].
#[derive(Debug)]
pub enum Event {
    /// A thread waits for a page.
    Fault {
        /// An address in the page.
        address: u64,
        /// The thread in its own PID namespace; 0 without [`follow_threads`].
        thread: i32,
    },
    /// The process has forked, and the child has this descriptor of its own. The parent waited for the event to be read.
    Fork(OwnedFd),
    /// mremap(2): what was at `from` is at `to`.
    Moved {
        /// Old address.
        from: u64,
        /// New address.
        to: u64,
        /// Length.
        length_bytes: u64,
    },
    /// The range has been unmapped.
    Unmapped {
        /// First address.
        start: u64,
        /// First address behind it.
        end: u64,
    },
    /// madvise(2): the contents are going to be dropped.
    Dropped {
        /// First address.
        start: u64,
        /// First address behind them.
        end: u64,
    },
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
#[must_use]
pub fn holds_bytes(uffd: BorrowedFd<'_>, bytes: std::ops::Range<u64>) -> Option<bool> {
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
pub fn copy(uffd: BorrowedFd<'_>, to: u64, bytes: &[u8]) -> io::Result<Placed> {
    let mut order = CopyRequest { to, from: bytes.as_ptr() as u64, length_bytes: bytes.len() as u64, mode: 0, done: 0 };
    // SAFETY: the structure is the kernel's uffdio_copy. It reads `bytes`, which outlive the call, and writes to the other process only.
    let result = unsafe { request::copy(uffd.as_raw_fd(), &raw mut order) };
    placed(result, order.done, bytes.len() as u64)
}

/// As [`copy`], but only as much as lies in the first mapping. [`Placed::Nowhere`] is then about the first page.
pub fn copy_into_mapping(uffd: BorrowedFd<'_>, to: u64, mut bytes: &[u8]) -> io::Result<Placed> {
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

const MESSAGE_BYTES: usize = 32;

/// The next event, if there is one.
pub fn next_event(uffd: BorrowedFd<'_>) -> io::Result<Option<Event>> {
    Ok(next_access(uffd)?.map(|(event, _)| event))
}

/// The same, and whether it is the fault of a write.
pub fn next_access(uffd: BorrowedFd<'_>) -> io::Result<Option<(Event, bool)>> {
    let mut message = [0; MESSAGE_BYTES];
    match nix::unistd::read(uffd, &mut message) {
        Ok(MESSAGE_BYTES) => {}
        Err(Errno::EAGAIN | Errno::EINTR) => return Ok(None),
        Ok(length) => return Err(io::Error::other(format!("an event of {length} bytes"))),
        Err(errno) => return Err(errno.into()),
    }
    let word = |at: usize| message.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_ne_bytes(*bytes));
    let (first, second, third) = (word(8), word(16), word(24));
    // Numbers and layouts of `struct uffd_msg`.
    let event = match message.first() {
        Some(0x12) => Event::Fault { address: second, thread: third as i32 },
        Some(0x13) => {
            // The union's 32-bit member, in the first bytes.
            let number = message.get(8..).and_then(<[u8]>::first_chunk).map_or(-1, |bytes| i32::from_ne_bytes(*bytes));
            if number < 0 {
                return Err(io::Error::other("a fork without a descriptor"));
            }
            // SAFETY: the kernel has just made this descriptor in our table for the reader of the event, and nobody else knows it.
            Event::Fork(unsafe { OwnedFd::from_raw_fd(number) })
        }
        Some(0x14) => Event::Moved { from: first, to: second, length_bytes: third },
        Some(0x15) => Event::Dropped { start: first, end: second },
        Some(0x16) => Event::Unmapped { start: first, end: second },
        kind => return Err(io::Error::other(format!("an event of the unknown kind {kind:x?}"))),
    };
    // `UFFD_PAGEFAULT_FLAG_WRITE`.
    let is_write = matches!(event, Event::Fault { .. }) && first & 1 != 0;
    Ok(Some((event, is_write)))
}
