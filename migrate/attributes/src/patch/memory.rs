//! Writes patches to a process that does not run.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use mosix_sys::code_writer;

/// Opcode and size of `jmp rel32`.
pub(super) const JUMP: u8 = 0xe9;
pub(super) const JUMP_BYTES: usize = 5;

/// `jmp rel32`; `None` if the destination is out of reach.
pub(crate) fn jump(from: u64, to: u64) -> Option<Vec<u8>> {
    let distance = i32::try_from(to.checked_signed_diff(from.checked_add(JUMP_BYTES as u64)?)?).ok()?;
    Some([&[JUMP][..], &distance.to_le_bytes()].concat())
}

/// The error for memory that is neither as in the library's file nor patched by us.
pub(crate) fn unexpected() -> io::Error {
    io::Error::other("the C library is not as expected")
}

/// The memory of a process, including its code.
pub(crate) struct Memory {
    pid: i32,
    file: File,
}

impl Memory {
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).map(|file| Self { pid, file })
    }

    pub(crate) fn read(&self, address: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, address).map(|()| bytes)
    }

    /// Stops at the first page that a userfaultfd has yet to supply.
    pub(crate) fn read_present(&self, address: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let count = self.file.read_at(&mut bytes, address)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    pub(crate) fn write(&self, address: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_pieces(&[(address, bytes)])
    }

    pub(crate) fn write_pieces(&self, pieces: &[(u64, &[u8])]) -> io::Result<()> {
        code_writer::write(self.pid, &self.file, pieces)
    }

    /// Writes `contents` to `area`, and then the jumps that are missing. Each of `jumps` is an address, the original bytes there, and the jump.
    /// Nothing is written if an address has other bytes.
    pub(crate) fn patch(&self, area: u64, contents: &[u8], jumps: impl IntoIterator<Item = (u64, Vec<u8>, Vec<u8>)>) -> io::Result<()> {
        let mut missing = Vec::new();
        for (address, original, jump) in jumps {
            let found = self.read(address, original.len())?;
            if found == original {
                missing.push((address, jump));
            } else if !found.starts_with(&jump) {
                return Err(unexpected());
            }
        }
        let jumps = missing.iter().map(|(address, jump)| (*address, jump.as_slice()));
        self.write_pieces(&[(area, contents)].into_iter().chain(jumps).collect::<Vec<_>>())
    }
}
