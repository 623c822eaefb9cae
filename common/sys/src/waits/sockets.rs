//! `SO_RCVTIMEO` and `SO_SNDTIMEO`. The kernel does not show what is left of them, and each call begins with the whole.

use std::time::Duration;

use libc::*;
use rustix::net::sockopt::{Timeout, socket_timeout};

use crate::{procfs, sys};

/// The timeout that its socket gives to a call of this thread, whose first argument is `fd`.
#[must_use]
pub fn timeout_of_socket(tid: i32, call: i64, fd: i32) -> Option<Duration> {
    #[allow(non_upper_case_globals, reason = "the names of libc")]
    let which = match call {
        SYS_read | SYS_readv | SYS_recvfrom | SYS_recvmsg | SYS_recvmmsg | SYS_accept | SYS_accept4 => Timeout::Recv,
        SYS_write | SYS_writev | SYS_sendto | SYS_sendmsg | SYS_sendmmsg | SYS_sendfile | SYS_connect => Timeout::Send,
        _ => return None,
    };
    // No other kind is duplicated, because closing a file may wait for its server.
    std::fs::read_link(format!("/proc/{tid}/fd/{fd}")).ok().filter(|name| name.as_os_str().as_encoded_bytes().starts_with(b"socket:"))?;
    let pid = procfs::number(&procfs::leader_text(tid, "status").ok()?, "Tgid")?;
    socket_timeout(sys::fd_of(pid, fd).ok()?, which).ok()?
}
