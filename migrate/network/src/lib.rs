//! Sockets that come along: a guest's kernel sockets live where the guest lives, and all the world still sees them at home.
//!
//! The guest is in an *identity namespace* ([`Identity`]): a network namespace at the holder that has home's own addresses and loopback, so that CRIU can
//! restore sockets there as they were. Home *diverts* ([`Diversion`]) the packets of these sockets into a TAP device, whoever sends them: other machines or
//! processes of home, to an address of home or to its loopback. What the guest sends comes out at home as if a process of home had sent it. BPF programs
//! ([`Steering`]) do this by looking at ports; no route, no address and no packet filter of home changes, and no peer notices.
//!
//! So sockets stay the kernel's own: packets are steered, and no proxy forwards contents. The price: home's packet filter does not see steered packets. BPF programs
//! are not pinned and end with the daemon, as its guests do, so a crash leaves nothing that steers.
//!
//! Between the two devices frames travel over any stream ([`Diversion::relay`], [`Identity::relay`]). While a guest moves, nobody reads home's device: packets
//! wait in it, and none is lost. A [`Valve`] says when. What the guest binds while it is away travels the same way, before its packets.
//!
//! Where the configuration trusts the wire ([`Trust`]), the kernel carries the frames of connections that have begun by itself, as VXLAN.
//!
//! Causes of the manual's limits: link-local packets, broadcasts and `ping` replies have no port. Steering sees the address before home's NAT, and tracks ports, not
//! peers. Beyond home's own networks a guest uses home's main address, and cannot reach the next owner of one that home has lost. Home's forwarding settings also apply
//! to guests' devices. CRIU cannot save a connection that is being established.

mod binds;
mod bypass;
mod diversion;
mod error;
mod exits;
mod fast;
mod flow;
mod frame;
mod group_ports;
mod hooks;
mod identity;
mod lane;
mod link;
mod outlook;
mod ports;
mod programs;
mod relay;
mod router;
mod shortcut;
mod sockets;
mod steering;
mod stub_sockets;
mod sys;
mod table;
mod taken;
mod tap;
mod unread;
mod valve;
mod vxlan;
mod wire;

pub use diversion::{Diversion, Gate};
pub use error::NetworkError;
pub use exits::{Peer, Place};
pub use fast::{Role, Trust};
pub use flow::{Flow, PortSlice, Protocol};
pub use identity::{Identity, IdentitySpec};
pub use outlook::{Network, Surroundings};
pub use relay::Traffic;
pub use shortcut::Shortcut;
pub use steering::{NO_GUESTS_PORTS, Options, Steering};
pub use valve::Valve;
