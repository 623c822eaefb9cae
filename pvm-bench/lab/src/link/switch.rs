//! A learning Ethernet switch on one packet socket, which holds each packet until its time of arrival.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, recvfrom, sendto, setsockopt, socket, sockopt,
};

use super::Link;
use super::queues::Queues;
use crate::sys;

/// `struct virtio_net_hdr`, which precedes each packet.
const PREFIX_BYTES: usize = 10;
const BUFFER_BYTES: usize = 16 << 20;
/// Packets that may be on their way; further ones are dropped.
const MAX_PACKETS: usize = 20_000;

impl Link {
    /// Connects all interfaces of this network namespace, until the process is killed. `ready` is called when packets pass.
    ///
    /// # Errors
    /// The packet socket cannot be set up.
    pub fn run_switch(self, ready: impl FnOnce()) -> io::Result<()> {
        let wire = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_NONBLOCK, SockProtocol::EthAll)?;
        sys::pass_batches(wire.as_fd())?;
        setsockopt(&wire, sockopt::RcvBufForce, &BUFFER_BYTES)?;
        setsockopt(&wire, sockopt::SndBufForce, &BUFFER_BYTES)?;
        sys::run_first();
        let interfaces = nix::ifaddrs::getifaddrs()?.filter(|interface| interface.interface_name.starts_with('p'));
        let ports: Vec<LinkAddr> = interfaces.filter_map(|interface| interface.address?.as_link_addr().copied()).collect();
        let (mut queues, mut stations, dice) = (Queues::default(), HashMap::new(), RandomState::new());
        let (mut waiting, mut buffer) = (BTreeMap::<(Instant, u64, usize), (&LinkAddr, Vec<u8>)>::new(), vec![0; 128 << 10]);
        ready();
        for number in 0_u64.. {
            let now = Instant::now();
            while let Some(first) = waiting.first_entry().filter(|first| *first.key() <= (now, u64::MAX, 0)) {
                let (port, packet) = first.remove();
                // The port may be down.
                let _ = sendto(wire.as_raw_fd(), &packet, port, MsgFlags::empty());
            }
            let Ok((length, Some(from))) = recvfrom::<LinkAddr>(wire.as_raw_fd(), &mut buffer) else {
                let pause = waiting.keys().next().map(|(due, ..)| due.saturating_duration_since(Instant::now()).into());
                let _ = ppoll(&mut [PollFd::new(wire.as_fd(), PollFlags::POLLIN)], pause, None);
                continue;
            };
            let is_lost = (dice.hash_one(number) as f64) < self.loss_percent / 100.0 * u64::MAX as f64;
            let ([destination, source, ..], _) = buffer[PREFIX_BYTES..length.max(PREFIX_BYTES)].as_chunks::<6>() else { continue };
            if is_lost || waiting.len() >= MAX_PACKETS || from.pkttype() == nix::libc::PACKET_OUTGOING {
                continue;
            }
            stations.insert(*source, from.ifindex());
            let known = stations.get(destination);
            for port in ports.iter().filter(|port| port.ifindex() != from.ifindex() && known.is_none_or(|known| *known == port.ifindex())) {
                if let Some(due) = queues.pass(self, (from.ifindex(), port.ifindex()), length - PREFIX_BYTES, now) {
                    waiting.insert((due, number, port.ifindex()), (port, buffer[..length].to_vec()));
                }
            }
        }
        Ok(())
    }
}
