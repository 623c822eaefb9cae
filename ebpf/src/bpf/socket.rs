//! Sockets: the tracepoints `sock_send_length` and `sock_recv_length`, which tell the result of every send and
//! receive, whatever system call (or io_uring) it came from, in the context of the process.
//!
//! Who sent: for a Unix stream the socket at the other end tells; a datagram brings its sender's socket with it
//! (`skb_copy_datagram_iovec`, just before). TCP and UDP within the machine are matched by ports. An unconnected UDP socket
//! does not know the peer: [`super::syscall`] looks at the addresses that the program gives and gets.

use super::{
    ipc::{Process, count_flow, count_received, count_sent, received, sent},
    kernel::{Object, load, off, read, read_into},
    maps::{Medium, SOURCES},
};
use aya_ebpf::{bindings::BPF_ANY, helpers::generated::bpf_get_current_pid_tgid};
use mosix_ebpf::{Channel, FlowKey};

const AF_UNIX: u16 = 1;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
const SOCK_STREAM: u16 = 1;
const SOCK_DGRAM: u16 = 2;
const IPPROTO_TCP: u16 = 6;
const IPPROTO_UDP: u16 = 17;
const MSG_PEEK: u64 = 2;

/// Arguments: socket, result, flags.
#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/sock_send_length")]
pub(super) extern "C" fn mosix_socket_send(arguments: &[u64; 3]) -> i32 {
    transferred(arguments[0] as Object, arguments[1] as i32, true);
    0
}

/// Arguments: socket, result, flags.
#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/sock_recv_length")]
pub(super) extern "C" fn mosix_socket_receive(arguments: &[u64; 3]) -> i32 {
    if arguments[2] & MSG_PEEK == 0 {
        transferred(arguments[0] as Object, arguments[1] as i32, false);
    }
    0
}

/// Arguments: packet, length. Notes the sender of a Unix datagram for the hook above.
#[unsafe(no_mangle)]
#[unsafe(link_section = "tp_btf/skb_copy_datagram_iovec")]
pub(super) extern "C" fn mosix_datagram(arguments: &[u64; 2]) -> i32 {
    let sk: Object = load(arguments[0] as Object, off!(skb_sk));
    if !sk.is_null() && load::<u16>(sk, off!(sock_family)) == AF_UNIX && load::<u16>(sk, off!(sock_type)) == SOCK_DGRAM {
        // SAFETY: no preconditions.
        let thread = unsafe { bpf_get_current_pid_tgid() };
        let _full = SOURCES.insert(thread, sk as u64, u64::from(BPF_ANY));
    }
    0
}

/// A send or receive through `sk` has ended with `result`.
#[inline(never)]
fn transferred(sk: Object, result: i32, is_sent: bool) {
    let family: u16 = load(sk, off!(sock_family));
    let kind: u16 = load(sk, off!(sock_type));
    // The end of a stream is no message; a datagram may be empty.
    if result < 0 || result == 0 && kind == SOCK_STREAM {
        return;
    }
    let protocol: u16 = load(sk, off!(sock_protocol));
    let channel = match (family, protocol) {
        (AF_UNIX, _) => Channel::Unix,
        (AF_INET | AF_INET6, IPPROTO_TCP) => Channel::Tcp,
        (AF_INET | AF_INET6, IPPROTO_UDP) => Channel::Udp,
        _ => return,
    };
    let Some(process) = Process::current() else { return };
    let Some(totals) = process.totals() else { return };
    let bytes = result as u64;
    if is_sent {
        count_sent(totals, channel, bytes)
    } else {
        count_received(totals, channel, bytes)
    }
    if family == AF_UNIX {
        unix(sk, kind, &process, is_sent, bytes);
    } else {
        internet(sk, family, channel, &process, is_sent, bytes);
    }
}

#[inline(always)]
fn unix(sk: Object, kind: u16, process: &Process, is_sent: bool, bytes: u64) {
    if is_sent {
        return sent(&Medium { object: sk as u64, detail: Channel::Unix as u64 }, process, Channel::Unix);
    }
    let peer = if kind == SOCK_DGRAM {
        // SAFETY: no preconditions.
        let thread = unsafe { bpf_get_current_pid_tgid() };
        // SAFETY: only this thread changes its entry.
        unsafe { SOURCES.get(thread) }.copied().unwrap_or(0)
    } else {
        read(sk, off!(unix_peer))
    };
    if peer != 0 {
        received(&Medium { object: peer, detail: Channel::Unix as u64 }, process, Channel::Unix, bytes);
    }
}

#[inline(always)]
fn internet(sk: Object, family: u16, channel: Channel, process: &Process, is_sent: bool, bytes: u64) {
    let port: u16 = load(sk, off!(sock_port));
    let peer_port = u16::from_be(load(sk, off!(sock_peer_port)));
    let is_udp = matches!(channel, Channel::Udp);
    let net: u64 = load(sk, off!(sock_net));
    if is_sent && is_udp {
        // By its port alone, connected or not.
        sent(&ports(net, channel, port, 0), process, channel);
    }
    if peer_port == 0 {
        return;
    }
    let mut flow = FlowKey { tgid: process.tgid, channel: channel as u32, local_port: port, remote_port: peer_port, ..FlowKey::default() };
    if !addresses(sk, family, &mut flow) {
        return count_flow(&flow, is_sent, bytes);
    }
    match (is_sent, is_udp) {
        (true, true) => {}
        (true, false) => sent(&ports(net, channel, port, peer_port), process, channel),
        (false, true) => received(&ports(net, channel, peer_port, 0), process, channel, bytes),
        (false, false) => received(&ports(net, channel, peer_port, port), process, channel, bytes),
    }
}

/// A connection within a network namespace, from the sender's port.
#[inline(always)]
pub(super) fn ports(net: u64, channel: Channel, from: u16, to: u16) -> Medium {
    Medium { object: net, detail: (channel as u64) << 32 | u64::from(from) << 16 | u64::from(to) }
}

/// Fills in the addresses; true if the peer is in the same network namespace.
#[inline(always)]
fn addresses(sk: Object, family: u16, flow: &mut FlowKey) -> bool {
    if family == AF_INET {
        let (local, remote): (u32, u32) = (load(sk, off!(sock_addr)), load(sk, off!(sock_peer_addr)));
        set_ipv4(flow, local, remote);
        return local == remote || is_loopback(remote);
    }
    flow.version = 6;
    read_into(&mut flow.local, sk, off!(sock_addr6));
    read_into(&mut flow.remote, sk, off!(sock_peer_addr6));
    is_local6(&flow.local, &flow.remote)
}

#[inline(always)]
pub(super) fn set_ipv4(flow: &mut FlowKey, local: u32, remote: u32) {
    flow.version = 4;
    for (at, byte) in local.to_ne_bytes().into_iter().enumerate() {
        flow.local[at] = byte;
    }
    for (at, byte) in remote.to_ne_bytes().into_iter().enumerate() {
        flow.remote[at] = byte;
    }
}

/// 127.0.0.0/8, as it lies in memory.
#[inline(always)]
pub(super) fn is_loopback(address: u32) -> bool {
    address.to_ne_bytes()[0] == 127
}

/// The same address at both ends, ::1, or an IPv4 loopback address in IPv6 form.
#[inline(always)]
pub(super) fn is_local6(local: &[u8; 16], remote: &[u8; 16]) -> bool {
    let words = |address: &[u8; 16]| {
        let mut high = 0u64;
        let mut low = 0u64;
        for at in 0..8 {
            high = high << 8 | u64::from(address[at]);
            low = low << 8 | u64::from(address[at + 8]);
        }
        (high, low)
    };
    let (high, low) = words(remote);
    words(local) == (high, low) || high == 0 && (low == 1 || low >> 24 == 0xffff7f)
}
