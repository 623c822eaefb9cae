//! A shared mapping whose cells are changed atomically. All `unsafe` of the crate is here.

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};

use mosix_files::memory::CELL_BYTES;
use portable_atomic::AtomicU128;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

#[derive(Debug)]
pub(super) struct Mapping {
    start: NonNull<c_void>,
    bytes: usize,
}

// SAFETY: the memory is reached only by atomic operations, and belongs to no thread.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps the first `bytes` of a file, which must be at least one cell.
    pub(super) fn of(file: &File, bytes: usize) -> io::Result<Self> {
        if bytes < CELL_BYTES as usize || !AtomicU128::is_lock_free() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // SAFETY: the kernel chooses unused addresses.
        let start = unsafe { mmap(std::ptr::null_mut(), bytes, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, file, 0) }?;
        Ok(Self { start: NonNull::new(start).ok_or(io::ErrorKind::AddrNotAvailable)?, bytes })
    }

    /// Replaces the cell at `offset` by `new` if it has `expected`. Returns what it had; `None`: there is no such cell.
    pub(super) fn compare_exchange(&self, offset: usize, expected: u128, new: u128) -> Option<u128> {
        let cell = CELL_BYTES as usize;
        if !offset.is_multiple_of(cell) || offset > self.bytes - cell {
            return None;
        }
        // SAFETY: the cell is aligned and within the mapping. On x86-64 locked operations of different sizes are atomic against each other.
        let cell = unsafe { AtomicU128::from_ptr(self.start.byte_add(offset).cast().as_ptr()) };
        Some(cell.compare_exchange(expected, new, Ordering::SeqCst, Ordering::SeqCst).unwrap_or_else(|old| old))
    }

    /// The first word, for futex(2).
    pub(super) fn futex(&self) -> &AtomicU32 {
        // SAFETY: the mapping is aligned, has at least one cell, and lives as long as `self`.
        unsafe { AtomicU32::from_ptr(self.start.cast().as_ptr()) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `of` has mapped these addresses, and no reference to them is left.
        let _ = unsafe { munmap(self.start.as_ptr(), self.bytes) };
    }
}
