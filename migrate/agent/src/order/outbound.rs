//! Holds a call until home has the guest's earlier output.
//!
//! Output travels on the group stream, and the call on the file stream. Init counts its messages with output, and home echoes that count behind them.
//! Home may still be waiting for a slow reader then, which may itself be waiting for the call. So pipes with several writers are served instead.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use antidote::Mutex;
use mosix_protocol::order::Gate;
use nix::poll::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};

/// Interval at which a waiter looks whether it may go on waiting. Init answers nothing during a dump, which must be able to stop the thread.
const POLL_MS: u8 = 1;
/// Maximum number of waiting threads. Beyond it, entries of threads that have ended are dropped with all others.
const MAX_WAITING: usize = 4096;
/// Maximum delay in [`Fence::wait`]. Init may itself be waiting for the file server.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Init's end.
pub(crate) struct Requests {
    socket: OwnedFd,
    /// The numbers of requests, until home has echoed the output before them. Without an echo the guest's lease ends.
    gate: Gate<u64>,
}

/// The end of the supervisor or the file server.
pub(crate) struct Fence {
    socket: OwnedFd,
    /// The numbers of the last request, and of the last one that has passed.
    requested: Mutex<u64>,
    passed: AtomicU64,
    /// The request of each thread in [`Self::has_output_arrived`].
    waiting: BTreeMap<i32, u64>,
}

pub(crate) fn pair() -> io::Result<(Requests, Fence)> {
    let (inits, socket) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let (gate, requested, passed, waiting) = Default::default();
    Ok((Requests { socket: inits, gate }, Fence { socket, requested, passed, waiting }))
}

impl AsFd for Requests {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsFd for Fence {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Requests {
    /// The number of the next request. Fails with `EAGAIN` if there is none, and otherwise if the other end is closed.
    pub(crate) fn take(&self) -> Result<u64, Errno> {
        receive(&self.socket)
    }

    /// Holds a request when all output has been read, and `sent` messages of it are on their way. Returns the count that home must echo.
    pub(crate) fn hold(&mut self, request: u64, sent: u64) -> Option<u64> {
        self.gate.hold_last(sent, request);
        self.reach(0);
        self.gate.request()
    }

    /// Home has `count` messages.
    pub(crate) fn reach(&mut self, count: u64) {
        self.gate.reach(count);
        if let Some(last) = std::iter::from_fn(|| self.gate.release()).last() {
            transmit(&self.socket, last);
        }
    }

    pub(crate) fn has_reached(&self, count: u64) -> bool {
        self.gate.has_reached(count)
    }
}

impl Fence {
    /// See [`mosix_shm::guest::Surroundings::has_output_arrived`].
    pub(crate) fn has_output_arrived(&mut self, tid: i32) -> bool {
        let request = self.waiting.remove(&tid).or_else(|| self.request());
        let has_passed = self.has_passed(request.unwrap_or(u64::MAX));
        if let Some(request) = request.filter(|_| !has_passed) {
            if self.waiting.len() >= MAX_WAITING {
                self.waiting.clear();
            }
            self.waiting.insert(tid, request);
        }
        has_passed
    }

    /// Blocks until home has what the guest had produced before this call, or until `may_wait` is false.
    pub(crate) fn wait(&self, may_wait: impl Fn() -> bool) {
        let (begun, mut request) = (Instant::now(), None);
        while begun.elapsed() < TIMEOUT && may_wait() {
            request = request.or_else(|| self.request());
            if self.has_passed(request.unwrap_or(u64::MAX)) {
                return;
            }
        }
    }

    /// `None`: the socket has no room.
    fn request(&self) -> Option<u64> {
        // Answers for which nobody has waited must not leave init without room.
        self.take_answers();
        let mut requested = self.requested.lock();
        *requested += 1;
        transmit(&self.socket, *requested).then_some(*requested)
    }

    /// Waits for at most [`POLL_MS`].
    fn has_passed(&self, request: u64) -> bool {
        if self.passed.load(SeqCst) < request && poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], POLL_MS) == Ok(1) {
            self.take_answers();
        }
        self.passed.load(SeqCst) >= request
    }

    fn take_answers(&self) {
        while let Ok(request) = receive(&self.socket) {
            self.passed.fetch_max(request, SeqCst);
        }
    }
}

fn transmit(socket: &OwnedFd, number: u64) -> bool {
    send(socket, &number.to_ne_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_ok()
}

fn receive(socket: &OwnedFd) -> Result<u64, Errno> {
    let mut number = [0; 8];
    let (length, _) = recv(socket, &mut number, RecvFlags::DONTWAIT)?;
    if length == number.len() { Ok(u64::from_ne_bytes(number)) } else { Err(Errno::PIPE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_waits_only_for_the_output_before_its_first_request() {
        let (mut requests, mut fence) = pair().unwrap();
        assert!(!fence.has_output_arrived(7) && !fence.has_output_arrived(8) && !fence.has_output_arrived(7));
        assert_eq!([requests.take(), requests.take(), requests.take()], [Ok(1), Ok(2), Err(Errno::AGAIN)]);
        assert_eq!([requests.hold(1, 2), requests.hold(2, 5)], [Some(2), Some(5)]);
        requests.reach(2);
        assert_eq!([7, 8].map(|tid| fence.has_output_arrived(tid)), [true, false]);
    }

    #[test]
    fn a_wait_needs_no_echo_if_home_has_all_output() {
        let (mut requests, fence) = pair().unwrap();
        requests.reach(3);
        fence.wait(|| false);
        let init = Mutex::new(requests);
        fence.wait(|| {
            let mut requests = init.lock();
            requests.take().into_iter().for_each(|request| assert_eq!((request, requests.hold(1, 3)), (1, None)));
            true
        });
        assert_eq!(fence.passed.load(SeqCst), 1);
    }

    #[test]
    fn init_does_not_wait_for_a_request() {
        let (requests, fence) = pair().unwrap();
        assert_eq!(requests.take(), Err(Errno::AGAIN));
        // Another test's child may have a copy of the descriptor.
        rustix::net::shutdown(&fence, rustix::net::Shutdown::Write).unwrap();
        assert_eq!(requests.take(), Err(Errno::PIPE));
    }
}
