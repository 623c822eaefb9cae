//! The supervisor's part of a held kill(2): it passes the call to init ([`crate::init`]), which asks home.
//!
//! Init gets no answers from home during a dump. So it puts these calls off while the threads are being stopped, and they are made again afterwards.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::mpsc::Receiver;

use mosix_protocol::agent::kill::KillResult;
use mosix_sys::{procfs, sys};
use rustix::net::RecvFlags;
use serde::{Deserialize, Serialize};

use super::notifier::{Held, Notifier};
use crate::packets::{self, receive, transmit};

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

    /// The next request, if there is one.
    pub(crate) fn take(&self) -> Option<Request> {
        receive(&self.socket, RecvFlags::DONTWAIT)
    }

    /// [`KillResult::Unserved`] lets the call run here.
    pub(crate) fn answer(&self, result: KillResult) {
        // The supervisor has exited only if all processes of the guest have.
        let _ = transmit(&self.socket, &Some(result));
    }

    /// Has the next call made again, if there is one.
    pub(super) fn put_off(&self) {
        let _ = self.take().map(|_| transmit(&self.socket, &None::<KillResult>));
    }
}

/// The supervisor's end.
pub(super) struct Forwarder {
    socket: OwnedFd,
}

pub(super) fn pair() -> io::Result<(Requests, Forwarder)> {
    let (socket, inits) = packets::pair()?;
    Ok((Requests { socket: inits, _peer: socket.try_clone()? }, Forwarder { socket }))
}

/// Whether a process or thread belongs to the guest: the agent's processes have no filter. Neither has a restored zombie.
pub(crate) fn is_of_guest(pid: i32) -> bool {
    let has_filter = |pid: i32| procfs::status(pid).is_ok_and(|status| status.seccomp);
    procfs::status(pid).is_ok_and(|status| status.seccomp || status.state == 'Z' && has_filter(status.ppid))
}

impl Forwarder {
    pub(super) fn descriptor(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Answers calls until their queue is closed.
    pub(super) fn serve(&self, notifier: &Notifier, calls: Receiver<Held>) {
        for call in calls {
            let sent = self.request(&call).filter(|request| transmit(&self.socket, request).is_ok());
            match sent.and_then(|_| receive(&self.socket, RecvFlags::empty())) {
                Some(Some(KillResult::Sent)) => notifier.succeed(&call),
                Some(Some(KillResult::Failed(errno))) => notifier.fail(&call, errno),
                Some(Some(KillResult::Unserved)) | None => notifier.run(&call),
                Some(None) => notifier.repeat(&call),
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
        let is_here = pid == -1 || pid > 0 && is_of_guest(pid);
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
