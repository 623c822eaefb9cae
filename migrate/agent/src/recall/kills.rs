//! The supervisor's part of a held kill(2): it passes the call to init ([`crate::init`]), which asks home.
//!
//! A held call does not stop for a tracer, and init serves none while CRIU runs. So a call whose thread CRIU has seized is taken back from init,
//! and the thread repeats it after the dump.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::mpsc::Receiver;

use mosix_protocol::agent::kill::KillResult;
use mosix_sys::{procfs, sys};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::notifier::{ERESTARTNOINTR, Held, Notifier};
use super::register::{INTERRUPT_DELAY, is_traced_by_criu};

/// Interval at which waiting calls are checked for a tracer.
const CHECK_INTERVAL_MS: u8 = 10;
/// Size of the largest packet, with room to spare.
const MAX_PACKET_BYTES: usize = 64;
/// Offsets of `si_code` and `si_value` in `siginfo_t`.
const CODE: usize = 8;
const VALUE: usize = 24;

/// A held call, as the arguments of kill(2).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) tid: i32,
    pub(crate) pid: i32,
    pub(crate) signo: i32,
    pub(crate) value: Option<u64>,
}

/// Init's end of a packet socket.
pub(crate) struct Requests {
    socket: OwnedFd,
    /// A duplicate of the supervisor's end: init must not wake for its end of file.
    _peer: OwnedFd,
}

impl Requests {
    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The next request, unless the supervisor has taken it back.
    pub(crate) fn take(&self) -> Option<Request> {
        receive(&self.socket)
    }

    /// [`KillResult::Unserved`] lets the call run here.
    pub(crate) fn answer(&self, result: KillResult) {
        // The supervisor has exited only if all processes of the guest have.
        let _ = transmit(&self.socket, &result);
    }
}

/// The supervisor's end, and a duplicate of init's.
pub(super) struct Forwarder {
    socket: OwnedFd,
    inits: OwnedFd,
    /// The guest's parent, which has the filter if CRIU cannot install it.
    parent: i32,
}

pub(super) fn pair(parent: i32) -> io::Result<(Requests, Forwarder)> {
    let (socket, inits) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    Ok((Requests { socket: inits.try_clone()?, _peer: socket.try_clone()? }, Forwarder { socket, inits, parent }))
}

/// Whether a process or thread belongs to the guest: the agent's processes have no filter.
pub(crate) fn is_of_guest(pid: i32, parent: i32) -> bool {
    pid != parent && procfs::status(pid).is_ok_and(|status| status.seccomp)
}

impl Forwarder {
    pub(super) fn descriptors(&self) -> [RawFd; 2] {
        [self.socket.as_raw_fd(), self.inits.as_raw_fd()]
    }

    /// Answers calls until their queue is closed. `first` has arrived already.
    pub(super) fn serve(&self, notifier: &Notifier, first: Held, calls: &Receiver<Held>) {
        // Holds at most one call of each thread.
        let mut waiting = VecDeque::from([first]);
        while let Some(call) = waiting.pop_front().or_else(|| calls.recv().ok()) {
            let Some(request) = self.request(&call).filter(|request| transmit(&self.socket, request).is_ok()) else {
                notifier.run(&call);
                continue;
            };
            match self.await_result(request.tid, notifier, &mut waiting, calls) {
                KillResult::Sent => notifier.succeed(&call),
                KillResult::Failed(errno) => notifier.fail(&call, errno),
                KillResult::Unserved => notifier.run(&call),
            }
        }
    }

    /// Meanwhile restarts each call that keeps CRIU from stopping its thread.
    fn await_result(&self, tid: i32, notifier: &Notifier, waiting: &mut VecDeque<Held>, calls: &Receiver<Held>) -> KillResult {
        loop {
            let _ = poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], PollTimeout::from(CHECK_INTERVAL_MS));
            if let Some(result) = receive(&self.socket) {
                return result;
            }
            let (seized, others): (VecDeque<Held>, _) =
                waiting.drain(..).chain(calls.try_iter()).partition(|call| is_traced_by_criu(call.tid));
            *waiting = others;
            let is_taken_back = is_traced_by_criu(tid) && receive::<Request>(&self.inits).is_some();
            if is_taken_back || !seized.is_empty() {
                std::thread::sleep(INTERRUPT_DELAY);
            }
            seized.iter().for_each(|call| notifier.fail(call, ERESTARTNOINTR));
            if is_taken_back {
                return KillResult::Failed(ERESTARTNOINTR);
            }
        }
    }

    /// `None`: the call runs here, because its receiver is here, or because the kernel refuses its arguments.
    fn request(&self, call: &Held) -> Option<Request> {
        let ([first, signo, third, fourth, ..], tid) = (call.arguments, call.tid);
        let (pid, value) = match i64::from(call.number) {
            libc::SYS_kill => (first as i32, None),
            libc::SYS_rt_sigqueueinfo if first as i32 > 0 => (first as i32, Some(queued_value(tid, third)?)),
            libc::SYS_pidfd_send_signal if fourth as u32 == 0 => {
                (procfs::number(&procfs::fdinfo(tid, first as i32).ok()?, "Pid").filter(|pid| *pid > 0)?, None)
            }
            _ => return None,
        };
        // The number -1 stands for all processes, which a guest does not reach.
        let is_here = pid == -1 || pid > 0 && is_of_guest(pid, self.parent);
        (!is_here).then_some(Request { tid, pid, signo: signo as i32, value })
    }
}

/// The value in the `siginfo_t` of sigqueue(3).
fn queued_value(tid: i32, info: u64) -> Option<u64> {
    let mut bytes = [0; VALUE + 8];
    sys::read_memory(tid, info, &mut bytes).ok()?;
    let value = u64::from_ne_bytes(*bytes.last_chunk()?);
    bytes[CODE..].starts_with(&libc::SI_QUEUE.to_ne_bytes()).then_some(value)
}

fn transmit(socket: &OwnedFd, message: &impl Serialize) -> io::Result<usize> {
    Ok(send(socket, &postcard::to_stdvec(message).map_err(io::Error::other)?, SendFlags::NOSIGNAL)?)
}

fn receive<T: DeserializeOwned>(socket: &OwnedFd) -> Option<T> {
    let mut packet = [0; MAX_PACKET_BYTES];
    let (length, _) = recv(socket, &mut packet[..], RecvFlags::DONTWAIT).ok()?;
    postcard::from_bytes(packet.get(..length)?).ok()
}
