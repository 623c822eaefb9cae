//! The descriptors of a process: one pass over `/proc/PID/fd` and `fdinfo`.

use std::io;
use std::path::Path;

use mosix_sys::procfs;
use nix::sys::stat::{lstat, stat};
use nix::sys::statfs::{FsType, statfs};

use super::objects::identity;
use super::sys::{self, Kcmp};
use super::{FactsError, Fd, Proc, parse};
use mosix_sys::path_text::path_of;

/// Reads all descriptors, sorted by number. One that is closed meanwhile is left out.
pub(super) fn read(proc: &Proc) -> Result<Vec<Fd>, FactsError> {
    let numbers = proc.numbers("fd")?;
    // One with a changed root is shown only the mounts below it; but its files may be from outside, and it has our mount namespace, or stays for that.
    let asked = if proc.link("root")? == "/" { proc } else { &Proc { pid: std::process::id().cast_signed() } };
    let mounts: Vec<i32> = procfs::mounts(&asked.text("mountinfo")?).map(|mount| mount.id).collect();
    let mut fds = Vec::with_capacity(numbers.len());
    for number in numbers {
        match read_one(proc, number) {
            Ok(fd) => fds.push(Fd { foreign_mount: fd.link.starts_with('/') && !mounts.contains(&fd.mnt_id), ..fd }),
            Err(FactsError::Gone { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    find_duplicates(proc, &mut fds)?;
    Ok(fds)
}

fn read_one(proc: &Proc, number: i32) -> Result<Fd, FactsError> {
    let name = format!("fd/{number}");
    let link = proc.link(&name)?;
    let path = proc.path(&name);
    let held = stat(path.as_str()).map_err(|errno| proc.io(&name, errno.into()))?;
    let text = proc.text(&format!("fdinfo/{number}"))?;
    let mut fd = parse::fdinfo(&text).ok_or_else(|| proc.odd("fdinfo", &text))?;
    fd.fd = number;
    fd.description = number;
    fd.leads_there = match held.st_mode & libc::S_IFMT {
        // Opened with O_PATH and O_NOFOLLOW: the link itself, not what it points to.
        libc::S_IFLNK => lstat(&path_of(&link)).is_ok_and(|found| found.st_dev == held.st_dev && found.st_ino == held.st_ino),
        _ => leads_to(proc, &link, held.st_dev, held.st_ino),
    };
    if is_queue(&path, &link, fd.leads_there, held.st_mode) {
        fd.odd = Some("mqueue".to_owned());
    }
    fd.link = link;
    (fd.dev, fd.inode, fd.links, fd.allocated_bytes) = identity(&held);
    fd.rdev = held.st_rdev;
    fd.mode = held.st_mode;
    if held.st_mode & libc::S_IFMT == libc::S_IFSOCK {
        fd.socket = Some(match sys::socket_protocol(&path) {
            Ok(protocol) => protocol,
            // Closed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(proc.io(&name, error)),
            Err(_) => "unknown".to_owned(),
        });
    }
    Ok(fd)
}

/// Whether it is a message queue of POSIX, which is a file by all but its file system. Only that of a device or of a file out of sight is asked for: a server
/// of files may take long to answer.
fn is_queue(path: &str, link: &str, leads_there: bool, mode: u32) -> bool {
    /// `MQUEUE_MAGIC` of the kernel's `ipc/mqueue.c`.
    const MAGIC: FsType = FsType(0x1980_0202);
    let may_be = mode & libc::S_IFMT == libc::S_IFREG && (!leads_there || link.starts_with("/dev/"));
    may_be && statfs(path).is_ok_and(|found| found.filesystem_type() == MAGIC)
}

/// Whether the path names this inode to the process. False for everything that is no path.
pub(super) fn leads_to(proc: &Proc, path: &str, dev: u64, inode: u64) -> bool {
    let Some(below_root) = path.strip_prefix('/') else { return false };
    let find = |root: &str| mosix_sys::user::or_like(proc.pid, || Ok(stat(&Path::new(root).join(path_of(below_root)))?));
    let leads = |root: &str| find(root).is_ok_and(|found| found.st_dev == dev && found.st_ino == inode);
    // Most see the same files as we do.
    leads("/") || has_other_mounts(proc) && leads(&proc.path("root"))
}

fn has_other_mounts(proc: &Proc) -> bool {
    let own = std::fs::read_link("/proc/self/ns/mnt").ok();
    own.is_some_and(|own| proc.link("ns/mnt").is_ok_and(|other| own.as_os_str() != other.as_str()))
}

/// Finds which descriptors of regular files are dups of a lower one. Of other kinds nobody asks.
fn find_duplicates(proc: &Proc, fds: &mut [Fd]) -> Result<(), FactsError> {
    for later in 1..fds.len() {
        for earlier in 0..later {
            let (lower, upper) = (&fds[earlier], &fds[later]);
            // Only heads of a chain need to be asked, and only about the same object.
            let regular = upper.mode & libc::S_IFMT == libc::S_IFREG;
            let candidate = regular
                && lower.description == lower.fd
                && lower.inode == upper.inode
                && lower.dev == upper.dev
                && lower.link == upper.link;
            if candidate && same(proc, lower.fd, upper.fd)? {
                fds[later].description = fds[earlier].fd;
                break;
            }
        }
    }
    Ok(())
}

fn same(proc: &Proc, one: i32, other: i32) -> Result<bool, FactsError> {
    match sys::kcmp(proc.pid, proc.pid, Kcmp::File, one, other) {
        Ok(same) => Ok(same),
        // Closed meanwhile.
        Err(nix::errno::Errno::EBADF) => Ok(false),
        Err(errno) => Err(proc.io("open files (kcmp)", errno.into())),
    }
}
