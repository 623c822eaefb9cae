//! Home's directory trees at their places in the guest's mount namespace.
//!
//! If home's root directory is served, it becomes the guest's root, and what [`mosix_protocol::agent::paths`] takes from the holder is mounted on it. Nothing is
//! created on the holder's disks. The server of the file system keeps the holder's root, so it never waits for itself.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_files::trees::{declare_home_only, declare_mount_points};
use mosix_files::{Mount, is_local};
use mosix_protocol::agent::container::Container;
use mosix_protocol::agent::paths::{Class, class_of};
use mosix_protocol::agent::{Setup, Trees};
use nix::mount::{MntFlags, umount2};
use nix::unistd::{chroot, fchdir};
use rustix::fs::{Access, AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, accessat, openat2, statx};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::layout::{Layout, Origin};
use super::served::READ_AHEAD_KIB;
use crate::{sys, workshop};

/// The holder's system directories in the guest's mount namespace.
#[derive(Default)]
pub(super) struct SystemMounts(Vec<(PathBuf, OwnedFd)>);

impl SystemMounts {
    /// Makes them read-only. Not before the restore has ended: CRIU creates deleted libraries there, and removes them again.
    pub(super) fn protect(&mut self) -> Result<()> {
        for (path, mount) in self.0.drain(..) {
            sys::set_read_only(mount.as_fd()).with_context(|| format!("cannot make this node's {} read-only", path.display()))?;
        }
        Ok(())
    }
}

/// A mount that is not attached yet.
struct Detached<'a> {
    path: &'a Path,
    origin: &'a Origin,
    mount: OwnedFd,
    is_directory: bool,
}

/// The layout for these trees on this node.
pub(super) fn layout(trees: &Trees, container: Option<&Container>) -> Layout {
    let exists = |path: &Path| fs::symlink_metadata(path).is_ok();
    container.map_or_else(|| Layout::new(&trees.folders, exists), |container| Layout::of_container(&trees.folders, container, exists))
}

/// For a guest at home: makes the mounts of its container the root directory, with the guest's own processes and terminals.
pub(crate) fn enter_container(root: OwnedFd, setup: &mut Setup) -> Result<()> {
    super::node_files::keep(setup)?;
    let own = ["/proc", "/dev/pts"].map(|path| clone(Path::new(path), OpenTreeFlags::AT_RECURSIVE).map(|mount| (path, mount)));
    move_mount(&root, "", CWD, "/", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).context("cannot mount the container's root directory")?;
    fchdir(&root).and_then(|()| chroot(".")).context("cannot enter the container's root directory")?;
    for mount in own {
        let (path, mount) = mount?;
        move_mount(mount, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).with_context(|| format!("cannot mount {path}"))?;
    }
    Ok(())
}

/// This node's directories in the layout whose device number may differ from home's.
pub(super) fn direct(layout: &Layout) -> Vec<String> {
    // A local file system that is proved to be home's has home's number: both nodes run on one kernel.
    let may_differ = |(path, origin): &(&Path, &Origin)| {
        let Origin::Holder { read_only, .. } = origin else { return false };
        let opened = || rustix::fs::open(*path, OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
        class_of(path, libc::S_IFDIR) != Class::Local && opened().is_ok_and(|directory| *read_only || !is_local(directory))
    };
    layout.mounts().filter(may_differ).map(|(path, _)| path.to_string_lossy().into_owned()).collect()
}

/// Mounts the trees. The file system must be served by another process, and the workshop must exist.
pub(super) fn show(system: &Mount, layout: &Layout) -> Result<SystemMounts> {
    let mut detached = clone_served(system, layout)?;
    for (path, origin) in layout.mounts() {
        if let Origin::Holder { source, .. } = origin {
            let flags = OpenTreeFlags::AT_RECURSIVE | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
            let mount = clone(source, flags).with_context(|| format!("cannot keep this node's {}", source.display()))?;
            detached.insert(path, Detached::new(path, origin, mount)?);
        }
    }
    let new_root = detached.remove(Path::new("/")).map(|root| root.mount);
    if let Some(root) = &new_root {
        move_mount(root, "", CWD, "/", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).context("cannot mount home's root directory")?;
    }
    // Absolute paths still begin at the holder's root, below the new mount.
    let root = new_root.map_or_else(|| rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()), Ok)?;
    let mut by_parent: BTreeMap<&Path, Vec<Detached<'_>>> = BTreeMap::new();
    for mount in detached.into_values() {
        by_parent.entry(mount.path.parent().unwrap_or(mount.path)).or_default().push(mount);
    }
    let mut system_mounts = Vec::new();
    for (parent, mounts) in by_parent {
        let is_attached = attach(&root, parent, layout.is_served(parent), &mounts)
            .with_context(|| format!("cannot mount home's directories in {}", parent.display()))?;
        let is_system = |mount: &Detached<'_>| is_attached && matches!(mount.origin, Origin::Holder { read_only: true, .. });
        system_mounts.extend(mounts.into_iter().filter(is_system).map(|mount| (mount.path.to_owned(), mount.mount)));
    }
    fchdir(&root).and_then(|()| chroot(".")).context("cannot enter the guest's root directory")?;
    Ok(SystemMounts(system_mounts))
}

/// Makes the directories of a container that only home can show a recall. Follows [`show`].
pub(super) fn guard(container: &Container) -> Result<()> {
    for path in container.home_only.iter().map(Path::new) {
        let (parent, name) = path.parent().zip(path.file_name()).with_context(|| format!("{} has no parent", path.display()))?;
        rustix::fs::open(parent, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(io::Error::from)
            .and_then(|parent| declare_home_only(parent, name.as_bytes()))
            .with_context(|| format!("cannot watch for uses of {}", path.display()))?;
    }
    Ok(())
}

/// A mount for each served tree.
fn clone_served<'a>(system: &Mount, layout: &'a Layout) -> Result<BTreeMap<&'a Path, Detached<'a>>> {
    // Only what is mounted somewhere can be mounted in parts.
    let whole = workshop::path("trees");
    fs::create_dir(&whole)?;
    system.attach(&whole).context("cannot mount home's directories")?;
    // Without it more requests go home.
    let _ = system.read_ahead(READ_AHEAD_KIB);
    let mut detached = BTreeMap::new();
    for (number, (path, origin)) in layout.mounts().filter(|(_, origin)| **origin == Origin::Home).enumerate() {
        let mount = match clone(&whole.join(number.to_string()), OpenTreeFlags::AT_SYMLINK_NOFOLLOW) {
            // The guest's user cannot reach this path at home, and so cannot reach it in a tree that is the same here.
            Err(Errno::ACCESS) if path.parent().is_some_and(|parent| parent != Path::new("/")) => continue,
            result => result.with_context(|| format!("cannot mount home's {}", path.display()))?,
        };
        detached.insert(path, Detached::new(path, origin, mount)?);
    }
    umount2(&whole, MntFlags::MNT_DETACH)?;
    fs::remove_dir(&whole)?;
    Ok(detached)
}

fn clone(path: &Path, flags: OpenTreeFlags) -> rustix::io::Result<OwnedFd> {
    open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | flags)
}

impl<'a> Detached<'a> {
    fn new(path: &'a Path, origin: &'a Origin, mount: OwnedFd) -> io::Result<Self> {
        let found = statx(&mount, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?;
        Ok(Self { path, origin, mount, is_directory: FileType::from_raw_mode(found.stx_mode.into()).is_dir() })
    }

    fn name(&self) -> &[u8] {
        self.path.file_name().unwrap_or_default().as_bytes()
    }
}

/// Attaches the mounts in one directory. Returns false if the guest's user cannot reach that directory at home.
fn attach(root: &OwnedFd, parent: &Path, is_served: bool, mounts: &[Detached<'_>]) -> io::Result<bool> {
    let opened = openat2(root, parent, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT);
    let directory = match opened {
        Err(Errno::ACCESS | Errno::NOENT) if is_served => return Ok(false),
        result => result?,
    };
    if is_served {
        if !may_search(&directory)? {
            return Ok(false);
        }
        declare_mount_points(&directory, &mounts.iter().map(|mount| (mount.name(), mount.is_directory)).collect::<Vec<_>>())?;
    }
    for mount in mounts {
        move_mount(&mount.mount, "", &directory, mount.name(), MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    }
    Ok(true)
}

/// Home is not asked for the names of mount points, so it cannot refuse them later.
fn may_search(directory: &OwnedFd) -> io::Result<bool> {
    let found = statx(directory, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::MODE)?;
    Ok(found.stx_mode & 0o111 == 0o111 || accessat(directory, ".", Access::EXEC_OK, AtFlags::empty()).is_ok())
}
