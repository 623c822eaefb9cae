//! What is steered: connections, bound sockets, and ports set aside.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use mosix_ebpf::steering::{Address, Socket};
pub use mosix_protocol::network::PortSlice;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket, sockopt};
use serde::{Deserialize, Serialize};

use crate::NetworkError;

/// The protocols whose sockets can come along.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// As IP numbers it.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }

    pub(crate) fn from_number(number: u16) -> Option<Self> {
        [Self::Tcp, Self::Udp].into_iter().find(|protocol| u16::from(protocol.number()) == number)
    }
}

/// One end of a connection, or a bound socket.
///
/// A bound socket has no `remote`. `0.0.0.0` stands for all IPv4 addresses, `[::]` for all IPv6 addresses and nothing else: a listener for both is two flows.
/// IPv4 addresses that are mapped into IPv6 are the same as the plain ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// The protocol.
    pub protocol: Protocol,
    /// The guest's address.
    pub local: SocketAddr,
    /// Its peer's.
    pub remote: Option<SocketAddr>,
}

impl Flow {
    /// A socket in the place of one that is elsewhere: nobody else can bind the port. Packets for it are steered away.
    pub(crate) fn hold(&self) -> Result<OwnedFd, Errno> {
        let family = if self.local.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let is_tcp = self.protocol == Protocol::Tcp;
        let held = socket(family, if is_tcp { SockType::Stream } else { SockType::Datagram }, SockFlag::SOCK_CLOEXEC, None)?;
        if self.local.is_ipv6() {
            setsockopt(&held, sockopt::Ipv6V6Only, &true)?;
        }
        // Old connections to the port do not matter, as they did not to that server.
        setsockopt(&held, sockopt::ReuseAddr, &is_tcp)?;
        bind(held.as_raw_fd(), &SockaddrStorage::from(self.local))?;
        if is_tcp {
            // Only now it is in the way of others that do not mind them either.
            listen(&held, Backlog::new(0)?)?;
        }
        Ok(held)
    }

    /// The same for all IPv4 addresses, if this is for all IPv6 addresses.
    pub(crate) fn also_v4(&self) -> Option<Self> {
        let is_for_all = self.remote.is_none() && self.local.ip() == Ipv6Addr::UNSPECIFIED;
        is_for_all.then(|| Self { local: (Ipv4Addr::UNSPECIFIED, self.local.port()).into(), ..*self })
    }

    /// The way back from [`Flow::key`]. None if nothing like it can be steered.
    pub(crate) fn of(socket: &Socket) -> Option<Self> {
        let protocol = Protocol::from_number(u16::try_from(socket.protocol).ok()?)?;
        let remote = (socket.remote_port != 0).then(|| SocketAddr::new(ip(&socket.remote), socket.remote_port));
        Some(Self { protocol, local: SocketAddr::new(ip(&socket.local), socket.local_port), remote }).filter(|flow| flow.local.port() != 0)
    }

    /// As the kernel's table has it.
    pub(crate) fn key(&self) -> Result<Socket, NetworkError> {
        let (local, remote) = (self.local.ip().to_canonical(), self.remote.map(|remote| remote.ip().to_canonical()));
        let refuse = |why| Err(NetworkError::Flow { address: self.local, why });
        if self.local.port() == 0 || self.remote.is_some_and(|remote| remote.port() == 0) {
            return refuse("it has no port");
        }
        if [Some(local), remote].into_iter().flatten().any(|ip| ip.is_multicast() || ip == IpAddr::from([255; 4])) {
            return refuse("its packets go to more than one machine");
        }
        if [Some(local), remote].into_iter().flatten().any(is_link_local) {
            return refuse("a link-local address means something else on every machine");
        }
        if remote.is_some_and(|remote| remote.is_ipv4() != local.is_ipv4()) {
            return refuse("its two addresses are of different families");
        }
        Ok(Socket {
            local: address(local),
            local_port: self.local.port(),
            remote: remote.map(address).unwrap_or_default(),
            remote_port: self.remote.map_or(0, |remote| remote.port()),
            protocol: self.protocol.number().into(),
        })
    }
}

/// As BPF programs have it.
pub(crate) fn address(ip: IpAddr) -> Address {
    match ip.to_canonical() {
        IpAddr::V4(ip) => Address::v4(u32::from_ne_bytes(ip.octets())),
        IpAddr::V6(ip) => {
            let (words, _) = ip.octets().as_chunks::<4>().0.iter().fold(([0; 4], 0), |(mut words, at), bytes| {
                words[at] = u32::from_ne_bytes(*bytes);
                (words, at + 1)
            });
            Address(words)
        }
    }
}

/// The way back.
pub(crate) fn ip(address: &Address) -> IpAddr {
    let mut octets = [0; 16];
    for (bytes, word) in octets.chunks_exact_mut(4).zip(address.0) {
        bytes.copy_from_slice(&word.to_ne_bytes());
    }
    IpAddr::from(octets).to_canonical()
}

/// All addresses of the same kind.
pub(crate) fn unspecified(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// `fe80::/10`. (IPv4's `169.254.0.0/16` is in use for ordinary things in clouds.)
pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(local: &str, remote: Option<&str>) -> Flow {
        Flow { protocol: Protocol::Tcp, local: local.parse().unwrap(), remote: remote.map(|remote| remote.parse().unwrap()) }
    }

    #[test]
    fn addresses_survive_the_way_into_the_kernel_and_back() {
        for text in ["10.1.2.3", "127.0.0.1", "0.0.0.0", "::", "::1", "2001:db8::7"] {
            let there: IpAddr = text.parse().unwrap();
            assert_eq!(ip(&address(there)), there);
            assert_eq!(address(there).is_loopback(), there.is_loopback());
        }
    }

    #[test]
    fn flows_survive_the_way_into_the_table_and_back() {
        for flow in [flow("10.0.0.1:80", Some("10.0.0.2:4000")), flow("0.0.0.0:80", None), flow("[::1]:80", Some("[::1]:4000"))] {
            assert_eq!(Flow::of(&flow.key().unwrap()), Some(flow));
        }
    }

    #[test]
    fn mapped_addresses_are_plain_ones() {
        let mapped = flow("[::ffff:10.0.0.1]:80", Some("[::ffff:10.0.0.2]:4000")).key().unwrap();
        assert_eq!(mapped, flow("10.0.0.1:80", Some("10.0.0.2:4000")).key().unwrap());
    }

    #[test]
    fn what_cannot_be_steered_is_refused() {
        for (local, remote) in [
            ("10.0.0.1:0", None),
            ("224.0.0.1:5353", None),
            ("[ff02::1]:5353", None),
            ("[fe80::1]:80", None),
            ("10.0.0.1:80", Some("[2001:db8::1]:9")),
            ("10.0.0.1:80", Some("10.0.0.2:0")),
        ] {
            assert!(flow(local, remote).key().is_err(), "{local} {remote:?}");
        }
    }
}
