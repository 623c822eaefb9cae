//! Checks that a restored process has the same files as its original.
//!
//! CRIU opens files by name. If another process replaces one during the move, as `mv`, editors and log rotation do, the copy would continue in the
//! new file. So the source records inode numbers beside the images, and the destination compares them before the commit.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use mosix_protocol::local::MoveError;
use mosix_sys::procfs;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use crate::holder::directories::renamed::{Misnamed, key_at};

/// In the image directory: a list of [`Original`].
const RECORD: &str = "open-inodes";
/// In the image directory of a holder: the keys of the files that get a new name in the images, one a line.
const RENAMED: &str = "renamed-files";
/// From here on, inode numbers of served files are made up by the holder.
const FIRST_MADE_UP: u64 = 1 << 62;

/// The kind of a file system, as far as it tells which nodes agree on its inode numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Store {
    /// Home's disk, or a directory such as `/usr` of which each node has a copy.
    Local,
    HomeTrees,
    FileServer,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Inode {
    store: Store,
    number: u64,
}

impl Inode {
    fn differs_from(self, other: Self) -> bool {
        let stores = [self.store, other.store];
        let is_comparable = stores.contains(&Store::HomeTrees) || stores == [Store::FileServer; 2];
        is_comparable && self.number != other.number && self.number.max(other.number) < FIRST_MADE_UP
    }
}

#[derive(Serialize, Deserialize)]
struct Original {
    /// In the process's own namespace.
    pid: i32,
    /// Below `/proc/PID`.
    link: String,
    inode: Inode,
}

/// Tells a later [`record`] of the [renamed](super::Misnamed::renamed) files. They are opened by name, even if they appear deleted here.
///
/// # Errors
/// The list cannot be written.
pub fn record_renamed(misnamed: &Misnamed, dir: &Path) -> io::Result<()> {
    let keys: String = misnamed.renamed.keys().flat_map(|key| [key, "\n"]).collect();
    if keys.is_empty() { Ok(()) } else { fs::write(dir.join(RENAMED), keys) }
}

/// Records in the image directory `dir` the files and directories that these stopped processes use.
///
/// # Errors
/// The record cannot be written.
pub fn record(pids: &[i32], dir: &Path) -> io::Result<()> {
    record_links(pids, dir, links)
}

/// The same for a process that is executed again, and so gets other addresses.
///
/// # Errors
/// The record cannot be written.
pub fn record_unstarted(pid: i32, dir: &Path) -> io::Result<()> {
    record_links(&[pid], dir, |pid| descriptors(pid).chain(["cwd".into(), "exe".into()]).collect())
}

fn record_links(pids: &[i32], dir: &Path, links: fn(i32) -> Vec<String>) -> io::Result<()> {
    let (stores, mut originals) = (pids.first().map(stores).unwrap_or_default(), Vec::new());
    let renamed = match fs::read_to_string(dir.join(RENAMED)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        keys => keys?,
    };
    let is_renamed = |path: &str| !renamed.is_empty() && key_at(Path::new(path)).is_some_and(|key| renamed.lines().any(|line| line == key));
    for (pid, own) in pids.iter().filter_map(|pid| Some((*pid, procfs::innermost_pid(*pid)?))) {
        for link in links(pid) {
            let path = format!("/proc/{pid}/{link}");
            // A deleted file is not opened by name: see `super::nameless`.
            let has_name = |links: u32| links > 0 && !fs::read_link(&path).is_ok_and(|name| is_deleted(&name));
            let named = inode_at(&path, &stores).filter(|(_, links)| has_name(*links) || is_renamed(&path));
            originals.extend(named.map(|(inode, _)| Original { pid: own, link, inode }));
        }
    }
    fs::write(dir.join(RECORD), postcard::to_extend(&originals, Vec::new()).map_err(io::Error::other)?)
}

/// Compares the restored processes with the record in `dir`, if there is one. The caller must be in their PID and mount namespaces.
///
/// # Errors
/// A file was replaced, which is a transient [`MoveError`], or the record cannot be read.
pub fn verify(dir: &Path) -> io::Result<()> {
    verify_at(dir, |pid, link| Some(format!("/proc/{pid}/{link}")))
}

/// The same before the processes have their files. `path_of` gets a PID and a link below `/proc/PID`, and returns another link to that file.
///
/// # Errors
/// As [`verify`].
pub fn verify_at(dir: &Path, path_of: impl Fn(i32, &str) -> Option<String>) -> io::Result<()> {
    let originals: Vec<Original> = match fs::read(dir.join(RECORD)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        bytes => postcard::from_bytes(&bytes?).map_err(io::Error::other)?,
    };
    let stores = stores("self");
    for Original { pid, link, inode } in originals {
        let Some(path) = path_of(pid, &link) else { continue };
        if inode_at(&path, &stores).is_some_and(|(found, _)| found.differs_from(inode)) {
            let name = fs::read_link(path)?;
            // A holder can learn only during the dump that a mapped file or a directory was deleted. CRIU then copies it.
            let is_copy = inode.store == Store::HomeTrees && !link.starts_with("fd/") && link != "exe" && is_deleted(&name);
            let is_stand_in = name.as_os_str().as_bytes().starts_with(b"/memfd:");
            if !is_copy && !is_stand_in {
                return Err(io::Error::other(MoveError::transient(format!("{} was replaced during the move; try again", name.display()))));
            }
        }
    }
    Ok(())
}

/// Removes the record from images that outlive their process, whose files may then come from a backup.
///
/// # Errors
/// It cannot be removed.
pub fn forget(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(RECORD)).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The working directory, the descriptors, and one mapping of each file.
fn links(pid: i32) -> Vec<String> {
    let (maps, mut seen) = (procfs::text(pid, "maps").unwrap_or_default(), BTreeSet::new());
    let mapped = procfs::maps(&maps).filter(|entry| entry.name.starts_with('/') && seen.insert((entry.device(), entry.inode())));
    let mapped = mapped.filter_map(|entry| entry.addresses()).map(|range| format!("map_files/{:x}-{:x}", range.start, range.end));
    descriptors(pid).chain(mapped).chain(["cwd".into()]).collect()
}

fn descriptors(pid: i32) -> impl Iterator<Item = String> {
    procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| format!("fd/{fd}"))
}

/// The mounts of a process that are not [`Store::Local`], by ID.
fn stores(pid: impl std::fmt::Display) -> BTreeMap<u64, Store> {
    let store = |kind: &str| match kind {
        "nfs" | "nfs4" | "ceph" | "lustre" => Some(Store::FileServer),
        crate::holder::mount::TREES => Some(Store::HomeTrees),
        _ => None,
    };
    procfs::mounts(&procfs::mountinfo(pid).unwrap_or_default())
        .filter_map(|mount| Some((mount.id.try_into().ok()?, store(mount.kind)?)))
        .collect()
}

/// The regular file or directory at `path`, and its link count. No server is asked.
fn inode_at(path: &str, stores: &BTreeMap<u64, Store>) -> Option<(Inode, u32)> {
    let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::NLINK | StatxFlags::MNT_ID;
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, wanted).ok()?;
    let inode = Inode { store: stores.get(&found.stx_mnt_id).copied().unwrap_or(Store::Local), number: found.stx_ino };
    matches!(FileType::from_raw_mode(found.stx_mode.into()), FileType::RegularFile | FileType::Directory)
        .then_some((inode, found.stx_nlink))
}

fn is_deleted(name: &Path) -> bool {
    name.as_os_str().as_bytes().ends_with(b" (deleted)")
}

#[cfg(test)]
mod tests {
    use super::Store::{FileServer, HomeTrees, Local};
    use super::*;

    #[test]
    fn only_numbers_that_both_nodes_share_are_compared() {
        let differs = |source, target, number| Inode { store: source, number: 7 }.differs_from(Inode { store: target, number });
        assert!(differs(Local, HomeTrees, 8) && differs(HomeTrees, Local, 8) && differs(FileServer, FileServer, 8));
        assert!(!differs(Local, HomeTrees, 7) && !differs(Local, Local, 8) && !differs(Local, HomeTrees, 1 << 63));
    }
}
