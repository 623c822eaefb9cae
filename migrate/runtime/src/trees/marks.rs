//! Identifies what this node has at a path, for the comparison with another node. May block on a file server.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use antidote::Mutex;
use mosix_eligibility::facts::Mount;
use mosix_protocol::peer::TreeMark;
use mosix_sys::procfs;
use rustix::fs::{Mode, OFlags};

/// Maximum number of cached marks.
const MAX_CACHED: usize = 1024;

/// The marks of the last scan, with the mount table at that time. Which file system a path leads to changes only with that table.
static CACHE: Mutex<(String, BTreeMap<String, TreeMark>)> = Mutex::new((String::new(), BTreeMap::new()));

/// This node's mounts at one moment.
pub(super) struct Scan {
    table: String,
    boot: String,
    marks: BTreeMap<String, TreeMark>,
    /// The FUSE mounts of other users than root.
    of_users: Vec<PathBuf>,
    /// Without those that later mounts hide.
    pub(super) mounts: Vec<Mount>,
}

impl Scan {
    pub(super) fn new() -> Self {
        let table = procfs::mountinfo("self").unwrap_or_default();
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned();
        let cache = CACHE.lock();
        let marks = if cache.0 == table { cache.1.clone() } else { BTreeMap::new() };
        drop(cache);
        let is_users = |options: &str| options.split(',').any(|option| option.strip_prefix("user_id=").is_some_and(|uid| uid != "0"));
        let of_users = procfs::mounts(&table).filter(|mount| is_users(mount.super_options)).map(|mount| mount.mount_point()).collect();
        Self { mounts: visible(&table), of_users, table, boot, marks }
    }

    /// Whether a user runs the file server of this mount point, and so could keep a scan waiting.
    pub(super) fn is_users(&self, path: &str) -> bool {
        self.of_users.iter().any(|mount| Path::new(path).starts_with(mount))
    }

    pub(super) fn mark(&mut self, path: &str) -> TreeMark {
        if self.is_users(path) {
            return TreeMark::Unusable;
        }
        if let Some(mark) = self.marks.get(path) {
            return mark.clone();
        }
        let Some(mark) = self.find(path) else { return TreeMark::Unusable };
        if self.marks.len() < MAX_CACHED {
            self.marks.insert(path.to_owned(), mark.clone());
        }
        mark
    }

    fn find(&self, path: &str) -> Option<TreeMark> {
        // The guest's processes have paths without symbolic links.
        fs::canonicalize(path).ok().filter(|found| found == Path::new(path) && !self.boot.is_empty())?;
        let file = fs::File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?);
        let found = file.metadata().ok()?;
        Some(TreeMark::Folder { boot: self.boot.clone(), device: found.dev(), inode: found.ino() })
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        *CACHE.lock() = (std::mem::take(&mut self.table), std::mem::take(&mut self.marks));
    }
}

/// The mounts of a `mountinfo` that their paths lead to.
fn visible(table: &str) -> Vec<Mount> {
    let all: BTreeMap<i32, (i32, Mount)> = procfs::mounts(table).map(|entry| (entry.id, (entry.parent, entry.into()))).collect();
    let places: BTreeMap<(i32, &Path), i32> = all.iter().map(|(id, (parent, mount))| ((*parent, Path::new(&mount.path)), *id)).collect();
    let root = all.iter().find(|(id, (parent, mount))| mount.path == "/" && (parent == *id || !all.contains_key(parent)));
    // Walks a path as the kernel does: at each directory to the topmost mount. A chroot has no line for its root.
    let leads_to = |path: &Path| {
        let mut at = *root?.0;
        for directory in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            while let Some(above) = places.get(&(at, directory)).filter(|above| **above != at) {
                at = *above;
            }
        }
        Some(at)
    };
    let is_visible = |id: i32, mount: &Mount| leads_to(Path::new(&mount.path)).is_none_or(|found| found == id);
    all.iter().filter(|(id, (_, mount))| is_visible(**id, mount)).map(|(_, (_, mount))| mount.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_mounts_are_left_out() {
        let mounts = [
            (3, 2, "/media/old", "ext4"),
            (2, 1, "/", "ext4"),
            (4, 2, "/media", "tmpfs"),
            (5, 4, "/media", "xfs"),
            (6, 5, "/media/a", "nfs"),
        ];
        let table = mounts.map(|(id, parent, path, kind)| format!("{id} {parent} 0:1 / {path} rw - {kind} none rw\n")).concat();
        let found: Vec<String> = visible(&table).into_iter().map(|mount| format!("{} {}", mount.path, mount.kind)).collect();
        assert_eq!(found, ["/ ext4", "/media xfs", "/media/a nfs"]);
    }

    #[test]
    fn a_path_with_a_symbolic_link_is_unusable() {
        let directory = tempfile::tempdir().unwrap();
        let real = directory.path().canonicalize().unwrap();
        std::os::unix::fs::symlink(&real, real.join("link")).unwrap();
        let mut scan = Scan::new();
        assert!(matches!(scan.mark(real.to_str().unwrap()), TreeMark::Folder { .. }));
        assert_eq!(scan.mark(real.join("link").to_str().unwrap()), TreeMark::Unusable);
    }
}
