//! A process that does nothing but hold copies of the guest's userfaultfds while pages of it are missing.
//!
//! When the last copy is closed the kernel gives the guest zeros for what is missing. Init serves the pages; if it is killed its descriptors are closed
//! first, and the rest of its namespace ends a moment later: in between the guest would compute with zeros, and could write them to a file. With a
//! copy elsewhere in the namespace it waits for its page until it is killed.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use anyhow::{Context, Result};
use mosix_sys::descriptors;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::unistd::{pause, setsid};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid};

use crate::processes::ancestors::ignore_terminal_signals;
use crate::sys::{self, Fork};

/// The process. It lives until [`Self::release`], or until the namespace ends.
pub(crate) struct Keeper {
    process: OwnedFd,
    socket: Arc<OwnedFd>,
}

impl Keeper {
    /// Forks it. The caller must have one thread, and nothing that a child must not have but descriptors.
    pub(crate) fn start() -> Result<Self> {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        match sys::fork().context("cannot start the process that keeps userfaultfds open")? {
            Fork::Child => {
                drop(ours);
                let Err(error) = hold(&theirs);
                eprintln!("mosix-agent: {error:#}");
                std::process::exit(1)
            }
            Fork::Parent(pid) => {
                let pid = Pid::from_raw(pid.as_raw()).context("the child process has no PID")?;
                Ok(Self { process: pidfd_open(pid, PidfdFlags::empty())?, socket: Arc::new(ours) })
            }
        }
    }

    /// What gives it a copy of a descriptor.
    pub(crate) fn keep(&self) -> impl FnMut(BorrowedFd<'_>) -> io::Result<()> + Send + use<> {
        let socket = self.socket.clone();
        move |descriptor| descriptors::send(socket.as_fd(), descriptor)
    }

    /// All copies are closed when this returns.
    pub(crate) fn release(self) {
        // It may have ended: a guest that is root can kill it. Then there are no copies either.
        let _ = pidfd_send_signal(&self.process, Signal::KILL);
        let _ = waitid(WaitId::PidFd(self.process.as_fd()), WaitIdOptions::EXITED);
    }
}

/// Takes descriptors. When init has gone this must not end before the guest has: the kernel ends both.
fn hold(socket: &OwnedFd) -> Result<std::convert::Infallible> {
    sys::close_all_but(&[socket.as_raw_fd()])?;
    // What the guest sends to its own group or session is not for us.
    setsid()?;
    ignore_terminal_signals()?;
    let mut held = Vec::new();
    while let Ok(Some(descriptor)) = descriptors::receive(socket.as_fd()) {
        held.push(descriptor);
    }
    loop {
        pause();
    }
}
