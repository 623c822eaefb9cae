//! Locks of a process on parts of a file (fcntl(2)): only the process itself can take them, so its stub does.

use std::io;
use std::time::Instant;

use mosix_sys::sys;
use mosix_sys::tracee;

use crate::error::StubError;
use crate::keeper::{Keeper, ORDER_LIMIT};

/// Bytes of `struct flock`.
const FLOCK_BYTES: usize = 32;

/// A lock on a part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLock {
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i16,
    /// First byte.
    pub start: i64,
    /// Length; 0 is to the end.
    pub length: i64,
    /// Who has it, for one that was found; -1 if that is no process.
    pub holder: i32,
}

impl RecordLock {
    /// `struct flock`, with offsets from the beginning of the file.
    fn to_bytes(self) -> [u8; FLOCK_BYTES] {
        let mut bytes = [0; FLOCK_BYTES];
        bytes[..2].copy_from_slice(&self.kind.to_ne_bytes());
        bytes[8..16].copy_from_slice(&self.start.to_ne_bytes());
        bytes[16..24].copy_from_slice(&self.length.to_ne_bytes());
        bytes
    }

    fn of_bytes(bytes: &[u8; FLOCK_BYTES]) -> Self {
        let long = |at: usize| i64::from_ne_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        Self {
            kind: i16::from_ne_bytes([bytes[0], bytes[1]]),
            start: long(8),
            length: long(16),
            holder: i32::from_ne_bytes(std::array::from_fn(|byte| bytes[24 + byte])),
        }
    }
}

impl Keeper {
    /// `command`: `F_SETLK` or `F_GETLK`. The inner result is the call's own.
    pub(crate) fn lock(&mut self, pid: i32, fd: i32, command: i32, lock: RecordLock) -> Result<io::Result<RecordLock>, StubError> {
        self.inject(pid, Instant::now() + ORDER_LIMIT, |injector| {
            let place = (injector.base.rsp - 512) & !63;
            sys::write_memory(pid, place, &lock.to_bytes()).map_err(tracee::os("writing to a stub"))?;
            if let Err(error) = injector.call(libc::SYS_fcntl, &[fd as u64, command as u64, place])? {
                return Ok(Err(error));
            }
            let mut bytes = [0; FLOCK_BYTES];
            sys::read_memory(pid, place, &mut bytes).map_err(tracee::os("reading from a stub"))?;
            Ok(Ok(RecordLock::of_bytes(&bytes)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deputy_locks_are_laid_out_as_the_kernel_wants() {
        const { assert!(size_of::<libc::flock>() == FLOCK_BYTES) };
        let lock = RecordLock { kind: libc::F_WRLCK as i16, start: 7, length: 9, holder: 0 };
        assert_eq!(RecordLock::of_bytes(&lock.to_bytes()), lock);
        assert_eq!((std::mem::offset_of!(libc::flock, l_start), std::mem::offset_of!(libc::flock, l_pid)), (8, 24));
    }
}
