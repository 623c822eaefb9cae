//! Resolves read faults on the stand-ins of arrays.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use mosix_files::memory::{BLOCK_BYTES, MemoryCall};
use mosix_files::protocol::Done;
use mosix_protocol::shared_memory::{PAGE_BYTES, StandIn};
use mosix_sys::userfaultfd::{self, Placed};

use super::Link;
use super::faults::Page;
use crate::departure::original_of;

/// Registers the mapping of an array's stand-in with a userfaultfd of [`super::arm`].
///
/// # Errors
/// The kernel cannot write-protect shared memory.
pub fn trap(uffd: BorrowedFd<'_>, mapping: &Range<u64>) -> io::Result<()> {
    userfaultfd::trap_shared_writes(uffd, mapping.start, mapping.end - mapping.start)
}

/// Maps a copy of the page at `address` with its neighbours, and wakes the readers. The inner error is as for [`MemoryCall::Load`].
pub(super) fn map_copy(uffd: BorrowedFd<'_>, address: u64, page: &Page, link: &mut Link) -> io::Result<Result<(), i32>> {
    let stand_in = StandIn { number: page.object, name: &page.name, kind: page.kind }.path();
    let Ok(original) = original_of(&stand_in) else { return Ok(Err(libc::EIO)) };
    let load = MemoryCall::Load { stand_in, original, block: (page.offset / BLOCK_BYTES) as u32 };
    let blocks = match link.call(load)? {
        Ok(Done::Count(blocks)) => blocks,
        result => return Ok(result.and(Err(libc::EPROTO))),
    };
    let start = address.saturating_sub(page.offset % BLOCK_BYTES);
    let (start, end) = (start.max(page.mapping.start), page.mapping.end.min(start + u64::from(blocks) * BLOCK_BYTES));
    for part in [start..address.min(end), address..end].into_iter().filter(|part| !part.is_empty()) {
        match userfaultfd::map_read_only(uffd, part.start, part.end - part.start) {
            Ok(Placed::Ended) => return Ok(Ok(())),
            // If the copy has expired or the mapping has changed, the reader faults again.
            Ok(_) => {}
            Err(error) if error.raw_os_error() == Some(libc::EFAULT) => {}
            Err(_) => return Ok(Err(libc::EIO)),
        }
    }
    let _ = userfaultfd::wake(uffd, address, PAGE_BYTES);
    Ok(Ok(()))
}
