//! Sockets that stay the originals, and the state that the guest may have changed in its copies.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use mosix_criu::images::messages::{InetSk, SkOpts, UnixSk};
use mosix_sys::sys::{set_socket_option, socket_option};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{SocketType, getpeername, getsockname, listen};

use super::{Opened, of_stubs, set_flags};
use crate::images::Tree;

const TCP_LISTEN: u32 = 10;
/// `USK_EXTERN` of CRIU: no dumped process has this socket.
const EXTERNAL: u32 = 1;

/// Fails unless only the group can reach this socket. CRIU would bind a name anew, and so take it from its owner at home.
pub(super) fn expect_private(tree: &Tree, socket: &UnixSk) -> Result<()> {
    let peer = tree.files.values().filter_map(|file| file.usk.as_deref()).find(|peer| peer.ino == socket.peer);
    let is_private = |socket: &UnixSk| socket.name.is_empty() && socket.uflags & EXTERNAL == 0;
    ensure!(is_private(socket) && peer.is_none_or(is_private), "it is a Unix socket that was bound or connected by name since the move");
    Ok(())
}

/// Adds the socket with which a stub keeps this port. Returns false if there is none, so that CRIU is to restore it.
pub(super) fn provide_inet(tree: &Tree, id: u32, wanted: &InetSk, opened: &mut Opened) -> Result<bool> {
    let (listens, is_udp) = (wanted.state == TCP_LISTEN, wanted.r#type.cast_signed() == libc::SOCK_DGRAM);
    let is_original = |socket: &File| {
        let is_kind =
            if is_udp { sockopt::socket_type(socket) == Ok(SocketType::DGRAM) } else { sockopt::socket_acceptconn(socket) == Ok(true) };
        let [own, peer] = [getsockname(socket).ok(), getpeername(socket).ok().flatten()].map(|name| SocketAddr::try_from(name?).ok());
        is_kind && own == address(&wanted.src_addr, wanted.src_port) && peer == address(&wanted.dst_addr, wanted.dst_port)
    };
    let Some(original) = (wanted.src_port != 0 && (listens || is_udp)).then(|| of_stubs(tree, b"socket:[").find(is_original)).flatten()
    else {
        let (reuses_address, reuses_port) = (wanted.opts.reuseaddr(), wanted.opts.so_reuseport());
        if !is_udp && wanted.dst_port != 0 {
            opened.at_commit(id, move |socket| {
                set_socket_option(socket, libc::SOL_TCP, libc::TCP_REPAIR, 0)?;
                sockopt::set_socket_reuseport(socket, reuses_port)?;
                Ok(sockopt::set_socket_reuseaddr(socket, reuses_address)?)
            });
        }
        return Ok(false);
    };
    let key = |it: &InetSk| (it.r#type, it.state, it.src_port, it.src_addr.clone());
    let is_alone = tree.files.values().filter_map(|file| file.isk.as_deref()).filter(|other| key(other) == key(wanted)).count() == 1;
    ensure!(is_alone && wanted.opts.so_filter.is_empty(), "it is a socket that shares its port, or has a packet filter");
    opened.add(id, original);
    let (flags, backlog, options) = (wanted.flags.cast_signed(), wanted.backlog.cast_signed(), wanted.opts.clone());
    let numbers = listed_options(wanted);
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
        sockopt::set_socket_linger(socket, options.so_linger.map(|seconds| Duration::from_secs(seconds.into())))?;
        // Setting a buffer or a keepalive parameter, even to its default, ends the kernel's tuning. A socket of another kind lacks the option.
        let has_other =
            |(level, name, value): &&(i32, i32, i32)| socket_option(socket, *level, *name).is_ok_and(|now| now != value.to_ne_bytes());
        numbers.iter().filter(has_other).try_for_each(|&(level, name, value)| match (level, name) {
            (libc::SOL_SOCKET, libc::SO_SNDBUF) => set_socket_option(socket, level, libc::SO_SNDBUFFORCE, value / 2),
            (libc::SOL_SOCKET, libc::SO_RCVBUF) => set_socket_option(socket, level, libc::SO_RCVBUFFORCE, value / 2),
            _ => set_socket_option(socket, level, name, value),
        })
    });
    Ok(true)
}

/// Level, name and value of the integer options that a guest may change.
fn listed_options(wanted: &InetSk) -> Vec<(i32, i32, i32)> {
    use libc::*;
    let (options, tcp) = (&wanted.opts, wanted.tcp_opts.unwrap_or_default());
    let fields = [
        (SOL_SOCKET, SO_REUSEADDR, options.reuseaddr().into()),
        (SOL_SOCKET, SO_REUSEPORT, options.so_reuseport().into()),
        (SOL_SOCKET, SO_KEEPALIVE, options.so_keepalive().into()),
        (SOL_SOCKET, SO_SNDBUF, options.so_sndbuf),
        (SOL_SOCKET, SO_RCVBUF, options.so_rcvbuf),
        (SOL_TCP, TCP_NODELAY, tcp.nodelay().into()),
        (SOL_TCP, TCP_CORK, tcp.cork().into()),
    ];
    let tos = (wanted.family == AF_INET as u32).then(|| wanted.ip_opts.as_ref().map_or(0, |ip| ip.tos()));
    let optional = [
        (SOL_IP, IP_TOS, tos),
        (SOL_TCP, TCP_KEEPIDLE, tcp.keepidle),
        (SOL_TCP, TCP_KEEPINTVL, tcp.keepintvl),
        (SOL_TCP, TCP_KEEPCNT, tcp.keepcnt),
    ];
    // The images have these only if they are not 0.
    let sparse = [(SOL_IP, IP_RECVERR), (SOL_IPV6, IPV6_RECVERR), (SOL_IPV6, IPV6_TCLASS), (SOL_TCP, TCP_USER_TIMEOUT), (SOL_TCP, TCP_INQ)];
    let stored =
        |(level, name)| (level, name, options.int_opts.as_chunks::<3>().0.iter().find(|it| it[..2] == [level, name]).map_or(0, |it| it[2]));
    let present = fields.into_iter().chain(optional.into_iter().filter_map(|(level, name, value)| Some((level, name, value?))));
    present.map(|(level, name, value)| (level, name, value.cast_signed())).chain(sparse.map(stored)).collect()
}

pub(super) fn update_unix(socket: &File, flags: i32, options: &SkOpts) -> io::Result<()> {
    update(socket, flags, options)?;
    Ok(sockopt::set_socket_passcred(socket, options.so_passcred())?)
}

fn update(socket: &File, flags: i32, options: &SkOpts) -> io::Result<()> {
    let timeout = |s, us| Some(Duration::from_secs(s) + Duration::from_micros(us)).filter(|time| !time.is_zero());
    set_flags(socket, flags)?;
    sockopt::set_socket_timeout(socket, Timeout::Send, timeout(options.so_snd_tmo_sec, options.so_snd_tmo_usec))?;
    sockopt::set_socket_timeout(socket, Timeout::Recv, timeout(options.so_rcv_tmo_sec, options.so_rcv_tmo_usec))?;
    set_socket_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, options.so_rcvlowat().cast_signed())
}

/// `None` without a port.
fn address(words: &[u32], port: u32) -> Option<SocketAddr> {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let ip = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(ip, u16::try_from(port).ok().filter(|port| *port != 0)?))
}
