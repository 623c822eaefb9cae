//! A process that holds copies of a guest's userfaultfds while pages of it are missing.
//!
//! When the last copy is closed, the kernel gives the guest zeros for what is missing. The shim serves the pages, and if it is killed, the guest
//! lives on for a moment, in which it could write such zeros to a file. The keeper then kills the guest first.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use mosix_criu::freezer::Freezer;
use mosix_criu::lazy::Keep;
use mosix_sys::{descriptors, userfaultfd};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use crate::follow::OWN_PROGRAM;

/// Argument with which the shim starts itself as the keeper.
const ARGUMENT: &str = "--keep-userfaultfds";
/// Pause between two checks whether a killed guest has ended.
const PAUSE: Duration = Duration::from_millis(10);

/// The process. Dropping this closes all its copies, and does nothing to the guest.
pub(super) struct Keeper {
    process: Child,
    socket: OwnedFd,
    guest: Freezer,
}

impl Keeper {
    pub(super) fn start(guest: Freezer) -> io::Result<Self> {
        let (socket, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let process = Command::new(OWN_PROGRAM).arg(ARGUMENT).arg(guest.dir()).stdin(theirs).stdout(Stdio::null()).spawn()?;
        Ok(Self { process, socket, guest })
    }

    /// A function that gives the keeper a copy.
    pub(super) fn keep(&self) -> io::Result<Keep> {
        let socket = self.socket.try_clone()?;
        Ok(Box::new(move |descriptor: BorrowedFd<'_>| descriptors::send(socket.as_fd(), descriptor)))
    }

    /// Ends the keeper. Returns the guest's processes.
    pub(super) fn release(self) -> Vec<i32> {
        self.guest.members()
    }

    /// Kills the guest, and blocks until it has ended.
    pub(super) fn end_guest(&self) {
        end(&self.guest);
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        // It may have been killed by somebody else.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn end(guest: &Freezer) {
    while guest.kill().is_err() || guest.holds_anybody() {
        std::thread::sleep(PAUSE);
    }
}

/// Main function of the keeper, for the guest in `cgroup`. Standard input is the socket to the shim.
pub fn run(cgroup: &Path) -> ExitCode {
    // See `follow::helper`.
    let _ = std::fs::write("/proc/self/comm", "mosixd");
    let (socket, mut held) = (io::stdin(), Vec::<OwnedFd>::new());
    while let Ok(Some(descriptor)) = descriptors::receive(socket.as_fd()) {
        // Each fork adds one, and most children soon call exec.
        held.retain(|descriptor| !userfaultfd::has_ended(descriptor.as_fd()));
        held.push(descriptor);
    }
    end(&Freezer::known(cgroup));
    ExitCode::SUCCESS
}
