//! Finds the files that the guest uses and that others have renamed at home. The guest's kernel still has their old names, by which no copy could open them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mosix_sys::procfs;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::attributes::PATH_AT_HOME;
use crate::trees::nameless::{Nameless, pin};

/// The files in home's trees whose old names do not lead to them any more. Deleted files are left out.
#[derive(Debug, Default)]
pub struct Misnamed {
    /// Present paths, by CRIU's names of the files (`file[MNT:INODE]`).
    pub renamed: BTreeMap<String, PathBuf>,
    /// Those whose names were deleted while they have others, which are unknown.
    pub unlinked: Vec<Nameless>,
}

/// Only the [renamed](Misnamed::renamed) ones of [`misnamed_files`].
pub fn renamed_files(pids: &[i32], device: u64) -> BTreeMap<String, PathBuf> {
    misnamed_files(pids, device).renamed
}

/// Searches the descriptors, mappings and working directories of these processes. `device` is that of the served trees.
pub fn misnamed_files(pids: &[i32], device: u64) -> Misnamed {
    pin_misnamed_files(pids, device).0
}

/// The same, with descriptors that keep other files from getting the inode numbers in the keys. The processes may be running.
pub fn pin_misnamed_files(pids: &[i32], device: u64) -> (Misnamed, Vec<OwnedFd>) {
    let (mut seen, mut misnamed, mut pins) = (BTreeSet::new(), Misnamed::default(), Vec::new());
    for (pin, link) in pids.iter().flat_map(|pid| links(*pid, device)).flat_map(pin) {
        // No other file system is asked anything.
        let Some((mount, file)) = identity(Path::new(&link), AtFlags::STATX_DONT_SYNC).filter(|(_, file)| file.0 == device) else {
            continue;
        };
        let Ok(old) = std::fs::read_link(&link) else { continue };
        let leads_there = |path: &Path| identity(path, AtFlags::SYMLINK_NOFOLLOW).is_some_and(|(_, found)| found == file);
        if !seen.insert((mount, file, old.clone())) || leads_there(&old) {
            continue;
        }
        let mut path = [0; libc::PATH_MAX as usize];
        let Ok(length) = rustix::fs::getxattr(&link, PATH_AT_HOME, &mut path[..]) else { continue };
        let path = Path::new(OsStr::from_bytes(&path[..length]));
        let key = key(mount, file.1);
        if leads_there(path) {
            misnamed.renamed.insert(key, path.to_owned());
        } else if std::fs::metadata(&link).is_ok_and(|found| found.is_file() && found.nlink() > 0) {
            misnamed.unlinked.extend(Nameless::at(&link, Some(key)));
        } else {
            continue;
        }
        pins.push(pin);
    }
    (misnamed, pins)
}

/// CRIU's name of the file behind a link in `/proc`.
pub(crate) fn key_at(link: &Path) -> Option<String> {
    identity(link, AtFlags::STATX_DONT_SYNC).map(|(mount, (_, inode))| key(mount, inode))
}

fn key(mount: u64, inode: u64) -> String {
    format!("file[{mount:x}:{inode:x}]")
}

/// The nodes of a process's descriptors, mappings and working directory. `device` is that of the served trees.
pub(super) fn used_nodes(pid: i32, device: u64) -> impl Iterator<Item = u64> {
    let files = links(pid, device).into_iter().filter_map(|link| identity(Path::new(&link), AtFlags::STATX_DONT_SYNC));
    files.filter_map(move |(_, (own, node))| (own == device).then_some(node))
}

fn links(pid: i32, device: u64) -> Vec<String> {
    let (maps, mut inodes) = (procfs::text(pid, "maps").unwrap_or_default(), BTreeSet::new());
    let mapped = procfs::maps(&maps).filter(|mapping| mapping.device() == Some(device) && inodes.insert(mapping.inode()));
    let open = procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| format!("/proc/{pid}/fd/{fd}"));
    open.chain(mapped.map(|mapping| mapping.link(pid))).chain([format!("/proc/{pid}/cwd")]).collect()
}

/// Mount ID, device and inode number.
fn identity(path: &Path, flags: AtFlags) -> Option<(u64, (u64, u64))> {
    let found = statx(CWD, path, flags, StatxFlags::INO | StatxFlags::MNT_ID).ok()?;
    Some((found.stx_mnt_id, (libc::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino)))
}
