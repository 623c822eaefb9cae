//! Options that a process has given a network socket at home, and that its copy would lack.

use std::os::fd::OwnedFd;

use libc::*;
use mosix_sys::sys::socket_option;
use rustix::net::sockopt::{socket_domain, socket_type};
use rustix::net::{SocketFlags, SocketType, getpeername, socket_with};

macro_rules! options {
    ($($level:ident: $($name:ident),*;)*) => { &[$($((stringify!($name), $level, $name)),*),*] };
}

const SO_MAX_PACING_RATE: c_int = 47;
const SO_ZEROCOPY: c_int = 60;
const IP_LOCAL_PORT_RANGE: c_int = 51;
const TCP_TX_DELAY: c_int = 37;
/// The offset of `tcpi_snd_mss` in `struct tcp_info`.
const SEGMENT_BYTES: usize = 16;

/// Those that can be set and read, and that CRIU does not carry.
const LOST: &[(&str, c_int, c_int)] = options! {
    SOL_SOCKET: SO_DEBUG, SO_TIMESTAMPING, SO_LOCK_FILTER, SO_SELECT_ERR_QUEUE, SO_BUSY_POLL, SO_MAX_PACING_RATE, SO_ZEROCOPY, SO_TXTIME;
    SOL_IP: IP_OPTIONS, IP_RECVOPTS, IP_RETOPTS, IP_TRANSPARENT, IP_MINTTL, IP_CHECKSUM, IP_BIND_ADDRESS_NO_PORT, IP_RECVFRAGSIZE, IP_UNICAST_IF,
        IP_LOCAL_PORT_RANGE, IP_MULTICAST_IF, IP_MULTICAST_TTL, IP_MULTICAST_LOOP;
    SOL_IPV6: IPV6_UNICAST_HOPS, IPV6_RECVHOPOPTS, IPV6_RECVRTHDR, IPV6_RECVDSTOPTS, IPV6_RECVPATHMTU, IPV6_FLOWINFO, IPV6_FLOWINFO_SEND,
        IPV6_ADDR_PREFERENCES, IPV6_MINHOPCOUNT, IPV6_TRANSPARENT, IPV6_UNICAST_IF, IPV6_RECVFRAGSIZE, IPV6_MULTICAST_IF, IPV6_MULTICAST_LOOP;
    SOL_TCP: TCP_MAXSEG, TCP_SYNCNT, TCP_LINGER2, TCP_DEFER_ACCEPT, TCP_THIN_LINEAR_TIMEOUTS, TCP_FASTOPEN, TCP_FASTOPEN_CONNECT, TCP_SAVE_SYN,
        TCP_TX_DELAY;
    SOL_UDP: UDP_NO_CHECK6_TX, UDP_NO_CHECK6_RX;
};

/// The name of such an option, in which the socket differs from a new one.
pub(crate) fn lost(socket: &OwnedFd) -> Option<&'static str> {
    let domain = socket_domain(socket).ok().filter(|domain| [AF_INET, AF_INET6].contains(&domain.as_raw().into()))?;
    let kind = socket_type(socket).ok()?;
    let new = socket_with(domain, kind, SocketFlags::CLOEXEC, None).ok()?;
    let value = |socket, level, name| socket_option::<4>(socket, level, name).ok();
    // These also show what the kernel has chosen for a connection.
    let is_chosen = |option| match option {
        (SOL_TCP, TCP_MAXSEG) => {
            let sent = socket_option::<{ SEGMENT_BYTES + 4 }>(socket, SOL_TCP, TCP_INFO).ok().and_then(|info| info.last_chunk().copied());
            // CRIU holds a connection in repair mode, in which it shows its peer's limit.
            sent == value(socket, SOL_TCP, TCP_MAXSEG) || value(socket, SOL_TCP, TCP_REPAIR) != Some([0; 4])
        }
        (SOL_IPV6, IPV6_UNICAST_HOPS) => getpeername(socket).is_ok(),
        (SOL_IP, IP_MULTICAST_IF | IP_MULTICAST_TTL) | (SOL_IPV6, IPV6_MULTICAST_IF) => kind == SocketType::STREAM,
        _ => false,
    };
    let differs =
        |&&(_, level, name): &&(_, c_int, c_int)| value(socket, level, name) != value(&new, level, name) && !is_chosen((level, name));
    LOST.iter().find(differs).map(|(name, ..)| *name)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use mosix_sys::sys::set_socket_option;

    use super::*;

    #[test]
    fn only_options_that_the_program_has_set_count() {
        let listener = TcpListener::bind("[::1]:0").or_else(|_| TcpListener::bind("127.0.0.1:0")).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let all: [OwnedFd; 4] =
            [listener.accept().unwrap().0.into(), client.into(), listener.into(), UdpSocket::bind("127.0.0.1:0").unwrap().into()];
        assert_eq!(all.each_ref().map(lost), [None; 4]);
        let options = [(SOL_TCP, TCP_NODELAY), (SOL_SOCKET, SO_ZEROCOPY), (SOL_TCP, TCP_MAXSEG), (SOL_IP, IP_RECVOPTS)];
        all.iter()
            .zip(options)
            .for_each(|(socket, (level, name))| set_socket_option(socket, level, name, if name == TCP_MAXSEG { 999 } else { 1 }).unwrap());
        assert_eq!(all.each_ref().map(lost), [None, Some("SO_ZEROCOPY"), Some("TCP_MAXSEG"), Some("IP_RECVOPTS")]);
    }
}
