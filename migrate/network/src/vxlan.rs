//! The kernel's own tunnel for Ethernet frames: VXLAN puts each one into a datagram as it is. Whoever is on the wire can read and forge them.

use std::fs::File;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};
use rustix::net::sockopt::{ip_mtu, ipv6_mtu};

use crate::NetworkError;
use crate::flow::unspecified;
use crate::link::Links;
use crate::tap::set;

/// The one that IANA gave it.
const PORT: u16 = 4789;
/// What comes before each packet: IPv6 (IPv4 needs 20 bytes less), UDP, VXLAN and Ethernet.
pub(crate) const OVERHEAD_BYTES: u32 = 40 + 8 + 8 + 14;
/// The kernel says that the number in a VXLAN header counts.
const HAS_NUMBER: u8 = 0x08;
/// An Ethernet header for a frame that nobody takes for a packet (local experiments, IEEE 802).
const NO_PACKET: [u8; 14] = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 0x88, 0xb5];

/// One end: a device, and the datagrams to the other end. Dropped, it is removed, which takes its time; the thread may be in another namespace afterwards.
#[derive(Debug)]
pub(crate) struct Vxlan {
    vni: u32,
    name: String,
    index: u32,
    mtu_bytes: u32,
    /// To the other end, as the device's datagrams go.
    socket: UdpSocket,
    namespace: Option<Arc<File>>,
}

impl Vxlan {
    /// Makes it in the thread's network namespace; or in `namespace`, where the thread is afterwards, with its wire still here. In any case it ends with the interface `life`,
    /// or with that namespace. Takes some milliseconds.
    pub(crate) fn make(vni: u32, to: IpAddr, life: u32, namespace: Option<Arc<File>>) -> Result<Self, NetworkError> {
        let doing = "creating a VXLAN device";
        let find_way = || {
            let socket = UdpSocket::bind((unspecified(to), 0))?;
            socket.connect((to, PORT))?;
            socket.set_nonblocking(true)?;
            let mtu_bytes = if to.is_ipv4() { ip_mtu(&socket) } else { ipv6_mtu(&socket) }?;
            Ok::<_, io::Error>((socket.local_addr()?.ip(), socket, mtu_bytes.saturating_sub(OVERHEAD_BYTES)))
        };
        let (own, socket, mtu_bytes) = find_way().map_err(NetworkError::os("looking up the route to another node"))?;
        let name = format!("mosix-{vni:x}");
        let fd = namespace.as_ref().map(|namespace| namespace.as_fd());
        Links::open()?.add_vxlan(&name, vni, PORT, own, life, fd).map_err(NetworkError::os(doing))?;
        if let Some(namespace) = &namespace {
            setns(namespace, CloneFlags::CLONE_NEWNET).map_err(NetworkError::os("entering a network namespace"))?;
        }
        let index = nix::net::if_::if_nametoindex(name.as_str()).map_err(NetworkError::os("finding the VXLAN device"))?;
        let device = Self { vni, name, index, mtu_bytes, socket, namespace };
        // Else the kernel gives it an address of its own, and asks for routers.
        set(&format!("ipv6/conf/{}/addr_gen_mode", device.name), "1")?;
        let links = Links::open()?;
        links.connect_vxlan(index, to).and_then(|()| links.bring_up(index, mtu_bytes, 1000)).map_err(NetworkError::os(doing))?;
        Ok(device)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Longest packet that goes in one datagram.
    pub(crate) fn mtu_bytes(&self) -> u32 {
        self.mtu_bytes
    }

    /// Sends the other end a frame that is no packet, and as long as any may be. Not by the device, for the sender may be in another namespace; but on the same way.
    pub(crate) fn probe(&self) {
        let [_, number @ ..] = self.vni.to_be_bytes();
        let mut datagram = vec![HAS_NUMBER, 0, 0, 0];
        datagram.extend(number.into_iter().chain([0]).chain(NO_PACKET));
        datagram.resize(datagram.len() + self.mtu_bytes as usize, 0);
        let _lost = self.socket.send(&datagram);
    }
}

impl Drop for Vxlan {
    fn drop(&mut self) {
        let remove = || {
            if let Some(namespace) = &self.namespace {
                setns(namespace, CloneFlags::CLONE_NEWNET)?;
            }
            Links::open().map_err(io::Error::other)?.remove(self.index)
        };
        // It may have gone with what it depends on.
        let _gone = remove();
    }
}
