//! The file system, mounted nowhere: its files are reached from the descriptor of the mount only.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use mosix_sys::procfs;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, openat, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string,
    fsmount, fsopen, move_mount, open_tree,
};

use super::shared_descriptors::handles::name_of;
use crate::protocol::CHUNK_BYTES;

/// Type of the file system with home's folder trees, as mounts show it.
pub const TREES: &str = "fuse.mosix";

/// A new, empty file system. Its calls wait until [`Server`](crate::Server) answers them.
#[derive(Debug)]
pub struct Mount {
    tree: OwnedFd,
}

impl Mount {
    /// The device of FUSE.
    pub const DEVICE: &str = "/dev/fuse";

    /// Makes it, and the device by which it is served. Process numbers will be those of the caller's namespace.
    ///
    /// # Errors
    /// This kernel has no FUSE, or the caller may not mount.
    pub fn make() -> io::Result<(Self, OwnedFd)> {
        Self::make_by(Path::new(Self::DEVICE))
    }

    /// The same by another path of [`Self::DEVICE`].
    ///
    /// # Errors
    /// As [`Self::make`].
    pub fn make_by(device: &Path) -> io::Result<(Self, OwnedFd)> {
        Self::new(device, None, MountAttrFlags::MOUNT_ATTR_NOEXEC)
    }

    /// The same for folder trees, with [`TREES`] as its type.
    ///
    /// # Errors
    /// As [`Self::make`].
    pub fn make_for_trees() -> io::Result<(Self, OwnedFd)> {
        Self::new(Path::new(Self::DEVICE), TREES.strip_prefix("fuse."), MountAttrFlags::empty())
    }

    fn new(device: &Path, subtype: Option<&str>, more: MountAttrFlags) -> io::Result<(Self, OwnedFd)> {
        let device = File::options().read(true).write(true).open(device);
        let device = device.map_err(|error| io::Error::new(error.kind(), format!("/dev/fuse: {error}; is the module fuse loaded?")))?;
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        let device_number = device.as_raw_fd().to_string();
        for (key, value) in [("source", "mosix-home"), ("fd", &device_number), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
            fsconfig_set_string(&context, key, value)?;
        }
        if let Some(subtype) = subtype {
            fsconfig_set_string(&context, "subtype", subtype)?;
        }
        fsconfig_set_flag(&context, "allow_other")?;
        // Of a cached file the kernel takes less than it asked for as the end.
        fsconfig_set_string(&context, "max_read", CHUNK_BYTES.to_string())?;
        fsconfig_create(&context)?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | more;
        let tree = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        Ok((Self { tree }, device.into()))
    }

    pub(crate) fn from_tree(tree: OwnedFd) -> Self {
        Self { tree }
    }

    /// A further mount of the same file system, for [`Self::from_tree`]. This one must be attached in the caller's mount namespace.
    pub(crate) fn clone_tree(&self) -> io::Result<OwnedFd> {
        Ok(open_tree(&self.tree, "", OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH)?)
    }

    /// Opens the file with this number.
    ///
    /// # Errors
    /// There is none, or nobody serves them any more.
    pub fn open(&self, file: u16) -> io::Result<OwnedFd> {
        let name = CString::new(name_of(file))?;
        Ok(openat(&self.tree, name, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// A descriptor of the file system.
    ///
    /// # Errors
    /// There can be no more descriptors.
    pub fn system(&self) -> io::Result<OwnedFd> {
        self.tree.try_clone()
    }

    /// Mounts it in an empty folder of the caller's mount namespace.
    ///
    /// # Errors
    /// There is no such folder.
    pub fn attach(&self, folder: &Path) -> io::Result<()> {
        Ok(move_mount(&self.tree, "", CWD, folder, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
    }

    /// Lets the kernel read so far ahead in files that it caches: each question to home costs a round trip. The file system must be served.
    ///
    /// # Errors
    /// This node's `/sys` does not allow it.
    pub fn read_ahead(&self, kib: u32) -> io::Result<()> {
        let device = self.device()?;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        std::fs::write(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"), kib.to_string())
    }

    /// The device number of its files. The file system must be served.
    ///
    /// # Errors
    /// Nobody serves it any more.
    pub fn device(&self) -> io::Result<u64> {
        Ok(rustix::fs::fstat(&self.tree)?.st_dev)
    }

    /// Like [`Self::device`], without a request to the server.
    ///
    /// The server's own process must use this. A request that has been read cannot be interrupted: if the process were killed before its
    /// answer, the calling thread would wait forever, and keep the connection open.
    pub(crate) fn cached_device(&self) -> io::Result<u64> {
        let status = statx(&self.tree, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        Ok(rustix::fs::makedev(status.stx_dev_major, status.stx_dev_minor))
    }

    /// The kernel's number of the mount, by which CRIU knows its files.
    ///
    /// # Errors
    /// From `/proc`.
    pub fn id(&self) -> io::Result<i32> {
        let id = procfs::number(&procfs::fdinfo("self", self.tree.as_raw_fd())?, "mnt_id");
        id.ok_or_else(|| io::Error::other("this kernel does not report mount IDs"))
    }
}
