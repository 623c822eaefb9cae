//! Whoever hears of a guest sees what it has written: the agent tells home nothing before home has all that was acknowledged to the guest.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::counter::{self, Counter};
use crate::holder::requests::ToTrees;
use crate::holder::shared::Present;

/// The agent's end.
#[derive(Debug)]
pub struct Fence {
    /// Readable while home lacks something. It counts the trees and each output.
    behind: Counter,
    socket: UnixStream,
    unanswered: usize,
}

/// The end of the [`Server`](crate::Server).
#[derive(Debug)]
pub struct Fenced {
    pub(crate) behind: Counter,
    pub(crate) socket: UnixStream,
}

/// Answers to the agent.
const ALL_DONE: u8 = 0;
const SOME_LOST: u8 = 1;

/// Answers the agent until that closes its end.
pub(crate) fn serve(mut socket: UnixStream, present: &Present) {
    while socket.read_exact(&mut [0]).is_ok() {
        let shared = present.get();
        shared.outputs.finish_all();
        let _ = socket.write_all(&[if shared.ask_trees(ToTrees::StoreAll).is_ok() { ALL_DONE } else { SOME_LOST }]);
    }
}

impl Fence {
    /// Both ends.
    ///
    /// # Errors
    /// There can be no more descriptors.
    pub fn new() -> io::Result<(Self, Fenced)> {
        let behind = counter::new()?;
        let (socket, theirs) = UnixStream::pair()?;
        Ok((Self { behind: behind.try_clone()?.into(), socket, unanswered: 0 }, Fenced { behind, socket: theirs }))
    }

    /// Waits until home has all that the guest has written, so long at most.
    ///
    /// # Errors
    /// It has not come there in time, or the server has ended.
    pub fn pass(&mut self, patience: Duration) -> io::Result<()> {
        if self.begin()? { self.answer(patience).map(drop) } else { Ok(()) }
    }

    /// Begins [`Self::pass`] without waiting. If this returns true, the caller waits until the fence is readable, and calls [`Self::finish`].
    ///
    /// # Errors
    /// The server has ended.
    pub fn begin(&mut self) -> io::Result<bool> {
        let mut fds = [PollFd::new(self.behind.as_fd(), PollFlags::POLLIN)];
        if poll(&mut fds, PollTimeout::ZERO)? == 0 { Ok(false) } else { self.ask().map(|()| true) }
    }

    /// Takes one answer. Returns false if that was to a call which had timed out: the caller then waits again.
    ///
    /// # Errors
    /// The server has ended.
    pub fn finish(&mut self) -> io::Result<bool> {
        Ok(self.take()?.is_some())
    }

    /// The same for a guest that is about to go on elsewhere. False if home could not do something, and the guest does not know yet.
    ///
    /// # Errors
    /// As [`Self::pass`].
    pub fn is_whole(&mut self, patience: Duration) -> io::Result<bool> {
        self.ask()?;
        Ok(self.answer(patience)? == ALL_DONE)
    }

    fn ask(&mut self) -> io::Result<()> {
        self.socket.write_all(&[0]).map(|()| self.unanswered += 1)
    }

    fn answer(&mut self, patience: Duration) -> io::Result<u8> {
        self.socket.set_read_timeout(Some(patience))?;
        loop {
            if let Some(answer) = self.take()? {
                return Ok(answer);
            }
        }
    }

    /// `None`: the answer was to an earlier request.
    fn take(&mut self) -> io::Result<Option<u8>> {
        let mut answer = [0];
        self.socket.read_exact(&mut answer)?;
        self.unanswered = self.unanswered.saturating_sub(1);
        Ok((self.unanswered == 0).then_some(answer[0]))
    }
}

impl AsFd for Fence {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Fenced {
    /// What the server must keep open.
    #[must_use]
    pub fn descriptors(&self) -> [RawFd; 2] {
        [self.behind.as_raw_fd(), self.socket.as_raw_fd()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_is_not_taken_for_the_next_one() {
        let (mut fence, mut server) = Fence::new().unwrap();
        assert!(fence.is_whole(Duration::from_millis(1)).is_err());
        server.socket.write_all(&[ALL_DONE, SOME_LOST]).unwrap();
        assert!(!fence.is_whole(Duration::from_millis(1)).unwrap());
    }
}
