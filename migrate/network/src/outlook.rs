//! How home looks from outside: its addresses, and the interfaces that lead away.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};

pub use mosix_protocol::network::{Network, Surroundings};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

use crate::flow::is_link_local;
use crate::{NetworkError, link::Links};

/// An interface with an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu_bytes: u32,
    pub(crate) is_ethernet: bool,
}

/// What there is in the thread's network namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outlook {
    pub(crate) uplinks: Vec<Uplink>,
    pub(crate) surroundings: Surroundings,
}

impl Outlook {
    pub(crate) fn look() -> Result<Self, NetworkError> {
        let links = Links::open()?;
        let mut uplinks = BTreeMap::new();
        let (mut addresses, mut networks) = (Vec::new(), Vec::new());
        for interface in nix::ifaddrs::getifaddrs().map_err(NetworkError::os("listing addresses"))? {
            let Some(address) = interface.address.as_ref().and_then(ip) else { continue };
            if !address.is_loopback() && !is_link_local(address) {
                addresses.push(address);
                networks.extend(interface.netmask.as_ref().and_then(ip).map(|mask| Network { address, prefix_bits: ones(mask) }));
            }
            let name = interface.interface_name;
            if interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) || uplinks.contains_key(&name) {
                continue;
            }
            // One that is gone meanwhile leads nowhere.
            let Ok(index) = nix::net::if_::if_nametoindex(name.as_str()) else { continue };
            let Ok((mtu_bytes, is_ethernet)) = links.look_at(index) else { continue };
            uplinks.insert(name.clone(), Uplink { index, name, mtu_bytes, is_ethernet });
        }
        let main = [main_address("192.0.2.1:9"), main_address("[2001:db8::1]:9")];
        addresses.sort_by_key(|address| !main.contains(&Some(*address)));
        networks.sort_by_key(|network: &Network| !main.contains(&Some(network.address)));
        addresses.dedup();
        Ok(Self { uplinks: uplinks.into_values().collect(), surroundings: Surroundings { addresses, networks } })
    }
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let four = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    four.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

fn ones(mask: IpAddr) -> u8 {
    let ones = match mask {
        IpAddr::V4(mask) => mask.to_bits().count_ones(),
        IpAddr::V6(mask) => mask.to_bits().count_ones(),
    };
    ones as u8
}

/// What home would send from to somebody far away. Nothing is sent.
fn main_address(far: &str) -> Option<IpAddr> {
    let far: SocketAddr = far.parse().ok()?;
    let socket = UdpSocket::bind(if far.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(far).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}
