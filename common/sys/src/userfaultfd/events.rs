//! Reads and decodes the events of a userfaultfd.

use std::io;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

use super::PAGE_BYTES;
use super::changes::Change;

const MESSAGE_BYTES: usize = 32;

/// What the kernel reports. Addresses are multiples of the page size.
#[derive(Debug)]
pub enum Event {
    /// A thread waits for a page.
    Fault {
        /// The address of the page.
        page: u64,
        /// The thread in its own PID namespace; 0 without `UFFD_FEATURE_THREAD_ID`.
        thread: i32,
        /// The access is a write.
        is_write: bool,
    },
    /// The process has forked, and the child has this descriptor of its own. The parent waited for the event to be read.
    Fork(OwnedFd),
    /// The mappings have changed. After madvise(2), the contents are still to be dropped.
    Changed(Change),
}

/// The next event, if there is one.
pub fn next_event(uffd: BorrowedFd<'_>) -> io::Result<Option<Event>> {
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
        // The lowest flag is `UFFD_PAGEFAULT_FLAG_WRITE`.
        Some(0x12) => Event::Fault { page: second - second % PAGE_BYTES, thread: third as i32, is_write: first & 1 != 0 },
        Some(0x13) => {
            // The union's 32-bit member, in the first bytes.
            let number = message.get(8..).and_then(<[u8]>::first_chunk).map_or(-1, |bytes| i32::from_ne_bytes(*bytes));
            if number < 0 {
                return Err(io::Error::other("a fork without a descriptor"));
            }
            // SAFETY: the kernel has just made this descriptor in our table for the reader of the event, and nobody else knows it.
            Event::Fork(unsafe { OwnedFd::from_raw_fd(number) })
        }
        Some(0x14) => Event::Changed(Change::Moved { from: first..first + third, to: second }),
        Some(0x15) => Event::Changed(Change::Emptied(first..second)),
        Some(0x16) => Event::Changed(Change::Unmapped(first..second)),
        kind => return Err(io::Error::other(format!("an event of the unknown kind {kind:x?}"))),
    };
    Ok(Some(event))
}
