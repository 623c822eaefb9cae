//! Listed calls whose results depend on the kind of file: see [`Decision::Descriptor`](mosix_eligibility::calls::Decision::Descriptor).

use std::fs::read_link;
use std::path::{Path, PathBuf};

use mosix_files::is_served_pipe;
use mosix_files::trees::identity::FILE_SYSTEM_ATTRIBUTE;
use mosix_sys::procfs;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, getxattr, statx};

use super::examine;
use super::notifier::Held;

/// What becomes of such a call.
pub(super) enum Verdict {
    Run,
    /// It fails with the error that it would get at home.
    Fail(i32),
    /// It needs home, because of this file.
    Recall(PathBuf),
}

fn descriptor(call: &Held) -> i32 {
    call.arguments[if i64::from(call.number) == libc::SYS_epoll_ctl { 2 } else { 0 }] as i32
}

/// For the tracer's thread: whether the call is about a socket or an object of this kernel, and so may run.
pub(super) fn may_run_at_once(call: &Held) -> bool {
    let name = read_link(examine::link(call.tid, descriptor(call))).unwrap_or_default();
    [&b"socket:"[..], b"anon_inode:"].iter().any(|kind| name.as_os_str().as_encoded_bytes().starts_with(kind))
}

/// May wait for a file server. Calls on served pipes have been answered before.
pub(super) fn judge(call: &Held) -> Verdict {
    let (fd, command) = (descriptor(call), call.arguments[1] as u32);
    let link = examine::link(call.tid, fd);
    let (Ok(name), Ok(found)) = (read_link(&link), statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)) else {
        return Verdict::Run;
    };
    let kind = FileType::from_raw_mode(found.stx_mode.into());
    let is_file = [FileType::RegularFile, FileType::Directory].contains(&kind);
    let is_relayed = || kind == FileType::Fifo && is_open_in_init(&name);
    let needs_home = match (i64::from(call.number), command as i32) {
        // Unlike other file systems, FUSE lets its files be polled.
        (libc::SYS_epoll_ctl, _) if is_file && !name.starts_with("/proc") && !name.starts_with("/sys") && !is_served_pipe(&link) => {
            return Verdict::Fail(libc::EPERM);
        }
        (libc::SYS_fcntl, libc::F_GETPIPE_SZ | libc::F_SETPIPE_SZ) => is_relayed(),
        (libc::SYS_fcntl, _) => is_file && !name.as_os_str().as_encoded_bytes().starts_with(b"/memfd:"),
        (libc::SYS_ioctl, _) if command == libc::FICLONE as u32 => is_file && may_clone_at_home(&link),
        // Output that has not been read is at home.
        (libc::SYS_ioctl, _) => is_relayed() && examine::flags(call.tid, fd).is_some_and(|flags| flags & libc::O_ACCMODE == libc::O_WRONLY),
        _ => false,
    };
    if needs_home { Verdict::Recall(name) } else { Verdict::Run }
}

/// Init has the other end of each pipe that leads home.
fn is_open_in_init(pipe: &Path) -> bool {
    procfs::fds(1).unwrap_or_default().into_iter().any(|fd| read_link(examine::link(1, fd)).is_ok_and(|name| name == pipe))
}

/// FUSE refuses to clone a file, as these two file systems do. A file that is not served is on the same file system as at home.
fn may_clone_at_home(link: &Path) -> bool {
    let mut status = [0; size_of::<libc::statfs>()];
    let kind = getxattr(link, FILE_SYSTEM_ATTRIBUTE, &mut status[..]).ok().and_then(|_| status.first_chunk().copied());
    kind.is_some_and(|kind| ![libc::EXT4_SUPER_MAGIC, libc::TMPFS_MAGIC].contains(&i64::from_ne_bytes(kind)))
}
