//! The unsafe calls: `fork`, and shared mappings.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::unistd::{ForkResult, Pid};

/// Length of each mapping, and of the files that programs map.
pub(crate) const MAPPED_BYTES: usize = 8192;

/// The child's PID; `None` in the child.
pub(crate) fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: this program never starts a thread, so the child may call anything.
    Ok(match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Some(child),
        ForkResult::Child => None,
    })
}

/// The first [`MAPPED_BYTES`] of a file, mapped with `MAP_SHARED`. An access beyond the end of the file kills the process by SIGBUS.
pub(crate) struct Mapping {
    start: *mut u8,
    is_writable: bool,
}

impl Mapping {
    pub(crate) fn new(file: &File, is_writable: bool) -> io::Result<Self> {
        let protection = libc::PROT_READ | if is_writable { libc::PROT_WRITE } else { 0 };
        // SAFETY: the kernel chooses the address, so no memory in use is replaced.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), MAPPED_BYTES, protection, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Self { start: start.cast(), is_writable }) }
    }

    pub(crate) fn load(&self, offset: usize, length: usize) -> Vec<u8> {
        // SAFETY: each offset is within the mapping. Other processes change it, so the access is volatile and no reference is made.
        (offset..MAPPED_BYTES).take(length).map(|at| unsafe { self.start.add(at).read_volatile() }).collect()
    }

    pub(crate) fn store(&self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        if !self.is_writable {
            return Err(io::Error::from_raw_os_error(libc::EACCES));
        }
        // SAFETY: each offset is within the mapping, which is writable.
        (offset..MAPPED_BYTES).zip(bytes).for_each(|(at, byte)| unsafe { self.start.add(at).write_volatile(*byte) });
        Ok(())
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        // SAFETY: the range is this mapping.
        if unsafe { libc::msync(self.start.cast(), MAPPED_BYTES, libc::MS_SYNC) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is this mapping, and nothing refers to it any more.
        unsafe { libc::munmap(self.start.cast(), MAPPED_BYTES) };
    }
}
