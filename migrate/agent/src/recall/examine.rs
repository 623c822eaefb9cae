//! Looks at the file or socket address of a held call. Each function returns the object's name if the call needs home, and `None` if it may run
//! here. A call with a bad descriptor or address runs: it fails as it would at home.

use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use mosix_protocol::agent::paths::{Class, class_of};
use mosix_sys::{procfs, sys};
use nix::sys::statfs::{self, FsType};

use crate::workshop::WORKSHOP;

/// Who keeps a file coherent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keeper {
    /// A FUSE server: the agent's, or one that is mounted on this node.
    Fuse,
    /// This kernel alone.
    Kernel,
    /// A file server, which other nodes use, too.
    FileServer,
}

impl Keeper {
    pub(super) fn of(path: &Path) -> Option<Self> {
        let local: [FsType; 7] = [
            statfs::EXT4_SUPER_MAGIC,
            statfs::XFS_SUPER_MAGIC,
            statfs::BTRFS_SUPER_MAGIC,
            statfs::F2FS_SUPER_MAGIC,
            statfs::TMPFS_MAGIC,
            statfs::HUGETLBFS_MAGIC,
            statfs::OVERLAYFS_SUPER_MAGIC,
        ];
        Some(match statfs::statfs(path).ok()?.filesystem_type() {
            statfs::FUSE_SUPER_MAGIC => Self::Fuse,
            kind if local.contains(&kind) => Self::Kernel,
            _ => Self::FileServer,
        })
    }
}

pub(super) fn link(tid: i32, fd: i32) -> PathBuf {
    PathBuf::from(format!("/proc/{tid}/fd/{fd}"))
}

/// The flags of open(2) that a descriptor has.
pub(crate) fn flags(tid: i32, fd: i32) -> Option<i32> {
    procfs::open_flags(&procfs::fdinfo(tid, fd).ok()?)
}

/// A duplicate of a thread's descriptor.
pub(super) fn duplicate(tid: i32, fd: i32) -> io::Result<OwnedFd> {
    sys::fd_of(process_of(tid).unwrap_or(tid), fd)
}

/// The process of a thread.
pub(crate) fn process_of(tid: i32) -> Option<i32> {
    procfs::number(&procfs::leader_text(tid, "status").ok()?, "Tgid")
}

/// mmap(2) with `MAP_SHARED`. A mapping counts as writable if mprotect(2) could make it so.
pub(super) fn mapping(tid: i32, fd: i32) -> Option<String> {
    let link = link(tid, fd);
    let path = fs::read_link(&link).ok()?;
    let is_writable = || flags(tid, fd).is_none_or(|flags| flags & libc::O_ACCMODE == libc::O_RDWR);
    let claim = || duplicate(tid, fd).and_then(|file| mosix_files::trees::claim_mapping(file.as_fd(), is_writable()));
    let may_run = match Keeper::of(&link)? {
        // Others are about to open such memory, unless it is an input.
        keeper if path.starts_with("/dev/shm") && (keeper != Keeper::Fuse || is_writable() && !super::training::may_share()) => false,
        Keeper::Fuse => claim().unwrap_or(false),
        Keeper::Kernel => true,
        Keeper::FileServer => !path.is_absolute() || !is_writable(),
    };
    (!may_run).then(|| path.display().to_string())
}

/// mlock(2) of these addresses, or mlockall(2). This node drops the pages of a shared file whenever it must agree with home.
pub(super) fn memory_lock(tid: i32, locked: Range<u64>) -> Option<String> {
    let overlaps = |mapped: Range<u64>| mapped.start < locked.end && locked.start < mapped.end;
    let text = procfs::text(tid, "maps").ok()?;
    procfs::maps(&text).find(|entry| entry.is_shared_file() && entry.addresses().is_some_and(overlaps)).map(|entry| entry.name.to_owned())
}

/// timer_settime(2) with the `itimerspec` at this address.
pub(super) fn timer(tid: i32, address: u64) -> Option<String> {
    sys::read_words(tid, address).filter(|interval| *interval != [0, 0]).map(|_| "a periodic timer".to_owned())
}

/// flock(2).
pub(super) fn lock(tid: i32, fd: i32) -> Option<String> {
    let link = link(tid, fd);
    let path = fs::read_link(&link).ok().filter(|path| path.is_absolute())?;
    let is_own_copy = || class_of(&path, libc::S_IFREG) == Class::Identical && Keeper::of(&link) == Some(Keeper::Kernel);
    (!fs::metadata(&link).ok()?.is_file() || is_own_copy()).then(|| path.display().to_string())
}

/// The address of a Unix socket.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Name {
    Path(PathBuf),
    /// Empty: the kernel is to choose one.
    Abstract(Vec<u8>),
}

impl Name {
    /// From a `struct sockaddr`; `None`: of another family.
    fn parse(address: &[u8]) -> Option<Self> {
        let name = address.strip_prefix(&(libc::AF_UNIX as u16).to_ne_bytes())?;
        Some(match name.split(|byte| *byte == 0).next() {
            Some(path) if !path.is_empty() => Self::Path(OsStr::from_bytes(path).into()),
            _ => Self::Abstract(name.get(1..).unwrap_or_default().to_vec()),
        })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Abstract(name) => write!(f, "@{}", String::from_utf8_lossy(name)),
        }
    }
}

/// The Unix socket that an argument of connect(2), bind(2) or sendto(2) names.
pub(super) fn socket_name(tid: i32, address: u64, length: u64) -> Option<Name> {
    let mut bytes = vec![0; (length as u32 as usize).min(size_of::<libc::sockaddr_un>())];
    let count = sys::read_memory(tid, address, &mut bytes).ok()?;
    Name::parse(bytes.get(..count)?)
}

/// connect(2). It runs if there is nothing at the path, or a socket by which the agent relays to home. For any other file FUSE would skip the
/// check of permissions.
pub(super) fn connection(tid: i32, address: u64, length: u64) -> Option<String> {
    let name = socket_name(tid, address, length)?;
    let Name::Path(path) = &name else { return Some(name.to_string()) };
    let place = match (path.strip_prefix("/proc/self"), path.strip_prefix("/")) {
        (Ok(own), _) => Path::new(&format!("/proc/{tid}")).join(own),
        (_, Ok(below)) => Path::new(&format!("/proc/{tid}/root")).join(below),
        _ => Path::new(&format!("/proc/{tid}/cwd")).join(path),
    };
    let may_run = match fs::metadata(place) {
        Ok(found) => found.file_type().is_socket() && fs::metadata(WORKSHOP).is_ok_and(|workshop| workshop.dev() == found.dev()),
        Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    };
    (!may_run).then(|| name.to_string())
}

/// sendto(2). A guest that `has_network` has a namespace of its own, where each abstract name is that of a relay.
pub(super) fn datagram(tid: i32, address: u64, length: u64, has_network: bool) -> Option<String> {
    match socket_name(tid, address, length)? {
        Name::Abstract(name) if has_network && is_bound(tid, &name) => None,
        _ => connection(tid, address, length),
    }
}

/// Whether a socket in the thread's network namespace has this abstract name.
fn is_bound(tid: i32, name: &[u8]) -> bool {
    // The table shows each null byte as `@`.
    let shown = name.iter().map(|byte| if *byte == 0 { b'@' } else { *byte });
    let end: Vec<u8> = b" @".iter().copied().chain(shown).chain(*b"\n").collect();
    fs::read(format!("/proc/{tid}/net/unix")).is_ok_and(|table| table.windows(end.len()).any(|window| window == end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_addresses_are_read_as_the_kernel_reads_them() {
        let parse = |name: &[u8]| Name::parse(&[&[1, 0], name].concat());
        assert_eq!(parse(b"/run/a\0rest"), Some(Name::Path("/run/a".into())));
        assert_eq!(parse(b"relative"), Some(Name::Path("relative".into())));
        assert_eq!(parse(b"\0a\0b"), Some(Name::Abstract(b"a\0b".to_vec())));
        assert_eq!(parse(b""), Some(Name::Abstract(Vec::new())));
        assert_eq!(Name::parse(&[2, 0, 0, 80, 127, 0, 0, 1]), None);
    }
}
