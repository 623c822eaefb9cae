//! Files that this node lacks, made for a guest to find a socket there: that is mounted on them, for the guest alone. To everybody else they are short texts.
//!
//! They are made and removed with the rights of the guest's user. Guests may share one: each has a lock on it, and the last one removes it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::channels::socket_pair;

const TEXT: &str = "A process that runs here and began elsewhere sees a socket of its home at this path (mosix-agent).\n";

/// A file that is in use until this is dropped.
pub(super) struct Place {
    path: PathBuf,
    user: (u32, u32),
    lock: File,
}

impl Place {
    /// Makes the file, if there is nothing at `path` or one of these.
    pub(super) fn take(path: &Path, user: (u32, u32)) -> Result<Self> {
        let lock = socket_pair::as_user(user, || open(path).map_or_else(|| make(path), Ok))??;
        lock.try_lock_shared().context("the mount point is being removed")?;
        Ok(Self { path: path.to_owned(), user, lock })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        // Somebody may have made something else there.
        let is_there = || Ok::<_, io::Error>(self.lock.metadata()?.ino() == fs::symlink_metadata(&self.path)?.ino());
        // If it cannot be removed, whoever needs it next takes it.
        if is_there().unwrap_or(false) && self.lock.try_lock().is_ok() {
            let _ = socket_pair::as_user(self.user, || fs::remove_file(&self.path));
        }
    }
}

fn make(path: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o644).open(path)?;
    file.write_all(TEXT.as_bytes())?;
    Ok(file)
}

/// One of these files.
fn open(path: &Path) -> Option<File> {
    let mut file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
    let mut text = String::new();
    // Anything else may be long.
    (&mut file).take(TEXT.len() as u64 + 1).read_to_string(&mut text).ok()?;
    (text == TEXT).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_one_removes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, owner) = (dir.path().join("socket"), fs::metadata(dir.path()).unwrap());
        let take = || Place::take(&path, (owner.uid(), owner.gid()));
        let (one, other) = (take().unwrap(), take().unwrap());
        drop(one);
        assert_eq!(fs::read_to_string(&path).unwrap(), TEXT);
        drop(other);
        assert!(!path.exists());
        fs::write(&path, "something else").unwrap();
        assert!(take().is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "something else");
    }
}
