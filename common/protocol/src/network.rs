//! Home's addresses and ports, as an offer describes them to the holder.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// What the holder must know of home to make an identity namespace. Travels with the offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentitySpec {
    /// Home's addresses. Those that it has lost since the group left are among them: the group may have connections from there.
    pub surroundings: Surroundings,
    /// For connections that the guest makes.
    pub ports: PortSlice,
    /// Largest packet on home's way out.
    pub mtu_bytes: u32,
    /// Name of home's interface.
    pub interface: String,
}

/// From which addresses home speaks to whom.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Surroundings {
    /// Home's own addresses, but for those of its loopback. The first one of each kind is what home sends from.
    pub addresses: Vec<IpAddr>,
    /// What home sends there has the address that it has there.
    pub networks: Vec<Network>,
}

/// The machines that one of home's addresses has around it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Home's address.
    pub address: IpAddr,
    /// So many of its first bits are those of all of them.
    pub prefix_bits: u8,
}

impl Network {
    /// The address with all other bits zero.
    pub fn first(&self) -> IpAddr {
        let others = |bits: u32| bits - u32::from(self.prefix_bits).min(bits);
        match self.address {
            IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & u32::MAX.checked_shl(others(32)).unwrap_or_default()).into(),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & u128::MAX.checked_shl(others(128)).unwrap_or_default()).into(),
        }
    }
}

/// Ports that home leaves to a group, for connections whose port the kernel chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PortSlice {
    /// The first one.
    pub first: u16,
    /// How many.
    pub count: u16,
}

impl PortSlice {
    /// The last one.
    #[must_use]
    pub fn last(&self) -> u16 {
        self.first.saturating_add(self.count.saturating_sub(1))
    }

    /// All of them.
    pub fn numbers(self) -> RangeInclusive<u16> {
        self.first..=self.last()
    }

    /// Whether the port is one of them.
    #[must_use]
    pub fn contains(&self, port: u16) -> bool {
        self.count > 0 && (self.first..=self.last()).contains(&port)
    }
}
