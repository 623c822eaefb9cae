//! File descriptor tables that `/proc/PID/fd` does not show.
//!
//! That directory belongs to a process's first thread. It is empty if this thread has exited, or in a process that runs [`unlisted`]. So code that a
//! shim runs reaches its own descriptors by [`link`] and [`own`], and a search of all processes asks for each one's [`owner`].

use std::io;
use std::os::fd::RawFd;
use std::sync::OnceLock;

use nix::sys::signal::{SigSet, SigmaskHow};

use crate::{procfs, sys};

/// The usual limit of a first thread.
const STACK_BYTES: usize = 8 << 20;

/// The thread that [`unlisted`] has started.
static WORKER: OnceLock<i32> = OnceLock::new();

/// Runs `main` on a new thread, and leaves the first one without descriptors. So `fuser -k FILE` and `lsof -t FILE` do not take this process for a
/// user of the files that it holds for others. The caller must be the only thread, own no descriptor, and exit afterwards.
///
/// # Errors
/// The thread cannot be started.
pub fn unlisted<T: Send>(main: impl FnOnce() -> T + Send) -> io::Result<T> {
    // Signal handlers write to descriptors.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, move || {
            WORKER.get_or_init(|| nix::unistd::gettid().as_raw());
            mask.thread_set_mask()?;
            Ok(main())
        })?;
        // After a failure the descriptors are merely listed.
        let _ = sys::leave_fd_table();
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The ID under which `/proc`, kcmp(2) and [`sys::fd_of`] find the descriptors of this process.
#[must_use]
pub fn own() -> i32 {
    WORKER.get().copied().unwrap_or_else(|| std::process::id().cast_signed())
}

/// The link in `/proc` for one of the caller's descriptors.
#[must_use]
pub fn link(fd: RawFd) -> String {
    // Not `thread-self`: in an agent's init, a mount covers it.
    WORKER.get().map_or_else(|| format!("/proc/self/fd/{fd}"), |tid| format!("/proc/{tid}/fd/{fd}"))
}

/// The first thread of a process that has descriptors, or else `pid`.
#[must_use]
pub fn owner(pid: i32) -> i32 {
    owner_in(".", pid)
}

/// The same in another mount of `/proc`, given relative to the caller's.
pub(crate) fn owner_in(root: &str, pid: i32) -> i32 {
    if std::fs::symlink_metadata(format!("/proc/{root}/{pid}/fd/0")).is_ok() {
        return pid;
    }
    let threads = procfs::numbers(&format!("/proc/{root}/{pid}/task")).ok().filter(|threads| threads.len() > 1);
    threads.into_iter().flatten().find(|tid| procfs::fds(format!("{root}/{tid}")).is_ok_and(|fds| !fds.is_empty())).unwrap_or(pid)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn descriptors_are_found_after_the_first_thread_has_exited() {
        let code = "import ctypes, os, threading; threading.Thread(target=lambda: os._exit(len(os.read(0, 1)))).start(); ctypes.CDLL(None).syscall(60, 0)";
        let mut child = Command::new("python3").args(["-c", code]).stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        while procfs::status(pid).unwrap().state != 'Z' {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert!(owner(pid) != pid && procfs::fds(owner(pid)).unwrap().contains(&0));
        assert_eq!(owner(own()), own());
        assert!(child.wait().unwrap().success());
    }
}
