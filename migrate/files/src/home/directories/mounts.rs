//! Notices `mount` and `umount` at home. They change where names lead, but raise no event in any directory.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex};

use mosix_sys::procfs::{self, MountEntry};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, openat2, statx};
use rustix::io::{Errno, Result};

use super::syscalls::inode;
use crate::lock;
use crate::trees::protocol::Inode;

/// Maximum number of remembered changes.
const MAX_CHANGES: usize = 256;

/// The file reports `POLLPRI` once after each change.
static MOUNTS: LazyLock<Mutex<(Option<File>, History)>> = LazyLock::new(|| {
    let file = File::open("/proc/self/mountinfo").inspect_err(|error| tracing::warn!("guests will not see new mounts: {error}")).ok();
    let mut history = History::default();
    history.update(&procfs::mountinfo("self").unwrap_or_default());
    Mutex::new((file, history))
});

#[derive(Default)]
struct History {
    lines: BTreeSet<String>,
    /// The mount points of the last changes, the newest first.
    changed: VecDeque<PathBuf>,
    /// Counts the changes.
    version: u64,
}

impl History {
    fn update(&mut self, table: &str) {
        let lines = table.lines().map(String::from).collect();
        let changed = self.lines.symmetric_difference(&lines).filter_map(|line| MountEntry::parse(line));
        // Overlays come and go with stubs, and no guest is served home's `/proc`.
        for point in changed.filter(|one| !one.is_for_overlays()).map(|one| one.mount_point()).filter(|point| !point.starts_with("/proc")) {
            self.changed.push_front(point);
            self.version += 1;
        }
        self.changed.truncate(MAX_CHANGES);
        self.lines = lines;
    }

    fn between(&self, old: u64, new: u64) -> Option<Vec<PathBuf>> {
        (old..new).map(|version| self.changed.get(usize::try_from(self.version - 1 - version).ok()?).cloned()).collect()
    }
}

/// A number that grows when this process's mounts change. It costs one system call unless they have.
pub fn mounts_version() -> u64 {
    let (file, history) = &mut *lock(&MOUNTS);
    if file.as_ref().is_some_and(|file| poll(&mut [PollFd::new(file, PollFlags::PRI)], Some(&Timespec::default())) != Ok(0)) {
        procfs::mountinfo("self").into_iter().for_each(|table| history.update(&table));
    }
    history.version
}

/// The directories and names of the mount points that have changed between two versions. `None` if they are not all known.
pub(super) fn changed_names(old: u64, new: u64) -> Option<Vec<(Inode, Vec<u8>)>> {
    let (points, mut names) = (lock(&MOUNTS).1.between(old, new)?, Vec::new());
    for (directory, name) in points.iter().filter_map(|point| point.parent().zip(point.file_name())) {
        match cached_inode(directory) {
            Ok(directory) => names.push((directory, name.as_encoded_bytes().to_vec())),
            // The guest cannot reach it either.
            Err(Errno::NOENT | Errno::ACCESS) => {}
            Err(_) => return None,
        }
    }
    Some(names)
}

/// No file server is asked.
fn cached_inode(path: &Path) -> Result<Inode> {
    let file = openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::CACHED)?;
    Ok(inode(&statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO | StatxFlags::BTIME)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_systems_for_overlays_are_no_change() {
        let mut history = History::default();
        history.update("7 1 0:9 / /run/mosix/overlays/bpf rw - bpf mosix rw\n8 1 0:8 / /run/mosix/overlays/proc rw - proc mosix rw\n");
        assert_eq!(history.version, 0);
        history.update("9 1 0:7 / /mnt rw - tmpfs mosix rw\n");
        assert_eq!(history.version, 1);
    }

    #[test]
    fn the_last_changes_outside_proc_are_known() {
        let mut history = History::default();
        let mut update = |points: &[&str]| {
            history.update(&points.iter().map(|point| format!("7 1 0:9 / {point} rw - tmpfs none rw\n")).collect::<String>());
            [1, 3].map(|old| history.between(old, history.version))
        };
        update(&["/"]);
        assert_eq!(update(&["/", "/proc/7/stat"])[0], Some(vec![]));
        update(&["/", "/a"]);
        assert_eq!(update(&["/", "/b"]), [Some(["/a", "/a", "/b"].map(PathBuf::from).into()), Some(vec!["/b".into()])]);
        (0..MAX_CHANGES).for_each(|count| drop(update(&[&format!("/{count}")])));
        assert_eq!(update(&[]), [None, None]);
    }
}
