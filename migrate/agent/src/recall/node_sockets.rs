//! Sockets that a guest at home needs in the node's network namespace, in which the supervisor runs, and not in its own.
//!
//! An abstract Unix name belongs to the namespace in which the socket was created, and the packet filter protects only the node's sockets. So a
//! socket is replaced by an equal one of the node before it uses such a name, or gets an address behind the filter.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, Result, ensure};
use mosix_sys::descriptors;
use mosix_sys::sys::{set_socket_option, socket_option};
use nix::sys::socket::sockopt::{Linger, ReceiveTimeout, SendTimeout};
use nix::sys::socket::{getsockopt, setsockopt};
use rustix::net::sockopt::{socket_domain, socket_protocol, socket_type};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, getpeername, getsockname, socket_with};

use super::examine::{self, Name};
use super::messages;
use super::notifier::{Held, Notifier};

/// The integer options that a replacement gets, by level.
const OPTIONS: [(i32, &[i32]); 5] = {
    use libc::*;
    [
        (
            SOL_SOCKET,
            &[SO_PASSCRED, SO_REUSEADDR, SO_REUSEPORT, SO_KEEPALIVE, SO_BROADCAST, SO_OOBINLINE, SO_RCVLOWAT, SO_TIMESTAMP, SO_TIMESTAMPNS],
        ),
        (SOL_IP, &[IP_FREEBIND, IP_PKTINFO, IP_RECVERR, IP_RECVTOS, IP_TOS, IP_TTL, IP_MTU_DISCOVER, IP_MULTICAST_TTL, IP_MULTICAST_LOOP]),
        (SOL_IPV6, &[IPV6_V6ONLY, IPV6_RECVPKTINFO, IPV6_RECVERR, IPV6_RECVTCLASS, IPV6_TCLASS, IPV6_MTU_DISCOVER]),
        (SOL_TCP, &[TCP_NODELAY, TCP_DEFER_ACCEPT, TCP_FASTOPEN, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_USER_TIMEOUT]),
        (SOL_UDP, &[UDP_SEGMENT, UDP_GRO]),
    ]
};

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
    let Some(name) = name else { return notifier.run(call) };
    if let Err(error) = for_unix(call, fd as i32).and_then(|new| replace(notifier, call, new)) {
        eprintln!("mosix-agent: cannot reach the socket {name} of this node: {error:#}");
        notifier.fail(call, libc::EIO);
    }
}

/// Answers a bind(2) or listen(2) for an address behind the packet filter.
pub(super) fn answer_filtered(notifier: &Notifier, call: &Held) {
    if let Err(error) = for_inet(call, call.arguments[0] as i32).and_then(|new| replace(notifier, call, new)) {
        eprintln!("mosix-agent: cannot put a socket of process {} behind the packet filter: {error:#}", call.tid);
        notifier.fail(call, libc::EIO);
    }
}

/// Lets the call run, or puts a `new` socket in the place of its own and has it made again.
fn replace(notifier: &Notifier, call: &Held, new: Option<OwnedFd>) -> Result<()> {
    let Some(new) = new else {
        notifier.run(call);
        return Ok(());
    };
    let fd = call.arguments[0];
    let flags = examine::flags(call.tid, fd as i32).context("the socket has been closed")? & libc::O_CLOEXEC;
    Ok(notifier.inject(call, |stopped, pid| {
        let Ok(passed) = descriptors::pass(stopped, pid, new.as_fd()) else { return Ok(Some(-i64::from(libc::EIO))) };
        let replaced = stopped.call(libc::SYS_dup3, &[passed, fd, flags as u64])?;
        let _ = stopped.call(libc::SYS_close, &[passed])?;
        Ok(replaced.err().map(|_| -i64::from(libc::EIO)))
    })?)
}

/// Whether a socket belongs to another network namespace than the calling thread.
pub(super) fn is_foreign(socket: &OwnedFd) -> bool {
    let namespace = |socket: &OwnedFd| socket_option::<8>(socket, libc::SOL_SOCKET, libc::SO_NETNS_COOKIE).ok();
    !socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None).is_ok_and(|own| namespace(&own) == namespace(socket))
}

fn for_inet(call: &Held, fd: i32) -> Result<Option<OwnedFd>> {
    let is_unbound = |old: &OwnedFd| getsockname(old).and_then(SocketAddr::try_from).is_ok_and(|own| own.port() == 0);
    let Some(old) = examine::duplicate(call.tid, fd).ok().filter(|old| is_unbound(old) && is_foreign(old)) else { return Ok(None) };
    ensure!(socket_option(&old, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX)? == [0; 4], "it is bound to a network device");
    equal_of_node(call, fd, &old).map(Some)
}

fn for_unix(call: &Held, fd: i32) -> Result<Option<OwnedFd>> {
    // The call itself reports a bad descriptor.
    let Ok(old) = examine::duplicate(call.tid, fd) else { return Ok(None) };
    if socket_domain(&old) != Ok(AddressFamily::UNIX) || !is_foreign(&old) {
        return Ok(None);
    }
    // One that has a name or a peer cannot be replaced.
    let own = SocketAddrUnix::try_from(getsockname(&old)?)?;
    if own.path_bytes().or(own.abstract_name()).is_some_and(|name| !name.is_empty()) || getpeername(&old).is_ok() {
        return Ok(None);
    }
    equal_of_node(call, fd, &old).map(Some)
}

fn equal_of_node(call: &Held, fd: i32, old: &OwnedFd) -> Result<OwnedFd> {
    let flags = examine::flags(call.tid, fd).context("the socket has been closed")?;
    let blocking = if flags & libc::O_NONBLOCK == 0 { SocketFlags::empty() } else { SocketFlags::NONBLOCK };
    let new = socket_with(socket_domain(old)?, socket_type(old)?, blocking | SocketFlags::CLOEXEC, socket_protocol(old)?)?;
    // Only sockets of one user can share a port.
    let owner = rustix::fs::fstat(old)?;
    std::os::unix::fs::fchown(&new, Some(owner.st_uid), Some(owner.st_gid))?;
    let changed = |level, name| {
        let [wanted, usual] = [old, &new].map(|socket| socket_option(socket, level, name).ok().map(i32::from_ne_bytes));
        wanted.filter(|_| wanted != usual)
    };
    for (level, name) in OPTIONS.into_iter().flat_map(|(level, names)| names.iter().map(move |name| (level, *name))) {
        changed(level, name).map_or(Ok(()), |value| set_socket_option(&new, level, name, value))?;
    }
    // The kernel doubles the sizes that it is given, and stops adapting them.
    for name in [libc::SO_RCVBUF, libc::SO_SNDBUF] {
        changed(libc::SOL_SOCKET, name).map_or(Ok(()), |bytes| set_socket_option(&new, libc::SOL_SOCKET, name, bytes / 2))?;
    }
    setsockopt(&new, Linger, &getsockopt(old, Linger)?)?;
    setsockopt(&new, ReceiveTimeout, &getsockopt(old, ReceiveTimeout)?)?;
    setsockopt(&new, SendTimeout, &getsockopt(old, SendTimeout)?)?;
    Ok(new)
}
