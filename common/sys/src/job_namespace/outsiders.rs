//! Shows a shim in a job's namespace which files the node's other processes use. Its own `/proc` lacks these processes, so that the job would
//! seem to be alone with every file.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::MAX_DEPTH;
use crate::procfs;

/// Maximum number of searches for processes that were forked meanwhile.
const MAX_ROUNDS: usize = 8;

static NODE_PROC: OnceLock<OwnedFd> = OnceLock::new();

/// A descriptor or a mapping of a process outside the caller's namespace.
#[derive(Debug, Clone)]
pub struct FileUse {
    /// Device and inode number.
    pub file: (u64, u64),
    /// The PID on the node, for messages. In the caller's namespace it means another process, or none.
    pub outer_pid: i32,
    /// `None` for a mapping.
    pub fd: Option<i32>,
    /// The file is open for reading.
    pub reads: bool,
    /// The file is open for writing.
    pub writes: bool,
}

/// Declares that this process runs in a job's namespace. `node_proc` is the directory `/proc` of the node. Only the first call counts.
pub fn watch(node_proc: OwnedFd) {
    let _ = NODE_PROC.set(node_proc);
}

/// Whether [`watch`] was called.
#[must_use]
pub fn exist() -> bool {
    NODE_PROC.get().is_some()
}

/// All uses of these files, given by device and inode number. Empty, at no cost, unless outsiders [`exist`].
pub fn uses(files: impl IntoIterator<Item = (u64, u64)>) -> Vec<FileUse> {
    let Some(node_proc) = NODE_PROC.get() else { return Vec::new() };
    let search = Search { root: format!("thread-self/fd/{}", node_proc.as_raw_fd()), files: files.into_iter().collect() };
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for _ in 0..MAX_ROUNDS {
        let mut pids = procfs::numbers(&format!("/proc/{}", search.root)).unwrap_or_default();
        pids.retain(|pid| seen.insert(*pid));
        if pids.is_empty() || search.files.is_empty() {
            break;
        }
        found.extend(pids.into_iter().flat_map(|pid| search.uses_by(pid)).filter(|used| search.is_outside(used.outer_pid)));
    }
    found
}

struct Search {
    /// The node's `/proc`, relative to the caller's.
    root: String,
    files: BTreeSet<(u64, u64)>,
}

impl Search {
    fn uses_by(&self, pid: i32) -> Vec<FileUse> {
        let (dir, tid) = (format!("{}/{pid}", self.root), crate::fd_table::owner_in(&self.root, pid));
        // Descriptors first: a file is mapped before it is closed.
        let fds = procfs::fds(format!("{dir}/task/{tid}")).unwrap_or_default().into_iter();
        let mut found: Vec<FileUse> = fds.filter_map(|fd| self.examine(pid, &format!("task/{tid}/fd/{fd}"), Some(fd))).collect();
        let maps = procfs::text(&dir, "maps").unwrap_or_default();
        let mappings = procfs::maps(&maps).filter(|mapping| self.files.iter().any(|file| mapping.inode() == Some(file.1)));
        let ranges = mappings.filter_map(|mapping| mapping.addresses());
        found.extend(ranges.filter_map(|range| self.examine(pid, &format!("map_files/{:x}-{:x}", range.start, range.end), None)));
        found
    }

    fn examine(&self, outer_pid: i32, name: &str, fd: Option<i32>) -> Option<FileUse> {
        let link = format!("/proc/{}/{outer_pid}/{name}", self.root);
        // No file server is asked.
        let status = statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        let file = *self.files.get(&(libc::makedev(status.stx_dev_major, status.stx_dev_minor), status.stx_ino))?;
        let mode = fs::symlink_metadata(&link).ok()?.mode();
        let used = FileUse { file, outer_pid, fd, reads: mode & libc::S_IRUSR != 0, writes: mode & libc::S_IWUSR != 0 };
        (used.reads || used.writes).then_some(used)
    }

    /// Whether a process lives, and neither it nor an ancestor is in the caller's PID namespace.
    fn is_outside(&self, pid: i32) -> bool {
        let own = fs::read_link("/proc/self/ns/pid").ok();
        let is_inside = |pid: i32| fs::read_link(format!("/proc/{}/{pid}/ns/pid", self.root)).ok() == own;
        let parent = |pid: &i32| procfs::Stat::read(format!("{}/{pid}", self.root)).ok()?.ppid();
        !std::iter::successors(Some(pid), parent).take(MAX_DEPTH).any(is_inside) && parent(&pid).is_some()
    }
}
