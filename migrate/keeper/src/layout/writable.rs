//! The directories that a job could write to at any later time. A drain hands a job over only if the new home shares all of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mosix_api::stored::layout::Layout;
use mosix_sys::procfs;

use super::{files, temporary};

/// The kernel's directories, and those whose contents end with a boot or a login.
const IGNORED: [&str; 6] = ["/proc", "/sys", "/dev", "/tmp", "/run/lock", "/run/user"];
/// File systems that are searched. Any other one counts as writable.
const LOCAL: [&str; 10] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "tmpfs", "overlay", "vfat"];
/// File systems without files of users.
const PSEUDO: [&str; 3] = ["nsfs", "rpc_pipefs", "ramfs"];
const MAX_DIRECTORIES: usize = 1000;
const TIME_LIMIT: Duration = Duration::from_secs(20);

const WRITE: u32 = 2;
const SEARCH: u32 = 1;

/// Adds the highest directories that these processes of the job could write to, for [`expect_shared`](super::expect_shared). The directories for
/// temporary files count only if the job names a path in them.
pub fn add_writable_directories(layout: &mut Layout, pids: &[i32]) -> Result<()> {
    let status = pids.iter().flat_map(|pid| procfs::text(pid, "status"));
    let groups = status.flat_map(|status| procfs::list(procfs::field(&status, "Groups").unwrap_or_default()).collect::<Vec<u32>>());
    let user = User { uid: layout.uid, groups: groups.chain([layout.gid]).collect() };
    let deadline = Instant::now() + TIME_LIMIT;
    let mut found = temporary::directories_named_by(pids);
    let table = procfs::mountinfo("self")?;
    let visible: BTreeMap<PathBuf, _> = procfs::mounts(&table).map(|mount| (mount.mount_point(), mount)).collect();
    for (top, mount) in &visible {
        if is_ignored(top) || PSEUDO.contains(&mount.kind) || mount.options.split(',').any(|option| option == "ro") {
            continue;
        }
        if LOCAL.contains(&mount.kind) {
            user.search(top, |dir| visible.contains_key(dir), deadline, &mut found)?;
        } else {
            found.push(top.clone());
        }
    }
    for dir in found {
        let described = files::possible(dir.clone());
        ensure!(described.is_some() || matches!(dir.try_exists(), Ok(false)), "cannot examine {}", dir.display());
        layout.files.extend(described);
    }
    Ok(())
}

fn is_ignored(path: &Path) -> bool {
    IGNORED.iter().any(|dir| path.starts_with(dir))
}

struct User {
    uid: u32,
    groups: BTreeSet<u32>,
}

impl User {
    /// Errs towards yes: an owner can change the mode, and an ACL may name the user.
    fn could(&self, access: u32, dir: &Path, found: &Metadata) -> bool {
        let has_acl = || rustix::fs::lgetxattr(dir, "system.posix_acl_access", &mut [0_u8; 0]).is_ok();
        [0, found.uid()].contains(&self.uid)
            || found.mode() & access != 0
            || found.mode() >> 3 & access != 0 && (self.groups.contains(&found.gid()) || has_acl())
    }

    fn search(&self, top: &Path, is_mount: impl Fn(&Path) -> bool, deadline: Instant, writable: &mut Vec<PathBuf>) -> Result<()> {
        let mut queue = VecDeque::from([top.to_owned()]);
        while let Some(dir) = queue.pop_front() {
            ensure!(Instant::now() < deadline && writable.len() < MAX_DIRECTORIES, "{} has too many directories to compare", top.display());
            let Some(found) = fs::symlink_metadata(&dir).ok().filter(|found| found.is_dir() && self.could(SEARCH, &dir, found)) else {
                continue;
            };
            if self.could(WRITE, &dir, &found) && dir != Path::new("/var/tmp") {
                writable.push(dir);
                continue;
            }
            let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
            let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path());
            queue.extend(below.filter(|dir| !is_ignored(dir) && !is_mount(dir)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_highest_reachable_and_writable_directories_are_found() {
        let top = tempfile::tempdir_in("/var/tmp").unwrap();
        let tree = [("", 0o755), ("a", 0o711), ("a/all", 0o777), ("a/all/b", 0o777), ("team", 0o770), ("own", 0o700), ("own/c", 0o777)];
        for (name, mode) in tree {
            fs::create_dir_all(top.path().join(name)).unwrap();
            fs::set_permissions(top.path().join(name), PermissionsExt::from_mode(mode)).unwrap();
        }
        let found = |groups: &[u32]| {
            let (user, mut found) = (User { uid: 4299, groups: groups.iter().copied().collect() }, Vec::new());
            user.search(top.path(), |_| false, Instant::now() + Duration::from_secs(3600), &mut found).unwrap();
            found
        };
        assert_eq!(found(&[]), [top.path().join("a/all")]);
        assert_eq!(found(&[nix::unistd::getgid().as_raw()]), ["team", "a/all"].map(|name| top.path().join(name)));
    }
}
