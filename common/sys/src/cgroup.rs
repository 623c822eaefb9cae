//! The interface files of a cgroup v2: its processes and its freezer. Errors are the kernel's own.
//!
//! Unlike SIGSTOP the freezer is invisible to the parent, and a frozen thread still answers ptrace: it reports its
//! stop without ever going back to its program.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::procfs::{self, MountEntry};

/// One cgroup directory.
#[derive(Debug, Clone)]
pub struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Refers to a directory, which need not exist.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether the cgroup or one of its descendants has processes.
    pub fn is_populated(&self) -> io::Result<bool> {
        self.has_line("cgroup.events", "populated 1")
    }

    /// Whether the cgroup was told to freeze; its tasks may not yet be at rest.
    pub fn is_freezing(&self) -> io::Result<bool> {
        self.has_line("cgroup.freeze", "1")
    }

    /// Whether all tasks in it have come to rest.
    fn is_frozen(&self) -> io::Result<bool> {
        self.has_line("cgroup.events", "frozen 1")
    }

    /// Whether other cgroups hang below it, which freeze and thaw with it.
    pub fn has_children(&self) -> io::Result<bool> {
        Ok(!self.has_line("cgroup.stat", "nr_descendants 0")?)
    }

    fn has_line(&self, file: &str, wanted: &str) -> io::Result<bool> {
        Ok(std::fs::read_to_string(self.dir.join(file))?.lines().any(|line| line == wanted))
    }

    /// Opens a file of the cgroup on which to take a flock(2). Only root can open it, so no user can hold that lock.
    pub fn lock_file(&self) -> io::Result<std::fs::File> {
        std::fs::File::options().write(true).open(self.dir.join("cgroup.kill"))
    }

    /// Processes in it.
    pub fn processes(&self) -> io::Result<Vec<i32>> {
        Ok(procfs::list(&std::fs::read_to_string(self.dir.join("cgroup.procs"))?).collect())
    }

    /// Processes in it and in its descendants.
    pub fn all_processes(&self) -> Vec<i32> {
        let below =
            std::fs::read_dir(&self.dir).into_iter().flatten().flatten().filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
        below.flat_map(|entry| Self::new(entry.path()).all_processes()).chain(self.processes().unwrap_or_default()).collect()
    }

    /// Lets all tasks resume.
    pub fn thaw(&self) -> io::Result<()> {
        std::fs::write(self.dir.join("cgroup.freeze"), "0")
    }

    /// Returns when every task is *marked*: none returns to its program any more, though some may not yet be at rest.
    pub fn freeze(&self) -> io::Result<()> {
        std::fs::write(self.dir.join("cgroup.freeze"), "1")
    }

    /// Waits until all tasks are at rest; false if they are not within `limit`.
    pub fn wait_frozen(&self, limit: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + limit;
        while !self.is_frozen()? {
            if Instant::now() > deadline {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(true)
    }
}

/// Mount point, root inside the hierarchy, and controllers (none for v2) of a cgroup mount.
fn hierarchy(mount: MountEntry<'_>) -> Option<(PathBuf, PathBuf, Vec<&str>)> {
    let controllers = match mount.kind {
        "cgroup2" => Vec::new(),
        "cgroup" => mount.super_options.split(',').collect(),
        _ => return None,
    };
    Some((mount.mount_point(), mount.root(), controllers))
}

/// The directories of the cgroups in the text of `/proc/PID/cgroup`. Hierarchies that are not mounted are omitted.
pub fn directories(groups: &str, mountinfo: &str) -> Vec<PathBuf> {
    let mounts: Vec<_> = procfs::mounts(mountinfo).filter_map(hierarchy).collect();
    let one = |line: &str| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next()?, fields.next()?);
        let wanted: Vec<&str> = controllers.split(',').filter(|name| !name.is_empty()).collect();
        let (mount, root, _) = mounts
            .iter()
            .find(|(_, _, have)| if wanted.is_empty() { have.is_empty() } else { wanted.iter().all(|name| have.contains(name)) })?;
        let inside = Path::new(path).strip_prefix(root).ok()?;
        Some(mount.join(inside))
    };
    groups.lines().filter_map(one).collect()
}

/// The mount points of all hierarchies, of either version.
pub fn mount_points(mountinfo: &str) -> Vec<PathBuf> {
    procfs::mounts(mountinfo).filter_map(hierarchy).map(|(mount, ..)| mount).collect()
}
