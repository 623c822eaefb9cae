//! Keeps an open file without a usable name the same file across a move.
//!
//! CRIU restores a deleted file as a copy, and cannot dump a file whose name was deleted while it has others. But the original exists until the
//! move has ended, because the frozen process has it open. So the source records a [`Reference`] to it beside the images, and the destination opens
//! that: by itself if it runs on the same kernel, else through home's trees. If neither works, a deleted file is copied.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use mosix_sys::{fd_table, procfs};
use rustix::fs::{Mode, OFlags, XattrFlags};
use serde::{Deserialize, Serialize};

use super::openers::id_of;
use super::protocol::Reference;
use crate::home::shared_descriptors::originals::is_local;
use crate::sys;

/// The value of this attribute is the [`Reference`] to a served file.
pub(crate) const REFERENCE: &str = "trusted.mosix.reference";
/// When the agent has set this attribute to a [`Reference`], its next `O_TMPFILE` opens that file. No other request gives the kernel a file without
/// a name, which linkat(2) may still name.
pub(crate) const NEXT_TMPFILE: &str = "trusted.mosix.tmpfile";
const MAX_REFERENCE_BYTES: usize = 512;

/// In the image directory: the files without any name, which are also in the images.
const DELETED: &str = "deleted-files";
/// The same for files that have other names, which are not.
const UNLINKED: &str = "unlinked-files";

/// An open file whose name does not lead to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nameless {
    /// Its inode number at the source.
    pub inode: u64,
    /// The path by which it was opened.
    pub path: Vec<u8>,
    /// If it has other names: its key as an external file of CRIU.
    pub key: Option<String>,
    reference: Reference,
}

impl Reference {
    /// Of a file of this kernel.
    pub(crate) fn of(file: BorrowedFd<'_>) -> io::Result<Self> {
        if !is_local(file) {
            return Err(ErrorKind::Unsupported.into());
        }
        Ok(Self { boot_id: boot_id()?, id: id_of(file)?, handle: sys::handle(file)? })
    }

    /// Opens the file as a path (`O_PATH`) on the mount of `directory`. Needs root.
    pub(crate) fn open(&self, directory: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        if self.boot_id != boot_id()? || id_of(directory)?.0 != self.id.0 {
            return Err(ErrorKind::NotFound.into());
        }
        let file = sys::open_by_handle(directory, &self.handle)?;
        if id_of(&file)? == self.id { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
    }

    pub(crate) fn to_bytes(&self) -> io::Result<Vec<u8>> {
        postcard::to_extend(self, Vec::new()).map_err(io::Error::other)
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        postcard::from_bytes(bytes).map_err(io::Error::other)
    }
}

pub(crate) fn boot_id() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
}

fn open_path(path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path.as_ref(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// Opens the file behind a link in `/proc`, and returns a link that keeps leading to it. A running process can reuse a descriptor's number at any time.
pub(crate) fn pin(link: impl AsRef<Path>) -> io::Result<(OwnedFd, String)> {
    let file = open_path(link)?;
    let link = fd_table::link(file.as_raw_fd());
    Ok((file, link))
}

impl Nameless {
    /// The file behind a link in `/proc`.
    ///
    /// # Errors
    /// It has gone, or its file system has no handles.
    pub fn at(link: &str, key: Option<String>) -> io::Result<Self> {
        let mut value = [0; MAX_REFERENCE_BYTES];
        let (file, link) = pin(link)?;
        let reference = Reference::of(file.as_fd()).or_else(|_| {
            let length = rustix::fs::getxattr(&link, REFERENCE, &mut value[..])?;
            Reference::from_bytes(&value[..length])
        })?;
        let path = fs::read_link(link)?.into_os_string().into_vec();
        let path = path.strip_suffix(b" (deleted)").unwrap_or(&path).to_vec();
        Ok(Self { inode: id_of(&file)?.1, path, key, reference })
    }

    /// A number that only this file has, on any machine.
    #[must_use]
    pub fn identity(&self) -> u128 {
        crate::memory::digest_of(&self.reference.to_bytes().unwrap_or_default())
    }

    /// Opens the original. `trees` is the device of home's trees, if these are served; then the caller must be the agent's init.
    ///
    /// # Errors
    /// This node cannot reach it.
    pub fn open(&self, trees: Option<u64>) -> io::Result<File> {
        let directory = Path::new(OsStr::from_bytes(&self.path)).ancestors().skip(usize::from(!self.path.ends_with(b"/")));
        let (directory, found) = directory
            .filter_map(|path| Some((path, fs::metadata(path).ok()?)))
            .find(|(_, found)| found.is_dir())
            .ok_or(ErrorKind::NotFound)?;
        if Some(found.dev()) != trees {
            let opened = self.reference.open(open_path(directory)?.as_fd());
            return opened.or_else(|error| self.open_in_container().ok_or(error)).map(File::from);
        }
        rustix::fs::setxattr(directory, NEXT_TMPFILE, &self.reference.to_bytes()?, XattrFlags::empty())?;
        File::options().write(true).custom_flags(libc::O_TMPFILE).open(directory)
    }

    /// Its path may be that in a container, whose file system this process does not see there.
    fn open_in_container(&self) -> Option<OwnedFd> {
        let directory = Path::new(OsStr::from_bytes(&self.path)).parent()?.strip_prefix("/").ok()?;
        let is_apart = |pid: &i32| mosix_sys::container::differs(*pid, "mnt") && !mosix_sys::container::differs(*pid, "pid");
        let open = |pid| self.reference.open(open_path(Path::new(&format!("/proc/{pid}/root")).join(directory)).ok()?.as_fd()).ok();
        procfs::pids().ok()?.into_iter().filter(is_apart).find_map(open)
    }
}

/// Records in the image directory `dir` the deleted files that these frozen processes have open.
///
/// # Errors
/// The record cannot be written.
pub fn record_deleted(pids: &[i32], dir: &Path) -> io::Result<()> {
    let links = pids.iter().flat_map(|pid| procfs::fds(pid).unwrap_or_default().into_iter().map(move |fd| format!("/proc/{pid}/fd/{fd}")));
    let is_deleted = |link: &String| fs::metadata(link).is_ok_and(|found| found.is_file() && found.nlink() == 0);
    let deleted: Vec<Nameless> = links.filter(is_deleted).filter_map(|link| Nameless::at(&link, None).ok()).collect();
    record(&deleted, &dir.join(DELETED))
}

/// The same for the [unlinked](super::Misnamed::unlinked) ones.
///
/// # Errors
/// The record cannot be written.
pub fn record_unlinked(files: &[Nameless], dir: &Path) -> io::Result<()> {
    record(files, &dir.join(UNLINKED))
}

fn record(files: &[Nameless], path: &Path) -> io::Result<()> {
    if files.is_empty() { Ok(()) } else { fs::write(path, postcard::to_extend(files, Vec::new()).map_err(io::Error::other)?) }
}

/// All files that are recorded in `dir`.
///
/// # Errors
/// A record cannot be read.
pub fn recorded(dir: &Path) -> io::Result<Vec<Nameless>> {
    let mut all = Vec::new();
    for name in [DELETED, UNLINKED] {
        match fs::read(dir.join(name)) {
            Ok(bytes) => all.extend(postcard::from_bytes::<Vec<Nameless>>(&bytes).map_err(io::Error::other)?),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

/// Removes the references from images that outlive their process.
///
/// # Errors
/// The images cannot be restored without them.
pub fn forget(dir: &Path) -> io::Result<()> {
    let all = recorded(dir)?;
    if let Some(file) = all.iter().find(|file| file.key.is_some()) {
        let path = String::from_utf8_lossy(&file.path);
        return Err(io::Error::other(format!("the open file {path} was unlinked, but has other hard links")));
    }
    if all.is_empty() { Ok(()) } else { fs::remove_file(dir.join(DELETED)) }
}
