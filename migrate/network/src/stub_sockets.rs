//! The server sockets that a group's stubs keep at home. They reserve the ports, and let ss(8) and fuser(1) name the process.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use mosix_sys::{procfs, sys};
use rustix::net::sockopt::{set_socket_reuseaddr, socket_acceptconn, socket_type};
use rustix::net::{Shutdown, SocketType, getsockname, shutdown};

use crate::Protocol;

/// A TCP listener or a UDP socket. This holds no duplicate, which would keep the port reserved after the stub's exit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StubSocket {
    pub(crate) port: (Protocol, u16),
    pid: i32,
    fd: i32,
    inode: u64,
}

impl StubSocket {
    pub(crate) fn all_of(pid: i32) -> impl Iterator<Item = Self> {
        procfs::fds(pid).unwrap_or_default().into_iter().filter_map(move |fd| Self::at(pid, fd))
    }

    fn at(pid: i32, fd: i32) -> Option<Self> {
        let (inode, socket) = (socket_inode(pid, fd)?, sys::fd_of(pid, fd).ok()?);
        let port = SocketAddr::try_from(getsockname(&socket).ok()?).ok()?.port();
        let protocol = match socket_type(&socket).ok()? {
            SocketType::STREAM if socket_acceptconn(&socket).ok()? => Protocol::Tcp,
            SocketType::DGRAM => Protocol::Udp,
            _ => return None,
        };
        Some(Self { port: (protocol, port), pid, fd, inode })
    }

    pub(crate) fn is_open(&self) -> bool {
        socket_inode(self.pid, self.fd) == Some(self.inode)
    }

    /// Afterwards clients are refused, and a server with `SO_REUSEADDR` can bind the port.
    pub(crate) fn stop_listening(&self) -> io::Result<()> {
        let is_it = |socket: &OwnedFd| rustix::fs::fstat(socket).is_ok_and(|found| found.st_ino == self.inode);
        let socket = self.is_open().then(|| sys::fd_of(self.pid, self.fd).ok()).flatten().filter(is_it);
        // Several stubs can share one socket.
        let Some(socket) = socket.filter(|socket| socket_acceptconn(socket) == Ok(true)) else { return Ok(()) };
        set_socket_reuseaddr(&socket, true)?;
        Ok(shutdown(&socket, Shutdown::Both)?)
    }
}

fn socket_inode(pid: i32, fd: i32) -> Option<u64> {
    std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}
