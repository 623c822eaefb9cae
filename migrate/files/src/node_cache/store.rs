//! A node's store: a directory of root with one file for each digest. Each user holds a shared flock(2) on the directory.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Mode, OFlags, mkdir, openat, readlinkat, renameat, statat, statvfs, symlinkat};

use super::{Contents, Digest, Offer, bytes_of, random};
use crate::trees::nameless::boot_id;
use crate::trees::protocol::Outcome;

/// Its name in the state directory.
const DIRECTORY: &str = "file-cache";
/// This file gets one byte for each stored page.
const COUNTER: &str = "pages";
const PAGE_BYTES: usize = 4096;
const MAX_BYTES: u64 = 128 << 20;
/// The store takes at most one in this many free bytes, because moves need the same file system.
const MAX_SHARE: u64 = 8;
/// A guest stops using the store after it has added this much: its siblings evidently read other data.
const MAX_ADDED_BYTES: i64 = 64 << 20;
/// How long a guest waits for bytes that another guest is receiving.
const MAX_WAIT: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_micros(500);

/// One guest's access to the store.
#[derive(Debug)]
pub struct Store {
    directory: File,
    id: u128,
    max_bytes: u64,
    /// What this guest may still add.
    credit_bytes: AtomicI64,
}

impl AsFd for Store {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.directory.as_fd()
    }
}

impl Store {
    /// Opens the store in a node's state directory, or creates it. A full one is replaced.
    ///
    /// # Errors
    /// From the file system. The guest then gets all contents from home.
    pub fn open(state_dir: &Path) -> io::Result<Self> {
        let space = statvfs(state_dir)?;
        Self::open_within(state_dir, MAX_BYTES.min(space.f_bavail.saturating_mul(space.f_frsize) / MAX_SHARE))
    }

    pub(super) fn open_within(state_dir: &Path, max_bytes: u64) -> io::Result<Self> {
        let path = state_dir.join(DIRECTORY);
        match Self::join(&path, max_bytes) {
            Ok(store) if !store.is_full() => return Ok(store),
            Ok(_) => fs::remove_dir_all(&path)?,
            // Its last user may just have removed it.
            Err(_) => {}
        }
        Self::join(&path, max_bytes)
    }

    fn join(path: &Path, max_bytes: u64) -> io::Result<Self> {
        let _ = mkdir(path, Mode::RWXU);
        let directory = File::open(path)?;
        directory.try_lock_shared()?;
        // The first guest after each boot chooses the ID: a crash may have damaged the files.
        let link = boot_id()?;
        let _ = symlinkat(random()?.to_string(), &directory, link.trim_end());
        let id = readlinkat(&directory, link.trim_end(), [])?.to_string_lossy().parse().map_err(io::Error::other)?;
        Ok(Self { directory, id, max_bytes, credit_bytes: MAX_ADDED_BYTES.into() })
    }

    /// Removes the store, unless a guest has it open; else the copies of arrays that none has open.
    pub fn remove_if_unused(state_dir: &Path) {
        let path = state_dir.join(DIRECTORY);
        let Ok(directory) = File::open(&path) else { return };
        if directory.try_lock().is_ok() {
            let _ = fs::remove_dir_all(path);
        } else {
            super::arrays::remove_unused(directory.as_fd());
        }
    }

    /// `None`: this guest has stopped using the store.
    pub(crate) fn offer(&self) -> Option<Offer> {
        (self.credit_bytes.load(Ordering::Relaxed) > 0).then_some(Offer { store: self.id, wants_bytes: false })
    }

    /// Stores the contents of an answer, or inserts them. Returns false if they are missing.
    pub(crate) fn complete(&self, outcome: &mut Outcome, contents: Contents) -> bool {
        let Some(bytes) = bytes_of(outcome) else { return false };
        let loaded = match contents {
            Contents::Included(digest) => {
                let cost = self.add(&digest, bytes).map_or(MAX_ADDED_BYTES, |()| bytes.len() as i64);
                self.credit_bytes.fetch_sub(cost, Ordering::Relaxed);
                return true;
            }
            Contents::JustSent(digest) => self.load(&digest, Instant::now() + MAX_WAIT),
            Contents::Stored(digest) => self.load(&digest, Instant::now()),
        };
        loaded.map(|loaded| *bytes = loaded).is_ok()
    }

    fn is_full(&self) -> bool {
        statat(&self.directory, COUNTER, AtFlags::empty())
            .is_ok_and(|stat| stat.st_size.cast_unsigned() * PAGE_BYTES as u64 >= self.max_bytes)
    }

    pub(super) fn file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        Ok(openat(&self.directory, name, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// The file gets its name when it is complete.
    fn add(&self, digest: &Digest, bytes: &[u8]) -> io::Result<()> {
        if self.is_full() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let (name, create) = (name_of(digest), OFlags::WRONLY | OFlags::CREATE);
        let partial = format!("{name}.new");
        self.file(COUNTER, create | OFlags::APPEND)?.write_all(&vec![0; bytes.len().div_ceil(PAGE_BYTES)])?;
        self.file(&partial, create | OFlags::EXCL)?.write_all(bytes)?;
        Ok(renameat(&self.directory, partial, &self.directory, name)?)
    }

    fn load(&self, digest: &Digest, deadline: Instant) -> io::Result<Vec<u8>> {
        let (name, mut bytes) = (name_of(digest), Vec::new());
        loop {
            match self.file(&name, OFlags::RDONLY) {
                Err(_) if Instant::now() < deadline && self.offer().is_some() && !self.is_full() => std::thread::sleep(PAUSE),
                file => return file?.read_to_end(&mut bytes).map(|_| bytes),
            }
        }
    }
}

fn name_of(digest: &Digest) -> String {
    digest.iter().fold(String::new(), |mut name, byte| {
        let _ = write!(name, "{byte:02x}");
        name
    })
}
