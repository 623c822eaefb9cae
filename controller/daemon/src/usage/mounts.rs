//! Mounts overlays on files in `/proc/PID`.
//!
//! While there are any, the folder `state_dir/overlays` has two mounts. `bpf` is where an overlay is created. `proc` is a `/proc` without overlays: it has the
//! original files, and without one such mount the kernel would refuse a new `/proc` to every user namespace (rootless containers, Flatpak).

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use mosix_config::{CgroupRoots, Config};
use mosix_probe::Overlays;
use mosix_probe::overlay::File;
use mosix_sys::procfs;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// By which overlays are known in the mount table.
const SOURCE: &str = procfs::MountEntry::OVERLAY_SOURCE;
const FILE_SYSTEMS: [&str; 2] = ["bpf", "proc"];

pub(super) struct Mounts {
    dir: PathBuf,
    /// That of the guests is locked by shims while they put processes into a freezer.
    cgroups: Option<CgroupRoots>,
}

impl Mounts {
    pub(super) fn new(config: &Config) -> Self {
        Self { dir: config.state_dir.join("overlays"), cgroups: config.cgroup_roots().ok() }
    }

    /// Mounts the two file systems, unless they are there.
    pub(super) fn prepare(&self) -> io::Result<()> {
        for kind in FILE_SYSTEMS {
            let dir = self.dir.join(kind);
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            if device(&dir)? == device(&self.dir)? {
                mount(Some(SOURCE), &dir, Some(kind), MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, None::<&str>)?;
            }
        }
        Ok(())
    }

    /// The kernel's own file.
    pub(super) fn original(&self, pid: i32, file: File) -> io::Result<Vec<u8>> {
        fs::read(self.dir.join(format!("proc/{pid}/{}", file.name())))
    }

    /// Mounts the missing overlays of a stub, unless it is being dumped with its parent: CRIU needs the original files.
    pub(super) fn cover(&self, pid: i32, overlays: &Overlays) -> io::Result<()> {
        let place = |file: File| PathBuf::from(format!("/proc/{pid}/{}", file.name()));
        let (new, bpf) = (self.dir.join("bpf/new"), device(&self.dir.join("bpf"))?);
        let missing: Vec<File> = File::ALL.into_iter().filter(|file| device(&place(*file)).is_ok_and(|found| found != bpf)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        // A shim removes the overlays of a stub while it holds this lock, and has moved it into a freezer when it lets go.
        let roots = self.cgroups.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let turn = mosix_sys::cgroup::Cgroup::new(&roots.guests).lock_file()?;
        if turn.try_lock().is_err() || roots.all().iter().any(|root| is_in_freezer(root, pid)) {
            return Ok(());
        }
        for file in missing {
            overlays.create(pid.unsigned_abs(), file, &new)?;
            let mounted = fs::set_permissions(&new, Permissions::from_mode(0o444))
                .and_then(|()| Ok(mount(Some(&new), &place(file), None::<&str>, MsFlags::MS_BIND, None::<&str>)?));
            // The mount keeps the file.
            fs::remove_file(&new).and(mounted)?;
        }
        Ok(())
    }

    /// Removes all mounts.
    pub(super) fn clear(&self) {
        if !self.dir.exists() {
            return;
        }
        let table = procfs::text("self", "mountinfo").unwrap_or_default();
        let own = FILE_SYSTEMS.map(|kind| self.dir.join(kind));
        for place in table.lines().filter_map(overlay_in).map(Path::new).chain(own.iter().map(PathBuf::as_path)) {
            // Its process may have ended, and the folders may be no mounts.
            let _ = umount2(place, MntFlags::MNT_DETACH);
        }
        own.iter().chain([&self.dir]).for_each(|dir| drop(fs::remove_dir(dir)));
    }
}

fn device(path: &Path) -> io::Result<u64> {
    Ok(fs::metadata(path)?.dev())
}

fn is_in_freezer(root: &Path, pid: i32) -> bool {
    let mut freezers =
        fs::read_dir(root).into_iter().flatten().flatten().filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"home-"));
    freezers.any(|entry| mosix_criu::freezer::Freezer::known(entry.path()).members().contains(&pid))
}

/// The mount point, if this line of `mountinfo` is that of an overlay.
fn overlay_in(line: &str) -> Option<&str> {
    let (mount, file_system) = line.split_once(" - ")?;
    let is_ours = file_system.split(' ').take(2).eq(["bpf", SOURCE]);
    mount.split(' ').nth(4).filter(|place| is_ours && place.starts_with("/proc/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overlays_are_taken_for_ours() {
        assert_eq!(overlay_in("90 25 0:51 /new//deleted /proc/77/stat rw shared:9 - bpf mosix rw"), Some("/proc/77/stat"));
        for other in ["89 28 0:51 / /run/mosix/overlays/bpf rw - bpf mosix rw", "91 25 0:60 /x /proc/77/stat rw - fuse.lxcfs lxcfs rw", ""]
        {
            assert_eq!(overlay_in(other), None);
        }
    }
}
