//! The parent and the namespaces of a task. This crate's only unsafe code.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Result, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::fork;
use rustix::process::{PidfdFlags, getpid, pidfd_open};
use serde::{Deserialize, Serialize};

/// Where a task runs. It is never a child of the daemon, which may replace its program and forget its children.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// In the node's namespaces.
    Node,
    /// In those of this keeper.
    Beside(i32),
    /// As PID 1 of new PID and mount namespaces.
    Isolated,
}

impl Place {
    /// Returns in a child; the caller exits.
    pub(crate) fn enter(self) -> Result<()> {
        expect_one_thread()?;
        // A job's namespace has another PID 1.
        crate::store::boot();
        match self {
            Self::Node => {}
            Self::Isolated => unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS)?,
            Self::Beside(keeper) => {
                for namespace in ["pid", "mnt"].map(|kind| File::open(format!("/proc/{keeper}/ns/{kind}"))) {
                    setns(namespace?, CloneFlags::empty())?;
                }
            }
        }
        let caller = pidfd_open(getpid(), PidfdFlags::empty())?;
        // SAFETY: this process has one thread, so the child inherits no lock that another one holds.
        if unsafe { fork() }?.is_parent() {
            std::process::exit(0);
        }
        // From then on its ancestors do not change.
        poll(&mut [PollFd::new(caller.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE)?;
        Ok(())
    }
}

/// Has the child of `command` run `prepare` before its execve(2). The caller must spawn it at once.
pub(crate) fn before_exec(command: &mut Command, prepare: impl FnMut() -> std::io::Result<()> + Send + Sync + 'static) -> Result<()> {
    expect_one_thread()?;
    // SAFETY: this process has one thread, so the child inherits no lock that another one holds.
    unsafe { command.pre_exec(prepare) };
    Ok(())
}

fn expect_one_thread() -> Result<()> {
    ensure!(mosix_sys::procfs::threads(std::process::id().cast_signed())?.len() == 1, "the caller has threads");
    Ok(())
}
