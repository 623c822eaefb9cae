//! Finds the files that the guest uses and that others have renamed at home. The guest's kernel still has their old names, by which no copy could open them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use mosix_sys::procfs;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::attributes::PATH_AT_HOME;

/// The present paths of such files among the descriptors, mappings and working directories of these processes, by CRIU's names of them
/// (`file[MNT:INODE]`). `device` is that of the served trees. Deleted files are left out.
pub fn renamed_files(pids: &[i32], device: u64) -> BTreeMap<String, PathBuf> {
    let (mut seen, mut renamed) = (BTreeSet::new(), BTreeMap::new());
    for link in pids.iter().flat_map(|pid| links(*pid, device)) {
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
        if leads_there(path) {
            renamed.insert(format!("file[{mount:x}:{:x}]", file.1), path.to_owned());
        }
    }
    renamed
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
