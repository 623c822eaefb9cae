//! Tells an output file of a saved process from another file that has taken its name, e.g. after a log rotation.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::SavedFile;

/// Length of the end of a file that is compared.
const TAIL_BYTES: u64 = 4096;

/// Identifies a file, or a copy of it on another machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileIdentity {
    inode: u64,
    /// Birth time. File systems reuse inode numbers at once.
    born: Option<Duration>,
    /// Checksum of the last bytes before its size at the checkpoint; `None` if there are none.
    tail: Option<String>,
}

impl FileIdentity {
    /// Of the regular file that is at the path now.
    #[must_use]
    pub fn of(file: &SavedFile) -> Option<Self> {
        let opened = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(&file.path).ok()?;
        let found = opened.metadata().ok().filter(|found| found.is_file())?;
        let mut tail = vec![0; file.bytes.min(TAIL_BYTES) as usize];
        let has_tail = !tail.is_empty() && opened.read_exact_at(&mut tail, file.bytes.saturating_sub(TAIL_BYTES)).is_ok();
        let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        Some(Self { inode: found.ino(), born, tail: has_tail.then(|| format!("{:016x}", xxh3_64(&tail))) })
    }

    /// Whether this file has another name in its directory now, and is whole.
    #[must_use]
    pub fn is_beside(&self, file: &SavedFile) -> bool {
        let entries = file.path.parent().into_iter().flat_map(std::fs::read_dir).flatten().flatten();
        let mut same = entries.filter(|entry| entry.metadata().is_ok_and(|found| found.ino() == self.inode && found.len() >= file.bytes));
        same.any(|entry| Self::of(&SavedFile { path: entry.path(), bytes: file.bytes }).is_some_and(|found| found.tail == self.tail))
    }

    /// Whether another file is at the path now, and is no copy of this one.
    #[must_use]
    pub fn is_replaced(&self, file: &SavedFile) -> bool {
        let is_same = |now: Self| (now.inode, now.born) == (self.inode, self.born) || now.tail.is_some() && now.tail == self.tail;
        Self::of(file).is_some_and(|now| !is_same(now))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_is_replaced_by_another_one_but_not_by_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let file = SavedFile { path: dir.path().join("log"), bytes: 4 };
        fs::write(&file.path, "one\n").unwrap();
        let identity = FileIdentity::of(&file).unwrap();
        fs::write(&file.path, "rewritten\n").unwrap();
        assert!(!identity.is_replaced(&file));
        fs::rename(&file.path, dir.path().join("log.1")).unwrap();
        let is_replaced_by = |text| fs::write(&file.path, text).map(|()| identity.is_replaced(&file)).unwrap();
        assert_eq!(["one\ntwo\n", "other\n", ""].map(is_replaced_by), [false, true, true]);
    }
}
