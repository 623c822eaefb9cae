//! Starting CRIU with the descriptors that it must inherit.

use std::fs::File;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigHandler, Signal, signal};

/// A command for CRIU that reads no configuration file. CRIU would read `/etc/criu/default.conf`, `~/.criu/default.conf` and the file that
/// `CRIU_CONFIG_FILE` names, also as a worker. Their options, such as `tcp-close`, would apply to each move.
pub(crate) fn criu(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("--no-default-config").env_remove("CRIU_CONFIG_FILE");
    command
}

/// Lets `command` inherit the descriptors `fds` under their own numbers, and gives it every signal's default action: CRIU ends its
/// helpers by SIGTERM and waits for them for ever if it has inherited that signal ignored.
pub(crate) fn inherit(command: &mut Command, fds: Vec<RawFd>) {
    mosix_sys::sys::inherit(command, fds);
    let reset_signals = || {
        for which in Signal::iterator() {
            // SAFETY: SIG_DFL installs no handler code. SIGKILL and SIGSTOP refuse, which is right.
            let _ = unsafe { signal(which, SigHandler::SigDfl) };
        }
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec and only calls signal, which is async-signal-safe; it does not allocate.
    unsafe { command.pre_exec(reset_signals) };
}

/// Whether this process ignores none of the signals that CRIU needs: see [`inherit`].
pub(crate) fn has_usable_signals() -> bool {
    let unneeded = [Signal::SIGPIPE, Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT];
    let needed: u64 = Signal::iterator().filter(|signal| !unneeded.contains(signal)).map(|signal| 1 << (signal as u32 - 1)).sum();
    mosix_sys::procfs::status(std::process::id().cast_signed()).is_ok_and(|status| status.ignored & needed == 0)
}

/// The time namespace of a process if that is not the caller's.
pub(crate) fn other_clocks(pid: i32) -> Option<OwnedFd> {
    let open = |pid: &str| File::open(format!("/proc/{pid}/ns/time")).ok();
    let inode = |file: &File| file.metadata().ok().map(|found| found.ino());
    let (its, own) = (open(&pid.to_string())?, open("self")?);
    (inode(&its) != inode(&own)).then(|| its.into())
}

/// Runs `command` in the time namespace `clocks`. Needs root.
pub(crate) fn with_clocks(command: &mut Command, clocks: &OwnedFd) {
    let clocks = clocks.as_raw_fd();
    let join = move || {
        // SAFETY: the caller keeps the descriptor until the command has been started; borrowed for this call only.
        Ok(setns(unsafe { BorrowedFd::borrow_raw(clocks) }, CloneFlags::empty())?)
    };
    // SAFETY: the closure runs between fork and exec and only calls setns, which is async-signal-safe; it does not allocate.
    unsafe { command.pre_exec(join) };
}
