//! Reads and sets the attributes that a file's owner can set.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr, utimensat};
use rustix::io::Errno;

use mosix_api::stored::manifest::Attributes;

use crate::copy::change;

/// Followed by `access` or `default`.
pub(crate) const ACL_PREFIX: &[u8] = b"system.posix_acl_";
/// Maximum size of a value, and of the list of names; see xattr(7).
const MAX_XATTR_BYTES: usize = 64 << 10;

pub(crate) fn read(path: &Path, metadata: &Metadata) -> io::Result<Attributes> {
    Ok(Attributes {
        mode: metadata.mode() & 0o7777,
        gid: Some(metadata.gid()),
        mtime: (metadata.mtime(), metadata.mtime_nsec()),
        xattrs: xattrs(path)?,
    })
}

fn xattrs(path: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let mut all = BTreeMap::new();
    let mut buffer = vec![0; MAX_XATTR_BYTES];
    let keys = match llistxattr(path, &mut buffer[..]) {
        Err(Errno::NOTSUP) => return Ok(all),
        length => buffer[..length?].to_vec(),
    };
    for key in keys.split(|byte| *byte == 0).filter(|key| key.starts_with(b"user.") || key.starts_with(ACL_PREFIX)) {
        match lgetxattr(path, key, &mut buffer[..]) {
            // An unreadable file fails when its contents are needed.
            Err(Errno::NODATA | Errno::ACCESS) => {}
            length => _ = all.insert(OsStr::from_bytes(key).to_owned(), buffer[..length?].to_vec()),
        }
    }
    Ok(all)
}

/// Skips a group that the user is not in, and xattrs that the file system does not support.
pub(crate) fn set(path: &Path, wanted: &Attributes) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let found = read(path, &metadata)?;
    if wanted.gid.is_some() && wanted.gid != found.gid {
        ignoring(&[Errno::PERM, Errno::INVAL], change(|| lchown(path, None, wanted.gid)))?;
    }
    for key in found.xattrs.keys().filter(|key| !wanted.xattrs.contains_key(*key)) {
        change(|| lremovexattr(path, key))?;
    }
    // The access ACL comes last, because it may take away the write permission that `user.*` needs.
    for (key, value) in wanted.xattrs.iter().rev().filter(|(key, value)| found.xattrs.get(*key) != Some(value)) {
        ignoring(&[Errno::NOTSUP], change(|| lsetxattr(path, key, value, XattrFlags::empty())))?;
    }
    if !metadata.is_symlink() && fs::symlink_metadata(path)?.mode() & 0o7777 != wanted.mode {
        set_mode(path, wanted.mode)?;
    }
    set_mtime(path, wanted.mtime)
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    change(|| fs::set_permissions(path, Permissions::from_mode(mode)))
}

fn set_mtime(path: &Path, (tv_sec, tv_nsec): (i64, i64)) -> io::Result<()> {
    let times = Timestamps { last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT }, last_modification: Timespec { tv_sec, tv_nsec } };
    change(|| utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW))
}

fn ignoring(expected: &[Errno], result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| expected.contains(&errno)) => Ok(()),
        result => result,
    }
}
