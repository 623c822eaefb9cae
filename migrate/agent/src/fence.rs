//! Delays a call until home has the guest's earlier output and new processes. After a post of a semaphore or an
//! [unlock](crate::files::unlocks), another process may write to the same terminal, or poll the pipe; after a write to a
//! [PID file](crate::files::pid_files), it may send a signal.
//!
//! Output travels on the group stream, and these calls on the file stream. Init counts its messages with output and new processes, and home echoes that count behind them.
//! Home may still be waiting for a slow reader then, which may itself be waiting for the post. So pipes with several writers are served instead.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};

/// Init answers nothing during a dump, which must be able to stop the thread.
const ANSWER_LIMIT_MS: u8 = 20;
/// Pause before a thread asks again.
const PAUSE: Duration = Duration::from_micros(200);
/// Maximum number of waiting threads. Beyond it, entries of threads that have ended are dropped with all others.
const MAX_WAITING: usize = 4096;
/// Maximum delay in [`wait`]. Init may itself be waiting for the file server.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What home must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Output,
    /// Also a stub for each new process.
    Stubs,
}

/// Init's end.
pub(crate) struct Requests {
    socket: OwnedFd,
    /// The counts of output messages that were last sent to home for an echo, and that have come back.
    asked: u64,
    pub(crate) arrived: u64,
}

/// The end of the supervisor or the file server.
pub(crate) struct Fence {
    socket: OwnedFd,
    requests: u64,
    /// The count for which each thread waits.
    waiting: BTreeMap<i32, u64>,
}

pub(crate) fn pair() -> io::Result<(Requests, Fence)> {
    let (inits, socket) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    Ok((Requests { socket: inits, asked: 0, arrived: 0 }, Fence { socket, requests: 0, waiting: BTreeMap::new() }))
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
    pub(crate) fn take(&self) -> Result<(u64, Need), Errno> {
        receive(&self.socket).map(|[number, need]| (number, if need == Need::Stubs as u64 { Need::Stubs } else { Need::Output }))
    }

    /// Answers a request when all output has been read, and `sent` messages of it are on their way. Returns whether home must echo that count.
    pub(crate) fn answer(&mut self, request: u64, sent: u64) -> bool {
        transmit(&self.socket, [request, sent, self.arrived]);
        std::mem::replace(&mut self.asked, sent) < sent
    }
}

impl Fence {
    /// See [`mosix_shm::guest::Surroundings::has_output_arrived`].
    pub(crate) fn has_output_arrived(&mut self, tid: i32) -> bool {
        let Some([sent, arrived]) = self.ask(Need::Output) else { return false };
        let needed = self.waiting.remove(&tid).unwrap_or(sent);
        if arrived < needed {
            if self.waiting.len() >= MAX_WAITING {
                self.waiting.clear();
            }
            self.waiting.insert(tid, needed);
            std::thread::sleep(PAUSE);
        }
        arrived >= needed
    }

    fn ask(&mut self, need: Need) -> Option<[u64; 2]> {
        self.requests += 1;
        transmit(&self.socket, [self.requests, need as u64]);
        while poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], ANSWER_LIMIT_MS) == Ok(1) {
            let [request, sent, arrived] = receive(&self.socket).ok()?;
            if request == self.requests {
                return Some([sent, arrived]);
            }
        }
        None
    }
}

/// Blocks until home has what the guest had produced before this call, or until `may_wait` is false.
pub(crate) fn wait(fence: &Mutex<Fence>, need: Need, may_wait: impl Fn() -> bool) {
    let (begun, mut needed) = (Instant::now(), None);
    while begun.elapsed() < TIMEOUT && may_wait() {
        let answer = fence.lock().unwrap_or_else(PoisonError::into_inner).ask(need);
        if answer.is_some_and(|[sent, arrived]| arrived >= *needed.get_or_insert(sent)) {
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

/// A packet for which the socket has no room is dropped: the supervisor asks again.
fn transmit<const N: usize>(socket: &OwnedFd, numbers: [u64; N]) {
    let _ = send(socket, numbers.map(u64::to_ne_bytes).as_flattened(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
}

fn receive<const N: usize>(socket: &OwnedFd) -> Result<[u64; N], Errno> {
    let mut numbers = [[0; 8]; N];
    let (length, _) = recv(socket, numbers.as_flattened_mut(), RecvFlags::DONTWAIT)?;
    if length == 8 * N { Ok(numbers.map(u64::from_ne_bytes)) } else { Err(Errno::PIPE) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_waits_only_for_the_output_before_its_first_request() {
        let (mut requests, mut fence) = pair().unwrap();
        // Each answer is queued before its request, so that no thread is needed.
        let mut passes = |tid, sent, arrived| {
            requests.arrived = arrived;
            (requests.answer(fence.requests + 1, sent), fence.has_output_arrived(tid))
        };
        assert_eq!(passes(7, 0, 0), (false, true));
        assert_eq!([passes(7, 2, 0), passes(7, 2, 0)], [(true, false), (false, false)]);
        assert_eq!([passes(7, 5, 2), passes(7, 5, 2)], [(true, true), (false, false)]);
    }

    #[test]
    fn a_wait_ends_when_the_output_before_it_has_arrived() {
        let (mut requests, fence) = pair().unwrap();
        for (request, (sent, arrived)) in (1..).zip([(2, 0), (4, 1), (6, 2), (8, 8)]) {
            requests.arrived = arrived;
            requests.answer(request, sent);
        }
        let fence = Mutex::new(fence);
        wait(&fence, Need::Stubs, || false);
        wait(&fence, Need::Stubs, || true);
        assert_eq!((fence.lock().unwrap().requests, requests.take()), (3, Ok((1, Need::Stubs))));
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
