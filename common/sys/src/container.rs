//! Processes that have another mount or user namespace than the caller.

use std::fs;
use std::io;

use nix::sched::{CloneFlags, unshare};

/// Whether a process has another namespace of this `kind` than the caller: see namespaces(7). False if it has exited.
#[must_use]
pub fn differs(pid: i32, kind: &str) -> bool {
    let [own, other] = ["self".to_owned(), pid.to_string()].map(|pid| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok());
    own.zip(other).is_some_and(|(own, other)| own != other)
}

/// Gives the calling thread the root directory of a process with mounts of its own. The working directory stays.
///
/// # Errors
/// The process has exited, or the caller is not root.
pub fn enter_root(pid: i32) -> io::Result<()> {
    if !differs(pid, "mnt") {
        return Ok(());
    }
    unshare(CloneFlags::CLONE_FS)?;
    std::os::unix::fs::chroot(format!("/proc/{pid}/root"))
}
