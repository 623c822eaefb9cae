//! Sockets that stay the originals, and the state that the guest may have changed in its copies.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use mosix_sys::sys::set_socket_option;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{SocketType, getpeername, getsockname, listen};

use super::{Opened, of_stubs, set_flags};
use crate::images::Tree;
use crate::images::messages::{InetSocket, SocketOptions, UnixSocket};

const TCP_LISTEN: u32 = 10;
/// `USK_EXTERN` of CRIU: no dumped process has this socket.
const EXTERNAL: u32 = 1;

/// Fails unless only the group can reach this socket. CRIU would bind a name anew, and so take it from its owner at home.
pub(super) fn expect_private(tree: &Tree, socket: &UnixSocket) -> Result<()> {
    let peer = tree.files.values().filter_map(|file| file.unix.as_ref()).find(|peer| peer.inode == socket.peer);
    let is_private = |socket: &UnixSocket| socket.name.is_empty() && socket.criu_flags & EXTERNAL == 0;
    ensure!(is_private(socket) && peer.is_none_or(is_private), "it is a Unix socket that was bound or connected by name since the move");
    Ok(())
}

/// Adds the socket with which a stub keeps this port. Returns false if there is none, so that CRIU is to restore it.
pub(super) fn provide_inet(tree: &Tree, id: u32, wanted: &InetSocket, opened: &mut Opened) -> Result<bool> {
    let (listens, is_udp) = (wanted.state == TCP_LISTEN, wanted.kind == libc::SOCK_DGRAM);
    let is_original = |socket: &File| {
        let is_kind =
            if is_udp { sockopt::socket_type(socket) == Ok(SocketType::DGRAM) } else { sockopt::socket_acceptconn(socket) == Ok(true) };
        let [own, peer] = [getsockname(socket).ok(), getpeername(socket).ok().flatten()].map(|name| SocketAddr::try_from(name?).ok());
        is_kind && own == address(&wanted.address, wanted.port) && peer == address(&wanted.peer_address, wanted.peer_port)
    };
    let Some(original) = (wanted.port != 0 && (listens || is_udp)).then(|| of_stubs(tree, b"socket:[").find(is_original)).flatten() else {
        let reuses_address = wanted.options.reuses_address;
        if !is_udp && wanted.peer_port != 0 {
            opened.at_commit(id, move |socket| {
                set_socket_option(socket, libc::SOL_TCP, libc::TCP_REPAIR, 0)?;
                Ok(sockopt::set_socket_reuseaddr(socket, reuses_address)?)
            });
        }
        return Ok(false);
    };
    let key = |it: &InetSocket| (it.kind, it.state, it.port, it.address.clone());
    let is_alone = tree.files.values().filter_map(|file| file.inet.as_ref()).filter(|other| key(other) == key(wanted)).count() == 1;
    ensure!(is_alone && wanted.options.filter.is_empty(), "it is a socket that shares its port, or has a packet filter");
    opened.add(id, original);
    let InetSocket { flags, backlog, options, .. } = wanted.clone();
    opened.at_commit(id, move |socket| {
        if listens {
            listen(socket, backlog)?;
        } else {
            // The guest has got these datagrams, too.
            while rustix::net::recv(socket, &mut [0_u8; 1], rustix::net::RecvFlags::DONTWAIT).is_ok() {}
        }
        // This filter has dropped all packets while the process was away.
        set_socket_option(socket, libc::SOL_SOCKET, libc::SO_DETACH_FILTER, 0)?;
        update(socket, flags, &options)?;
        sockopt::set_socket_keepalive(socket, options.keeps_alive)?;
        options.more.as_chunks().0.iter().try_for_each(|[level, name, value]| set_socket_option(socket, *level, *name, *value))
    });
    Ok(true)
}

pub(super) fn update_unix(socket: &File, flags: i32, options: &SocketOptions) -> io::Result<()> {
    update(socket, flags, options)?;
    Ok(sockopt::set_socket_passcred(socket, options.passes_credentials)?)
}

fn update(socket: &File, flags: i32, options: &SocketOptions) -> io::Result<()> {
    let timeout = |s, us| Some(Duration::from_secs(s) + Duration::from_micros(us)).filter(|time| !time.is_zero());
    set_flags(socket, flags)?;
    sockopt::set_socket_timeout(socket, Timeout::Send, timeout(options.send_timeout_s, options.send_timeout_us))?;
    sockopt::set_socket_timeout(socket, Timeout::Recv, timeout(options.receive_timeout_s, options.receive_timeout_us))?;
    set_socket_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, options.low_water_mark)
}

/// `None` without a port.
fn address(words: &[u32], port: u32) -> Option<SocketAddr> {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let ip = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(ip, u16::try_from(port).ok().filter(|port| *port != 0)?))
}
