//! Abstract Unix sockets of a guest that is at home in a network namespace of its own.
//!
//! An abstract name belongs to the namespace in which the socket was created. So before a socket is connected or bound to one, or sends there, it is replaced by
//! an equal socket of the node's namespace, in which the supervisor runs.

use std::os::fd::AsFd;

use anyhow::{Context, Result};
use nix::sys::socket::sockopt::{PassCred, RcvBuf, ReceiveTimeout, SendTimeout, SndBuf};
use nix::sys::socket::{getsockopt, setsockopt};
use rustix::net::sockopt::{socket_domain, socket_type};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, getpeername, getsockname, socket_with};

use super::examine::{self, Name};
use super::messages;
use super::notifier::{Held, Notifier};

/// Answers connect(2), bind(2), sendto(2), sendmsg(2) or sendmmsg(2).
pub(super) fn answer(notifier: &Notifier, call: &Held) {
    let [fd, second, third, _, fifth, sixth] = call.arguments;
    let (sends, addresses) = match i64::from(call.number) {
        _ if messages::is_one(call) => (true, messages::contents(call).addresses),
        libc::SYS_sendto => (true, vec![(fifth, sixth)]),
        _ => (false, vec![(second, third)]),
    };
    let mut foreign =
        addresses.into_iter().filter(|(address, length)| !sends || examine::datagram(call.tid, *address, *length, true).is_some());
    let name = foreign
        .find_map(|(address, length)| examine::socket_name(call.tid, address, length).filter(|name| matches!(name, Name::Abstract(_))));
    if let Some(name) = name
        && let Err(error) = replace(notifier, call, fd as i32)
    {
        eprintln!("mosix-agent: cannot reach the socket {name} of this node: {error:#}");
        return notifier.fail(call, libc::EIO);
    }
    notifier.run(call);
}

fn replace(notifier: &Notifier, call: &Held, fd: i32) -> Result<()> {
    // The call itself reports a bad descriptor.
    let Ok(old) = examine::duplicate(call.tid, fd) else { return Ok(()) };
    if socket_domain(&old) != Ok(AddressFamily::UNIX) {
        return Ok(());
    }
    // One that has a name or a peer has been replaced before, or cannot be.
    let own = SocketAddrUnix::try_from(getsockname(&old)?)?;
    if own.path_bytes().or(own.abstract_name()).is_some_and(|name| !name.is_empty()) || getpeername(&old).is_ok() {
        return Ok(());
    }
    let flags = examine::flags(call.tid, fd).context("the socket has been closed")?;
    let blocking = if flags & libc::O_NONBLOCK == 0 { SocketFlags::empty() } else { SocketFlags::NONBLOCK };
    let new = socket_with(AddressFamily::UNIX, socket_type(&old)?, blocking | SocketFlags::CLOEXEC, None)?;
    setsockopt(&new, PassCred, &getsockopt(&old, PassCred)?)?;
    setsockopt(&new, ReceiveTimeout, &getsockopt(&old, ReceiveTimeout)?)?;
    setsockopt(&new, SendTimeout, &getsockopt(&old, SendTimeout)?)?;
    // The kernel doubles the sizes that it is given.
    setsockopt(&new, RcvBuf, &(getsockopt(&old, RcvBuf)? / 2))?;
    setsockopt(&new, SndBuf, &(getsockopt(&old, SndBuf)? / 2))?;
    Ok(notifier.replace(call, fd, new.as_fd(), flags & libc::O_CLOEXEC != 0)?)
}
