//! The connection on which the guest's [tracer](crate::recall::forks) tells init of forks, exits of threads and changes of process groups.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use mosix_protocol::agent::{Fork, ForkResult};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::RecvFlags;
use serde::{Deserialize, Serialize};

use crate::packets::{self, receive, transmit};

/// Neither side may wait for the other. This is room for 100,000 messages, of which a thread causes at most three without an answer.
const BUFFER_BYTES: usize = 64 << 20;

/// Each is sent before the guest can act on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    /// To be passed on to home.
    Fork(Fork),
    /// The process that home has answered with exists.
    Born(i32),
    /// The process or thread that home has answered with is not going to exist.
    Unused(Fork, i32),
    /// A thread has exited. It may be the main thread of a process.
    Exited(i32),
    Regrouped {
        pid: i32,
        pgid: i32,
        sid: i32,
    },
}

/// Init's end.
pub(crate) struct Reports {
    socket: OwnedFd,
    /// A duplicate of the tracer's end: init must not wake for its end of file.
    _peer: OwnedFd,
}

/// The tracer's end.
pub(crate) struct Reporter(OwnedFd);

pub(crate) fn pair() -> io::Result<(Reports, Reporter)> {
    let (socket, peer) = packets::pair()?;
    for end in [&socket, &peer] {
        // Without the capability, the buffer still has room for some hundreds.
        let _ = setsockopt(end, sockopt::SndBufForce, &BUFFER_BYTES);
    }
    Ok((Reports { socket, _peer: peer.try_clone()? }, Reporter(peer)))
}

impl Reports {
    pub(super) fn take(&self) -> Option<Report> {
        receive(&self.socket, RecvFlags::DONTWAIT)
    }

    pub(super) fn answer(&self, fork: Fork, result: ForkResult) -> io::Result<()> {
        transmit(&self.socket, &(fork, result))
    }
}

impl Reporter {
    pub(crate) fn send(&self, report: Report) -> io::Result<()> {
        transmit(&self.0, &report)
    }

    /// Home's next answer.
    pub(crate) fn take(&self) -> Option<(Fork, ForkResult)> {
        receive(&self.0, RecvFlags::DONTWAIT)
    }
}

impl AsFd for Reports {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsFd for Reporter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
