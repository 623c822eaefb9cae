//! The temporary state of a copy in its destination: a lock, staged files, and directories that were made writable.
//!
//! All of it can be recognised in the tree itself, so the next copy cleans up after a killed one without a journal.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::fcntl::{FcntlArg, fcntl};
use rustix::process::geteuid;

use crate::copy::attributes::set_mode;
use crate::copy::change;
use crate::copy::tree::Tree;

const RESERVED_PREFIX: &str = ".mosix-copy-";
/// Exists while an empty directory is being filled. Without it, the files that are still missing would count as deleted by the user.
pub(crate) const INCOMPLETE: &str = ".mosix-copy-incomplete";
/// Added to the mode of a write-protected directory while it is writable. These bits mean nothing if only its owner can write.
const MARK: u32 = libc::S_ISUID | libc::S_ISVTX;
const MARK_MASK: u32 = MARK | libc::S_IWGRP | libc::S_IWOTH;
/// Maximum wait for another copy into the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn is_reserved(file_name: &OsStr) -> bool {
    file_name.as_bytes().starts_with(RESERVED_PREFIX.as_bytes())
}

pub(crate) struct Workspace {
    /// Holds the lock.
    top: File,
    /// Begins the names of staged files. Copies that do not exclude each other have different ones.
    prefix: String,
    staged: Vec<PathBuf>,
    /// The proper modes of the directories that were made writable.
    protected: BTreeMap<PathBuf, u32>,
    /// A directory of each further file system that was changed, by device.
    mounts: BTreeMap<u64, File>,
}

impl Workspace {
    /// Locks the tree, and cleans up after an interrupted copy.
    pub(crate) fn enter(tree: &Tree) -> Result<Self> {
        let top = File::open(&tree.top).with_context(|| format!("cannot open {}", tree.top.display()))?;
        lock(&top).with_context(|| format!("cannot lock {}", tree.top.display()))?;
        let prefix = format!("{RESERVED_PREFIX}{}-{}-", geteuid().as_raw(), top.metadata()?.ino());
        let mut workspace = Self { top, prefix, staged: Vec::new(), protected: BTreeMap::new(), mounts: BTreeMap::new() };
        Tree::directory(&tree.top).walk("read", |name, metadata| {
            Ok(metadata.is_dir() && workspace.adopt_leftovers(tree.path(name), &metadata)? && tree.start.is_empty())
        })?;
        workspace.clean().with_context(|| format!("cannot clean up after an interrupted copy into {}", tree.top.display()))?;
        Ok(workspace)
    }

    /// Returns whether the directory is accessible.
    fn adopt_leftovers(&mut self, dir: PathBuf, metadata: &fs::Metadata) -> io::Result<bool> {
        // The dot requires search permission, too.
        let Ok(entries) = fs::read_dir(dir.join(".")) else { return Ok(false) };
        for entry in entries {
            let entry = entry?;
            if entry.file_name().as_bytes().starts_with(self.prefix.as_bytes()) && entry.metadata()?.uid() == geteuid().as_raw() {
                self.staged.push(entry.path());
            }
        }
        if metadata.mode() & MARK_MASK == MARK && metadata.uid() == geteuid().as_raw() {
            self.protected.insert(dir, metadata.mode() & 0o7777 & !(MARK | libc::S_IWUSR));
        }
        Ok(true)
    }

    /// Precedes each change to the entries of a directory.
    pub(crate) fn make_writable(&mut self, dir: &Path) -> io::Result<()> {
        let metadata = dir.metadata()?;
        if metadata.dev() != self.top.metadata()?.dev() && !self.mounts.contains_key(&metadata.dev()) {
            self.mounts.insert(metadata.dev(), File::open(dir)?);
        }
        let mode = metadata.mode() & 0o7777;
        if mode & libc::S_IWUSR == 0 && metadata.uid() == geteuid().as_raw() {
            let mark = if mode & MARK_MASK == 0 { MARK } else { 0 };
            set_mode(dir, mode | mark | libc::S_IWUSR)?;
            self.protected.insert(dir.to_owned(), mode);
        }
        Ok(())
    }

    /// Forgets a directory that was removed, or has got its final mode.
    pub(crate) fn release(&mut self, dir: &Path) {
        self.protected.remove(dir);
    }

    /// Returns an unused path in this directory. [`Self::clean`] deletes what is then there.
    pub(crate) fn stage_in(&mut self, dir: &Path) -> io::Result<PathBuf> {
        self.make_writable(dir)?;
        let path = dir.join(format!("{}{}", self.prefix, self.staged.len()));
        self.staged.push(path.clone());
        Ok(path)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.mounts.values().chain([&self.top]).try_for_each(|dir| change(|| rustix::fs::syncfs(dir)))
    }

    pub(crate) fn clean(&mut self) -> io::Result<()> {
        while let Some(path) = self.staged.last() {
            remove_staged(path)?;
            self.staged.pop();
        }
        while let Some((dir, mode)) = self.protected.last_key_value() {
            set_mode(dir, *mode)?;
            self.protected.pop_last();
        }
        Ok(())
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // The next copy tries again.
        let _ = self.clean();
    }
}

fn remove_staged(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(metadata) if metadata.is_dir() => {
            set_mode(path, 0o700)?;
            let entries: Vec<PathBuf> = fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<_>>()?;
            entries.iter().try_for_each(|entry| remove_staged(entry))?;
            change(|| fs::remove_dir(path))
        }
        _ => change(|| fs::remove_file(path)),
    }
}

/// Excludes other copies of the same user. flock(2) would collide with jobs that lock their directory.
///
/// A directory can have only read locks, so each copy takes one, and backs off if it then finds another.
fn lock(dir: &File) -> Result<()> {
    let byte = |kind: i32| libc::flock { l_type: kind as i16, l_whence: 0, l_start: geteuid().as_raw().into(), l_len: 1, l_pid: 0 };
    let start = Instant::now();
    loop {
        fcntl(dir, FcntlArg::F_OFD_SETLK(&byte(libc::F_RDLCK)))?;
        let mut other = byte(libc::F_WRLCK);
        fcntl(dir, FcntlArg::F_OFD_GETLK(&mut other))?;
        if i32::from(other.l_type) == libc::F_UNLCK {
            return Ok(());
        }
        fcntl(dir, FcntlArg::F_OFD_SETLK(&byte(libc::F_UNLCK)))?;
        ensure!(start.elapsed() < LOCK_TIMEOUT, "another command is copying into it; try again when that has ended");
        let jitter_ms = u64::from(start.elapsed().subsec_micros() % 40);
        std::thread::sleep(Duration::from_millis(10 + jitter_ms));
    }
}
