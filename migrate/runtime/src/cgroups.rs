//! The cgroups of a process, as folders, so that it can be returned to them.
//!
//! Until then an [`Occupant`] keeps each cgroup populated: systemd ends a service, scope or session whose cgroup becomes empty, and removes
//! the cgroup with its limits. A freezer inside the cgroup would do as well, but systemd allows others to create cgroups only in delegated
//! units.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::thread::Builder;
use std::time::Duration;

use mosix_criu::freezer::{Freezer, enter_cgroup};
use mosix_stub::stub_image::stub_image;
use mosix_sys::{bookings, cgroup, procfs};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::sys;

/// The cgroups of a process in all mounted hierarchies.
#[derive(Debug, Clone, Default)]
pub struct Membership(Vec<PathBuf>);

impl Membership {
    /// Reads the cgroups of `pid`; omits hierarchies that are not mounted here.
    pub fn of(pid: i32) -> Self {
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let mounts = procfs::mountinfo("self").unwrap_or_default();
        Self(cgroup::directories(&groups, &mounts))
    }

    /// Returns a process to its cgroups. Failures, e.g. because a cgroup was removed meanwhile, are logged.
    pub fn restore(&self, pid: i32) {
        for dir in &self.0 {
            if let Err(error) = enter_cgroup(dir, pid)
                && Path::new(&format!("/proc/{pid}")).exists()
            {
                tracing::warn!("{error}");
            }
        }
    }

    /// Whether one of the cgroups is `dir` or below it.
    pub fn is_within(&self, dir: &Path) -> bool {
        self.0.iter().any(|own| own.starts_with(dir))
    }

    /// Cgroups that report when they become empty: those of version 1 and the root of version 2 do not.
    pub fn watched(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.iter().filter(|dir| dir.join("cgroup.events").exists())
    }

    /// Keeps only the hierarchies that contain one of `dirs`.
    pub fn touched_by<'a>(self, dirs: impl Iterator<Item = &'a PathBuf> + Clone, mounts_of: &Mounts) -> Self {
        let touched = |own: &PathBuf| dirs.clone().any(|dir| mounts_of.same(own, dir));
        Self(self.0.into_iter().filter(touched).collect())
    }
}

/// An idle process that keeps a cgroup populated. It is killed when this is dropped or the shim exits.
#[derive(Debug)]
pub struct Occupant(OwnedFd);

impl Occupant {
    /// Starts an occupant in the cgroup `dir`.
    ///
    /// # Errors
    /// The process cannot be started, or the cgroup is gone.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let (sender, receiver) = sync_channel(1);
        // The kernel kills the process when the thread that started it ends, so this thread does nothing else.
        Builder::new().name("occupant".into()).spawn(move || match start_stub() {
            Ok((mut child, handle)) => {
                let _ = sender.send(Ok((child.id().cast_signed(), handle)));
                let _ = child.wait();
            }
            Err(error) => drop(sender.send(Err(error))),
        })?;
        let (pid, handle) = receiver.recv().map_err(io::Error::other)??;
        let occupant = Self(handle);
        enter_cgroup(dir, pid)?;
        Ok(occupant)
    }
}

impl Drop for Occupant {
    fn drop(&mut self) {
        // It may have been killed together with the rest of its cgroup.
        let _ = pidfd_send_signal(&self.0, Signal::KILL);
    }
}

/// Runs the stub program, which has 185 bytes: its memory is charged to the cgroup.
fn start_stub() -> io::Result<(Child, OwnedFd)> {
    let mut program = File::from(memfd_create("mosix-occupant", MemfdFlags::CLOEXEC)?);
    program.write_all(&stub_image())?;
    let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    command.arg0("mosix-occupant").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = sys::end_with_this_thread(&mut command).spawn()?;
    match pidfd_open(Pid::from_child(&child), PidfdFlags::empty()) {
        Ok(handle) => Ok((child, handle)),
        Err(error) => {
            let _ = child.kill().and_then(|()| child.wait());
            Err(error.into())
        }
    }
}

/// Mount points of the cgroup hierarchies.
pub struct Mounts(Vec<PathBuf>);

impl Mounts {
    /// Reads the mount points from `/proc/self/mountinfo`.
    pub fn read() -> Self {
        let text = procfs::mountinfo("self").unwrap_or_default();
        Self(cgroup::mount_points(&text))
    }

    fn same(&self, a: &Path, b: &Path) -> bool {
        let mount =
            |path: &Path| self.0.iter().filter(|mount| path.starts_with(mount)).max_by_key(|mount| mount.as_os_str().len()).cloned();
        mount(a).is_some_and(|found| Some(found) == mount(b))
    }
}

/// Limit for the kernel to empty a freezer. With the memory of a large process, or on an overloaded machine, it needs seconds.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(60);

/// Removes a freezer whose processes were killed. Blocks until it is empty.
pub fn remove_when_empty(freezer: &Freezer) {
    if let Err(error) = bookings::book(freezer.dir()) {
        tracing::warn!("`mosixctl usage` lacks CPU time of {}: {error}", freezer.dir().display());
    }
    if !freezer.remove_within(EMPTY_TIMEOUT) {
        tracing::warn!("cannot remove {}, which contains {:?}", freezer.dir().display(), freezer.members());
    }
}

/// Runs [`remove_when_empty`] for each freezer in a new thread. If no thread can be started, they stay until the next start of the node's shim.
pub fn remove_in_background(freezers: Vec<Freezer>) {
    let _ = Builder::new().name("cgroup".into()).spawn(move || freezers.iter().for_each(remove_when_empty));
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "30 29 0:26 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n\
                          31 29 0:27 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                          32 29 0:28 / /proc rw - proc proc rw\n";

    #[test]
    fn both_versions_are_found() {
        let dirs = cgroup::directories("3:cpu:/lab/pvn1\n2:memory:/x\n0::/user.slice\n", MOUNTS);
        assert_eq!(dirs, [PathBuf::from("/sys/fs/cgroup/cpu/lab/pvn1"), PathBuf::from("/sys/fs/cgroup/unified/user.slice")]);
    }

    #[test]
    fn an_occupant_exits_when_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (occupied, other) = (dir.path().join("kept"), dir.path().join("other"));
        [&occupied, &other].into_iter().for_each(|group| std::fs::create_dir(group).unwrap());
        std::fs::write(occupied.join("cgroup.events"), "populated 1\n").unwrap();
        assert_eq!(Membership(vec![other, occupied.clone()]).watched().collect::<Vec<_>>(), [&occupied]);
        let occupant = Occupant::of(&occupied).unwrap();
        let pid = std::fs::read_to_string(occupied.join("cgroup.procs")).unwrap();
        let process = PathBuf::from(format!("/proc/{pid}"));
        assert!(process.exists());
        drop(occupant);
        while process.exists() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn only_touched_hierarchies_are_put_back() {
        let mounts = Mounts(vec!["/sys/fs/cgroup/cpu".into(), "/sys/fs/cgroup/unified".into()]);
        let all = Membership(vec!["/sys/fs/cgroup/cpu/a".into(), "/sys/fs/cgroup/unified/b".into()]);
        let touched = [PathBuf::from("/sys/fs/cgroup/unified/mosix/x")];
        assert_eq!(all.touched_by(touched.iter(), &mounts).0, [PathBuf::from("/sys/fs/cgroup/unified/b")]);
    }
}
