//! Brings home the TCP connections that wait to be accepted by a recalled process. CRIU carries only sockets that a process has, and no call puts a
//! connection back into the queue of a listener.
//!
//! 1. On the holder, init makes the process accept them. They move as its sockets.
//! 2. At home, init sends them to the supervisor, and closes them in the process. For each it makes a connection of its own to the listener, so that
//!    poll(2) reports it.
//! 3. The supervisor answers accept(2) with the real connection, and drops the one that stands for it.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_protocol::local::MoveError;
use mosix_sys::descriptors::{pass, receive_message, send_message};
use mosix_sys::{Stopped, Threads, procfs, sys, visit};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::net::sockopt::{set_socket_send_buffer_size_force, socket_acceptconn, socket_reuseport};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, socketpair};
use serde::{Deserialize, Serialize};

use super::examine;
use super::notifier::{Held, Notifier};

/// In the image directory.
const FILE: &str = "backlog";
/// Maximum number of connections of a guest, and the buffer that each takes on its way to the supervisor.
const MAX_CONNECTIONS: usize = 1024;
const PACKET_BYTES: usize = 2048;
const TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that a process has, and does not know of.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Accepted {
    pid: i32,
    fd: i32,
    listener: SocketAddr,
    /// Of the socket on this node. The process may have closed the descriptor, and used its number again.
    inode: Option<u64>,
}

impl Accepted {
    fn is_open(&self) -> bool {
        self.inode.is_some() && procfs::inode_of(self.pid, self.fd) == self.inode
    }
}

/// Init's part.
#[derive(Default)]
pub(super) struct Backlog {
    accepted: Vec<Accepted>,
    /// At home: leads to the supervisor.
    sender: Option<OwnedFd>,
}

/// The supervisor's part.
pub(super) struct Waiting {
    receiver: OwnedFd,
    connections: VecDeque<(SocketAddr, TcpStream)>,
}

pub(super) fn pair(is_home: bool) -> io::Result<(Backlog, Waiting)> {
    let (sender, receiver) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    set_socket_send_buffer_size_force(&sender, MAX_CONNECTIONS * PACKET_BYTES)?;
    Ok((Backlog { accepted: Vec::new(), sender: is_home.then_some(sender) }, Waiting { receiver, connections: VecDeque::new() }))
}

fn has_connection(listener: &TcpListener) -> bool {
    poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}

/// The socket with its address, if it listens for TCP connections and is the only one with that address.
fn as_listener(socket: OwnedFd) -> Option<(TcpListener, SocketAddr)> {
    let listener = (socket_acceptconn(&socket).ok()? && !socket_reuseport(&socket).ok()?).then(|| TcpListener::from(socket))?;
    listener.local_addr().ok().map(|address| (listener, address))
}

/// The descriptors of sockets in a process, with their inodes.
fn sockets_of(pid: i32) -> impl Iterator<Item = (i32, u64)> {
    let inode = |link: &Path| link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
    let fds = procfs::numbers(&format!("/proc/{pid}/fd")).unwrap_or_default().into_iter();
    fds.filter_map(move |fd| Some((fd, inode(&std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?)?)))
}

impl Backlog {
    /// Makes the process `pid` accept all that waits for it. A listener that another one of `members` has is left to that one.
    pub(super) fn accept(&mut self, pid: i32, members: &[i32]) {
        for (fd, inode) in sockets_of(pid) {
            let Some((listener, address)) = sys::fd_of(pid, fd).ok().and_then(as_listener) else { continue };
            let mut others = members.iter().filter(|other| **other != pid).flat_map(|other| sockets_of(*other));
            if !has_connection(&listener) || others.any(|(_, other)| other == inode) {
                continue;
            }
            // After an error the move fails for the connections that are left, and is tried again.
            let _ = visit(pid, Threads::All, TIMEOUT, |stopped| {
                while self.accepted.len() < MAX_CONNECTIONS && procfs::inode_of(pid, fd) == Some(inode) && has_connection(&listener) {
                    let Ok(new) = stopped.call(libc::SYS_accept4, &[fd as u64, 0, 0, libc::SOCK_CLOEXEC as u64])? else { break };
                    self.accepted.push(Accepted { pid, fd: new as i32, listener: address, inode: procfs::inode_of(pid, new as i32) });
                }
                Ok(())
            });
        }
    }

    /// Lists the connections beside the images of the stopped guest.
    pub(super) fn store(&mut self, images_dir: &Path) -> Result<()> {
        self.accepted.retain(Accepted::is_open);
        if !self.accepted.is_empty() {
            std::fs::write(images_dir.join(FILE), postcard::to_stdvec(&self.accepted)?)?;
        }
        Ok(())
    }

    /// The guest is restored, and does not run yet.
    pub(super) fn restore(&mut self, images_dir: &Path) -> Result<()> {
        let accepted: Vec<Accepted> = match std::fs::read(images_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            bytes => postcard::from_bytes(&bytes?)?,
        };
        let sender = self.sender.as_ref().context(MoveError::transient("the process is being recalled; try again"))?;
        for one in accepted.into_iter().take(MAX_CONNECTIONS) {
            let socket = sys::fd_of(one.pid, one.fd)?;
            send_message(sender.as_fd(), &postcard::to_stdvec(&one.listener)?, &[socket.as_fd()], SendFlags::empty())?;
            TcpStream::connect_timeout(&reachable(one.listener), TIMEOUT).with_context(|| format!("cannot connect to {}", one.listener))?;
            self.accepted.push(Accepted { inode: procfs::inode_of(one.pid, one.fd), ..one });
        }
        Ok(())
    }

    /// Closes the connections in the running processes. Those of a process that cannot be stopped at present remain for the next call.
    pub(super) fn close(&mut self) {
        let mut pids: Vec<i32> = self.accepted.iter().map(|one| one.pid).collect();
        pids.dedup();
        for pid in pids {
            let _ = visit(pid, Threads::All, TIMEOUT, |stopped| {
                let mut open = self.accepted.iter().filter(|one| one.pid == pid && one.is_open());
                open.try_for_each(|one| stopped.call(libc::SYS_close, &[one.fd as u64]).map(drop))
            });
        }
        self.accepted.retain(Accepted::is_open);
    }
}

fn reachable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    address
}

impl Waiting {
    pub(super) fn socket(&self) -> &OwnedFd {
        &self.receiver
    }

    /// Answers accept(2) or accept4(2).
    pub(super) fn answer(&mut self, notifier: &Notifier, call: &Held) {
        while let Some(connection) = self.receive() {
            self.connections.push_back(connection);
        }
        let Some(connection) = self.take(call) else { return notifier.run(call) };
        let errno = |error: io::Error| if error.raw_os_error() == Some(libc::EMFILE) { libc::EMFILE } else { libc::ECONNABORTED };
        let _ = notifier.inject(call, |stopped, pid| {
            Ok(Some(deliver(stopped, pid, call, &connection).map_or_else(|error| -i64::from(errno(error)), u64::cast_signed)))
        });
    }

    fn receive(&self) -> Option<(SocketAddr, TcpStream)> {
        let mut bytes = [0; 64];
        let socket = receive_message(self.receiver.as_fd(), &mut bytes, RecvFlags::empty()).ok()?.descriptors.pop();
        Some((postcard::from_bytes(&bytes).ok()?, socket?.into()))
    }

    /// The next connection of the call's listener. Init's connections were made before the guest ran, so they are the first in its queue.
    fn take(&mut self, call: &Held) -> Option<TcpStream> {
        self.connections.front()?;
        let (listener, address) = as_listener(examine::duplicate(call.tid, call.arguments[0] as i32).ok()?)?;
        let place = self.connections.iter().position(|(other, _)| *other == address).filter(|_| has_connection(&listener))?;
        listener.accept().ok()?;
        self.connections.remove(place).map(|(_, connection)| connection)
    }
}

/// Returns the new descriptor.
fn deliver(stopped: &mut Stopped, pid: i32, call: &Held, connection: &TcpStream) -> io::Result<u64> {
    let [_, address, length, flags, ..] = call.arguments;
    let flags = if i64::from(call.number) == libc::SYS_accept4 { flags as i32 } else { 0 };
    connection.set_nonblocking(flags & libc::SOCK_NONBLOCK != 0)?;
    if address != 0 {
        let (peer, mut room) = (encode(connection.peer_addr()?), [0; size_of::<libc::socklen_t>()]);
        sys::read_memory(call.tid, length, &mut room)?;
        sys::write_memory(call.tid, address, &peer[..peer.len().min(u32::from_ne_bytes(room) as usize)])?;
        sys::write_memory(call.tid, length, &(peer.len() as u32).to_ne_bytes())?;
    }
    let fd = pass(stopped, pid, connection.as_fd())?;
    let on_exec = if flags & libc::SOCK_CLOEXEC == 0 { 0 } else { libc::FD_CLOEXEC as u64 };
    stopped.call(libc::SYS_fcntl, &[fd, libc::F_SETFD as u64, on_exec]).map_err(io::Error::other)?.map(|_| fd)
}

/// As `struct sockaddr_in` or `struct sockaddr_in6`.
fn encode(address: SocketAddr) -> Vec<u8> {
    let head = |family: i32| [(family as u16).to_ne_bytes(), address.port().to_be_bytes()].concat();
    match address {
        SocketAddr::V4(own) => [&head(libc::AF_INET)[..], &own.ip().octets(), &[0; 8]].concat(),
        SocketAddr::V6(own) => {
            [&head(libc::AF_INET6)[..], &own.flowinfo().to_ne_bytes(), &own.ip().octets(), &own.scope_id().to_ne_bytes()].concat()
        }
    }
}
