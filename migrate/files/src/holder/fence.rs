//! Whoever hears of a guest sees what it has written: the agent tells home nothing before home has all that was acknowledged to the guest.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};

/// The agent's end.
#[derive(Debug)]
pub struct Fence {
    /// Readable while home lacks something. It counts the trees and each output.
    behind: OwnedFd,
    socket: UnixStream,
}

/// The end of the [`Server`](crate::Server).
#[derive(Debug)]
pub struct Fenced {
    pub(crate) behind: EventFd,
    pub(crate) socket: UnixStream,
}

/// Answers to the agent.
pub(crate) const ALL_DONE: u8 = 0;
pub(crate) const SOME_LOST: u8 = 1;

impl Fence {
    /// Both ends.
    ///
    /// # Errors
    /// There can be no more descriptors.
    pub fn new() -> io::Result<(Self, Fenced)> {
        let behind = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_SEMAPHORE)?;
        let (socket, theirs) = UnixStream::pair()?;
        Ok((Self { behind: behind.as_fd().try_clone_to_owned()?, socket }, Fenced { behind, socket: theirs }))
    }

    /// Waits until home has all that the guest has written, so long at most.
    ///
    /// # Errors
    /// It has not come there in time, or the server has ended.
    pub fn pass(&mut self, patience: Duration) -> io::Result<()> {
        let mut fds = [PollFd::new(self.behind.as_fd(), PollFlags::POLLIN)];
        if poll(&mut fds, PollTimeout::ZERO)? == 0 { Ok(()) } else { self.ask(patience).map(drop) }
    }

    /// The same for a guest that is about to go on elsewhere. False if home could not do something, and the guest does not know yet.
    ///
    /// # Errors
    /// As [`Self::pass`].
    pub fn is_whole(&mut self, patience: Duration) -> io::Result<bool> {
        Ok(self.ask(patience)? == ALL_DONE)
    }

    fn ask(&mut self, patience: Duration) -> io::Result<u8> {
        let mut answer = [0];
        self.socket.set_read_timeout(Some(patience))?;
        self.socket.write_all(&answer)?;
        self.socket.read_exact(&mut answer)?;
        Ok(answer[0])
    }
}

impl Fenced {
    /// What the server must keep open.
    #[must_use]
    pub fn descriptors(&self) -> [RawFd; 2] {
        [self.behind.as_raw_fd(), self.socket.as_raw_fd()]
    }
}
