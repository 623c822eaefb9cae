//! Keeps the memory of a process readable after the process has ended, without copying it.
//!
//! The kernel frees an address space when its last user is gone, and a read(2) of `/proc/PID/mem` is a user for as long as it runs (`mem_rw()` in
//! `fs/proc/base.c`). So a thread starts such a read into a page that a userfaultfd never supplies. The process can then be killed, which
//! closes its files and sockets and ends its namespaces as usual.
//!
//! Memory that the process unmaps, or that the OOM killer takes from it, is gone nevertheless. Reading it fails, and never gives zeros.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use mosix_sys::userfaultfd;

use crate::sys::{self, UntouchedPage};

/// Pause between two checks whether the read has begun.
const PAUSE: Duration = Duration::from_micros(50);

/// The address space of a process.
#[derive(Debug)]
pub struct AddressSpace {
    memory: File,
    /// Closing it ends the read.
    _userfaultfd: OwnedFd,
}

/// Whether this process may handle page faults of the kernel, as both ends of a post-copy must.
///
/// # Errors
/// From userfaultfd(2).
pub fn check_support() -> io::Result<()> {
    userfaultfd::create_for_all_faults().map(drop)
}

impl AddressSpace {
    /// Holds the address space of `pid`, in which `address` must be readable.
    ///
    /// # Errors
    /// The process has ended, or the kernel has no userfaultfd.
    pub fn hold(pid: i32, address: u64) -> io::Result<Self> {
        let (memory, uffd) = (File::open(format!("/proc/{pid}/mem"))?, userfaultfd::create_for_all_faults()?);
        let (mut page, file) = (UntouchedPage::trapped_by(uffd.as_fd())?, memory.try_clone()?);
        let reader = std::thread::Builder::new().name("address-space".into()).spawn(move || {
            // With a signal pending, the kernel would repeat the fault in a busy loop.
            sys::block_signals();
            file.read_at(page.first_byte(), address)
        })?;
        while userfaultfd::next_event(uffd.as_fd())?.is_none() {
            if reader.is_finished() {
                return Err(reader.join().ok().and_then(Result::err).unwrap_or_else(|| io::Error::from_raw_os_error(libc::ESRCH)));
            }
            std::thread::sleep(PAUSE);
        }
        Ok(Self { memory, _userfaultfd: uffd })
    }

    /// Fills `buffer` from `address`.
    ///
    /// # Errors
    /// Some of that memory is gone.
    pub fn read(&self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.memory.read_exact_at(buffer, address)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn memory_outlives_its_process_until_it_is_dropped() {
        if let Err(error) = check_support() {
            return println!("skipped: userfaultfd: {error}");
        }
        let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id().cast_signed();
        // The kernel sets the arguments a moment after the parent has been woken.
        let arguments = std::iter::repeat_with(|| mosix_sys::procfs::Stat::read(pid).unwrap().arguments())
            .find_map(|arguments| arguments.filter(|arguments| !arguments.is_empty()))
            .unwrap();
        assert!(AddressSpace::hold(pid, 0).is_err(), "nothing is mapped there");
        let space = AddressSpace::hold(pid, arguments.start).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        let mut text = [0; 11];
        space.read(arguments.start, &mut text).unwrap();
        assert_eq!(&text, b"sleep\x001000\0");
        let memory = space.memory.try_clone().unwrap();
        drop(space);
        while memory.read_exact_at(&mut text, arguments.start).is_ok() {
            std::thread::sleep(PAUSE);
        }
    }
}
