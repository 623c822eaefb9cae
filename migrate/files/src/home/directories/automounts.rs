//! Automount points in served directories.
//!
//! `O_PATH` alone does not trigger an automount, nor does a lookup relative to such a descriptor. The guest would see an empty directory.

use std::os::fd::OwnedFd;

use nix::sys::statfs::{AUTOFS_SUPER_MAGIC, fstatfs};
use rustix::fs::{FileType, Mode, OFlags, Statx, StatxAttributes, openat};
use rustix::io::{Errno, Result};

const PATH: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens a file of any type with `O_PATH`, and triggers its automount if it has one. `open` gets the flags.
pub(super) fn open_mounted(open: impl Fn(OFlags) -> Result<OwnedFd>) -> Result<OwnedFd> {
    match open(PATH | OFlags::DIRECTORY) {
        Err(Errno::NOTDIR) => open(PATH),
        result => result,
    }
}

/// Whether `name`, with the attributes `found`, may be an automount point on which nothing is mounted yet.
pub(super) fn is_pending(directory: &OwnedFd, name: &[u8], found: &Statx) -> bool {
    // autofs does not set the attribute. Its directories have size 0.
    let may_be_autofs = FileType::from_raw_mode(found.stx_mode.into()).is_dir() && found.stx_size == 0;
    let is_autofs = |entry: OwnedFd| fstatfs(entry).is_ok_and(|system| system.filesystem_type() == AUTOFS_SUPER_MAGIC);
    found.stx_attributes.contains(StatxAttributes::AUTOMOUNT)
        || may_be_autofs && openat(directory, name, PATH, Mode::empty()).is_ok_and(is_autofs)
}
