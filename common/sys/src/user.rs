//! Access to files and sockets as the user of a process. A file server with `root_squash` refuses root what it grants that user.

use std::io::{self, ErrorKind};

use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::procfs;

/// Runs `work` on a thread with these effective IDs and no capabilities. The real and saved IDs stay root's, or the user could send signals to
/// the caller.
///
/// # Errors
/// The caller is not root, or cannot start a thread.
pub fn run_as<T: Send>((uid, gid): (u32, u32), groups: &[u32], work: impl FnOnce() -> T + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            set_thread_groups(&groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
            set_thread_res_gid(None::<Gid>, Gid::from_raw(gid), None::<Gid>)?;
            set_thread_res_uid(None::<Uid>, Uid::from_raw(uid), None::<Uid>)?;
            Ok(work())
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The same with the file system IDs of a process.
///
/// # Errors
/// As [`run_as`], or the process has exited.
pub fn run_like<T: Send>(pid: i32, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let status = procfs::text(pid, "status")?;
    let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default());
    run_as(ids("Uid").last().zip(ids("Gid").last()).ok_or(ErrorKind::InvalidData)?, &ids("Groups").collect::<Vec<_>>(), work)
}

/// Runs `access`, and repeats it [like a process](run_like) if it is refused.
///
/// # Errors
/// Those of `access`.
pub fn or_like<T: Send>(pid: i32, access: impl Fn() -> io::Result<T> + Send) -> io::Result<T> {
    match access() {
        Err(refusal) if refusal.kind() == ErrorKind::PermissionDenied => run_like(pid, access).unwrap_or(Err(refusal)),
        result => result,
    }
}

/// Opens the file behind a link of a process, such as `exe`, for reading.
///
/// # Errors
/// The link is gone, or neither root nor the user may read the file.
pub fn open_link(pid: i32, link: &str) -> io::Result<std::fs::File> {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::OpenOptionsExt;
    // Only root can follow the links in `map_files`.
    let file = std::fs::File::options().read(true).custom_flags(libc::O_PATH).open(format!("/proc/{pid}/{link}"))?;
    or_like(pid, || std::fs::File::open(crate::fd_table::link(file.as_raw_fd())))
}
