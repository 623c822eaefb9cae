//! A node's copies of shared arrays: one sparse file in its [`Store`] for each, on which every user holds a shared flock(2).
//!
//! A block is used only if it has the digest that home reports, so stale and torn blocks do no harm.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, fstatvfs, openat, unlinkat};

use super::Store;
use crate::memory::digest_of;

const PREFIX: &str = "array-";

/// One guest's access to the copy of an array.
#[derive(Debug)]
pub(crate) struct ArrayFile(File);

/// A lock on a range of an [`ArrayFile`], until this is dropped.
pub(crate) struct Turn<'a>(&'a ArrayFile, Range<u64>);

impl Store {
    /// Opens the copy of the array with this identity, or creates it.
    pub(crate) fn array(&self, identity: u128, bytes: u64) -> io::Result<ArrayFile> {
        let file = self.file(&format!("{PREFIX}{identity:x}-{bytes}"), OFlags::RDWR | OFlags::CREATE)?;
        file.lock_shared()?;
        file.set_len(bytes)?;
        Ok(ArrayFile(file))
    }

    pub(crate) fn remove_unused_arrays(&self) {
        remove_unused(self.as_fd());
    }
}

/// Removes the copies that no guest has open.
pub(super) fn remove_unused(store: BorrowedFd<'_>) {
    let entries = Dir::read_from(store).into_iter().flatten().map_while(Result::ok);
    for entry in entries.filter(|entry| entry.file_name().to_bytes().starts_with(PREFIX.as_bytes())) {
        let file = openat(store, entry.file_name(), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).map(File::from);
        if file.is_ok_and(|file| file.try_lock().is_ok()) {
            let _ = unlinkat(store, entry.file_name(), AtFlags::empty());
        }
    }
}

impl ArrayFile {
    /// Fills `block`, and returns whether it has this digest.
    pub(crate) fn read(&self, block: &mut [u8], offset: u64, digest: u128) -> bool {
        self.0.read_exact_at(block, offset).is_ok() && digest_of(block) == digest
    }

    /// Stores a block, unless the file system is half full: moves need it, too.
    pub(crate) fn write(&self, block: &[u8], offset: u64) {
        if fstatvfs(&self.0).is_ok_and(|space| space.f_bfree > space.f_blocks / 2) {
            let _ = self.0.write_all_at(block, offset);
        }
    }

    /// Waits for the other guests that have locked these bytes.
    pub(crate) fn lock(&self, bytes: Range<u64>) -> Turn<'_> {
        self.set_lock(libc::F_WRLCK, &bytes);
        Turn(self, bytes)
    }

    /// After an error, a block may only be fetched twice.
    fn set_lock(&self, kind: i32, bytes: &Range<u64>) {
        let (l_start, l_len) = (bytes.start.cast_signed(), (bytes.end - bytes.start).cast_signed());
        let lock = libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start, l_len, l_pid: 0 };
        let _ = fcntl(&self.0, FcntlArg::F_OFD_SETLKW(&lock));
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.set_lock(libc::F_UNLCK, &self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_share_a_copy_until_the_last_one_closes_it() {
        let node = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| Store::open(node.path()).unwrap());
        let has = |contents: &[u8]| second.array(7, 100).unwrap().read(&mut [0; 3], 10, digest_of(contents));
        let written = first.array(7, 100).unwrap();
        written.0.write_all_at(b"old", 10).unwrap();
        Store::remove_if_unused(node.path());
        assert_eq!([has(b"old"), has(b"new")], [true, false]);
        drop(written);
        Store::remove_if_unused(node.path());
        assert!(!has(b"old"));
    }
}
