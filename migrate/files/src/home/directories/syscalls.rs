//! Single system calls on home's files, with the protocol's types.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use mosix_sys::fd_table;
use nix::sys::stat::umask;
use rustix::fs::{AtFlags, FileType, OFlags, Statx, StatxFlags, Timespec, statx};
use rustix::io::{Errno, ReadWriteFlags, Result};

use crate::holder::room::SPARE_ATTRIBUTE;
use crate::holder::shared_descriptors::device::DEVICE_ATTRIBUTE;
use crate::home::free_space::spare_bytes;
use crate::home::shared_descriptors::calls;
use crate::trees::identity::FILE_SYSTEM_ATTRIBUTE;
use crate::trees::protocol::{Attributes, Entry, Inode, MAX_CONTENTS_BYTES, Space, Time};

/// The way to an inode by a descriptor, for calls that take a path.
pub(crate) fn link(fd: &impl AsFd) -> String {
    fd_table::link(fd.as_fd().as_raw_fd())
}

pub(super) fn look_at(fd: impl AsFd) -> Result<Statx> {
    statx(fd, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS | StatxFlags::BTIME)
}

/// What a name leads to.
pub(super) fn at(folder: &impl AsFd, name: &[u8]) -> Option<Inode> {
    let found = statx(folder, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT, StatxFlags::BASIC_STATS | StatxFlags::BTIME);
    found.ok().map(|found| inode(&found))
}

pub(super) fn inode(found: &Statx) -> Inode {
    let born = found.stx_btime;
    Inode {
        device: libc::makedev(found.stx_dev_major, found.stx_dev_minor),
        number: found.stx_ino,
        born_ns: born.tv_sec.saturating_mul(1_000_000_000).saturating_add(born.tv_nsec.into()),
    }
}

pub(super) fn attributes(found: &Statx, watch: u32) -> Attributes {
    Attributes {
        inode: inode(found),
        size: found.stx_size,
        blocks: found.stx_blocks,
        mode: found.stx_mode.into(),
        links: found.stx_nlink,
        uid: found.stx_uid,
        gid: found.stx_gid,
        device: libc::makedev(found.stx_rdev_major, found.stx_rdev_minor) as u32,
        block_size: found.stx_blksize,
        times: [found.stx_atime, found.stx_mtime, found.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec)),
        watch,
    }
}

pub(super) fn name_of(entry: &Entry) -> Result<&[u8]> {
    let name = entry.name.as_slice();
    let is_name = !name.is_empty() && !name.contains(&b'/') && name != b"." && name != b"..";
    if is_name { Ok(name) } else { Err(Errno::INVAL) }
}

pub(super) fn flags_of(flags: i32) -> OFlags {
    OFlags::from_bits_retain(flags.cast_unsigned())
}

/// Opens a file with the guest's `flags`, as far as they concern home. `O_APPEND` would make pwrite(2) append, too; so it is passed on only for an
/// append-only file, which cannot be opened without it.
pub(super) fn open_with(flags: i32, open: impl Fn(OFlags) -> Result<OwnedFd>) -> Result<OwnedFd> {
    match open(opening(flags)) {
        Err(Errno::PERM) if flags & libc::O_APPEND != 0 => open(opening(flags) | OFlags::APPEND),
        result => result,
    }
}

/// Home never waits for the other end of a named pipe.
pub(super) fn opening(flags: i32) -> OFlags {
    let passed = OFlags::ACCMODE | OFlags::TRUNC | OFlags::SYNC | OFlags::DSYNC | OFlags::NOATIME;
    flags_of(flags) & passed | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY
}

/// Each thread has a umask of its own.
pub(super) fn with_umask<T>(mask: u32, act: impl FnOnce() -> T) -> T {
    umask(nix::sys::stat::Mode::from_bits_truncate(mask));
    act()
}

pub(crate) fn read(file: &File, offset: u64, most: u32) -> Result<Vec<u8>> {
    let mut bytes = vec![0; most as usize];
    let count = calls::read_all(file, &mut bytes, offset)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// Of a small file that was opened to be read only.
pub(super) fn contents(file: &File, found: &Statx) -> Option<Vec<u8>> {
    let is_small = FileType::from_raw_mode(found.stx_mode.into()).is_file() && (1..=MAX_CONTENTS_BYTES as u64).contains(&found.stx_size);
    let is_read = is_small && (rustix::fs::fcntl_getfl(file).ok()? & OFlags::ACCMODE) == OFlags::RDONLY;
    // It may have grown: a whole answer is one that is shorter than it could be.
    let bytes = is_read.then(|| read(file, 0, MAX_CONTENTS_BYTES as u32 + 1).ok())??;
    (bytes.len() <= MAX_CONTENTS_BYTES).then_some(bytes)
}

/// What does not fit is an error only if nothing does, as for a program at home.
pub(crate) fn write(file: &File, offset: Option<u64>, bytes: &[u8]) -> Result<u32> {
    let mut written = 0;
    while written < bytes.len() {
        let rest = &bytes[written..];
        let result = match offset {
            Some(offset) => rustix::io::pwrite(file, rest, offset + written as u64),
            None => rustix::io::pwritev2(file, &[io::IoSlice::new(rest)], 0, ReadWriteFlags::APPEND),
        };
        match result {
            Ok(count) => written += count,
            Err(Errno::INTR) => {}
            Err(error) if written == 0 => return Err(error),
            Err(_) => break,
        }
    }
    Ok(written as u32)
}

/// The error tells why the rest was not written.
pub(super) fn write_all(file: &File, offset: Option<u64>, bytes: &[u8]) -> Result<()> {
    let mut written = 0;
    while written < bytes.len() {
        written += write(file, offset.map(|offset| offset + written as u64), &bytes[written..])? as usize;
    }
    Ok(())
}

pub(super) fn time(time: Option<Time>) -> Timespec {
    match time {
        None => Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
        Some(Time::Now) => Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW },
        Some(Time::At(seconds, nanoseconds)) => Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() },
    }
}

pub(crate) fn space(fd: impl AsFd) -> Result<Space> {
    let found = rustix::fs::fstatvfs(fd)?;
    Ok(Space {
        block_sizes: (found.f_bsize, found.f_frsize),
        blocks: (found.f_blocks, found.f_bfree, found.f_bavail),
        inodes: (found.f_files, found.f_ffree),
        name_bytes: found.f_namemax,
    })
}

/// Largest value of an extended attribute, and longest list of them (XATTR_SIZE_MAX, XATTR_LIST_MAX).
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

pub(crate) fn get_attribute(file: &impl AsFd, name: &[u8]) -> Result<Vec<u8>> {
    match name {
        SPARE_ATTRIBUTE => return Ok(spare_bytes(file.as_fd())?.to_le_bytes().into()),
        DEVICE_ATTRIBUTE => return Ok(rustix::fs::fstat(file)?.st_dev.to_le_bytes().into()),
        _ if name == FILE_SYSTEM_ATTRIBUTE.to_bytes() => return crate::sys::statfs_bytes(file.as_fd()),
        _ => {}
    }
    let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
    let length = rustix::fs::getxattr(link(file), name, &mut value[..])?;
    value.truncate(length);
    Ok(value)
}

pub(crate) fn list_attributes(file: &impl AsFd) -> Result<Vec<u8>> {
    let mut names = vec![0; MAX_ATTRIBUTE_BYTES];
    let length = rustix::fs::listxattr(link(file), &mut names[..])?;
    names.truncate(length);
    Ok(names)
}

/// Without a value the attribute is removed.
pub(crate) fn set_attribute(file: &impl AsFd, name: &[u8], value: Option<&[u8]>, flags: i32) -> Result<()> {
    match value {
        Some(value) => rustix::fs::setxattr(link(file), name, value, rustix::fs::XattrFlags::from_bits_retain(flags.cast_unsigned())),
        None => rustix::fs::removexattr(link(file), name),
    }
}
