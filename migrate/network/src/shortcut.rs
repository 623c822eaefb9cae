//! A third node's end of a direct way: from its processes to a guest of another home, past that home.
//!
//! The guest's packets enter here by the interface that leads to its home, as if home had sent them. So the node's own routes, packet filter and sockets see what they would
//! see without it. Answers are caught on their way out by the programs that steer at home, but for single connections only, and only for those in which the guest has spoken
//! here: whose they are is certain. Who begins a connection, and what comes after its end, takes the way over home.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use aya::programs::tc::SchedClassifierLink;
use mosix_ebpf::steering::{Address, ENTRANCE, Socket, gate};
use nix::sys::socket::SockaddrStorage;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::fast::Fast;
use crate::flow::{address, unspecified};
use crate::frame::{HEADER_BYTES, KERNEL_BYTES, Seen, TCP, UDP};
use crate::lane::Site;
use crate::relay::{End, LOOK, Pulse, relay};
use crate::steering::Steering;
use crate::tap::Tap;
use crate::wire::{self, Note};
use crate::{NetworkError, Role, Traffic, Trust, Valve};

/// Connections that are known at a time. If there are more, all are learnt anew.
const MOST_CONNECTIONS: usize = 4096;

/// The way to one guest. Dropped, everything for it goes to its home.
pub struct Shortcut {
    steering: Steering,
    tap: Tap,
    _link: SchedClassifierLink,
    group: u32,
    entrance: Entrance,
    /// The home of the guest.
    home: Address,
    connections: Mutex<HashMap<Socket, Stage>>,
}

/// How far a connection is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// What is sent to the guest takes the direct way.
    Open,
    /// The guest has said its last word. Another process of home may have the port next.
    Ended,
}

/// The interface by which packets of a home come to this node.
#[derive(Clone, Debug)]
pub(crate) struct Entrance {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// Of its Ethernet.
    address: [u8; 6],
}

impl Entrance {
    /// Where packets from `home` to this node's address `own` come in. None if they would take a way on which they cannot be replaced: by another address, or
    /// without Ethernet.
    pub(crate) fn find(home: IpAddr, own: IpAddr) -> Result<Option<Self>, NetworkError> {
        let is_on_the_way = || {
            let socket = UdpSocket::bind((unspecified(own), 0))?;
            // Nothing is sent.
            socket.connect((home, 9))?;
            Ok::<_, io::Error>(socket.local_addr()?.ip() == own)
        };
        if !is_on_the_way().map_err(NetworkError::os("looking up the route to another node"))? {
            return Ok(None);
        }
        let interfaces: Vec<_> = nix::ifaddrs::getifaddrs().map_err(NetworkError::os("listing addresses"))?.collect();
        let has = |address: &SockaddrStorage| match own {
            IpAddr::V4(own) => address.as_sockaddr_in().is_some_and(|address| address.ip() == own),
            IpAddr::V6(own) => address.as_sockaddr_in6().is_some_and(|address| address.ip() == own),
        };
        let Some(name) = interfaces.iter().find(|one| one.address.as_ref().is_some_and(has)).map(|one| one.interface_name.clone()) else {
            return Ok(None);
        };
        let hardware = interfaces.iter().filter(|one| one.interface_name == name).find_map(|one| {
            let address = one.address.as_ref()?.as_link_addr()?;
            Some((u32::try_from(address.ifindex()).ok()?, address.addr()?))
        });
        // Those without Ethernet have no address, or none but zeros.
        Ok(hardware.filter(|(_, address)| *address != [0; 6]).map(|(index, address)| Self { index, name, address }))
    }

    /// The Ethernet addresses of a frame that is to enter here.
    fn addresses(&self) -> [u8; 12] {
        let mut addresses = [0; 12];
        addresses[..6].copy_from_slice(&self.address);
        addresses[ENTRANCE..].copy_from_slice(&self.index.to_ne_bytes());
        addresses
    }
}

/// This node's end of one stream.
struct Peer<'a> {
    shortcut: &'a Shortcut,
    valve: &'a Valve,
    pulse: Pulse,
    told: Mutex<Instant>,
}

impl Shortcut {
    pub(crate) fn new(steering: Steering, tap: Tap, link: SchedClassifierLink, group: u32, entrance: Entrance, home: IpAddr) -> Self {
        Self { steering, tap, _link: link, group, entrance, home: address(home), connections: Mutex::default() }
    }

    /// From now on it is there.
    pub(crate) fn open(&self) -> Result<(), NetworkError> {
        self.steering.state().table.switch(self.group, self.tap.index(), gate::ON)
    }

    /// Carries frames between this node and the guest, until the stream ends or is silent.
    pub async fn relay<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S, trust: Arc<Trust>) -> io::Result<Traffic> {
        let valve = Valve::new(true);
        let site = Site { next: Some(self.entrance.index), from: self.home, ethernet: self.entrance.addresses(), namespace: None };
        let fast = Fast::new(trust, Role::Called, &self.tap, site, Duration::ZERO);
        let peer = Peer { shortcut: self, valve: &valve, pulse: Pulse::default(), told: Mutex::new(Instant::now()) };
        tokio::select! {
            result = relay(&self.tap, &peer, &fast, stream, &valve) => result,
            silence = peer.pulse.stops() => Err(silence),
        }
    }

    /// The guest has sent this: its connection is open from then on, until it ends.
    fn learn(&self, seen: &Seen) -> Result<(), NetworkError> {
        let answer = seen.socket.peer();
        if !matches!(answer.protocol, TCP | UDP) {
            // Maybe an error, because something came to a port that is the guest's no more. What still is its own is soon learnt again.
            return self.forget();
        }
        if answer.remote_port == 0 || answer.local_port == 0 {
            return Ok(());
        }
        let stage = if seen.ends() { Stage::Ended } else { Stage::Open };
        let known = self.connections().get(&answer).copied();
        if known == Some(stage) || known == Some(Stage::Ended) && !seen.begins() {
            return Ok(());
        }
        if self.connections().len() >= MOST_CONNECTIONS {
            self.forget()?;
        }
        self.connections().insert(answer, stage);
        let table = &mut self.steering.state().table;
        if stage == Stage::Open {
            return table.add(answer, self.group);
        }
        table.remove(&answer);
        Ok(())
    }

    fn forget(&self) -> Result<(), NetworkError> {
        self.connections().clear();
        self.steering.state().table.keep_only(self.group, &[])
    }

    fn connections(&self) -> MutexGuard<'_, HashMap<Socket, Stage>> {
        self.connections.lock()
    }
}

impl End for Peer<'_> {
    fn tell(&self, to: &mut Vec<u8>) {
        let mut told = self.told.lock();
        if told.elapsed() >= LOOK {
            *told = Instant::now();
            wire::put(&Note::Beat, to);
        }
    }

    fn hear(&self, note: Note) {
        self.pulse.beat();
        if note == Note::Leave {
            let Shortcut { steering, tap, group, .. } = self.shortcut;
            if let Err(error) = steering.state().table.switch(*group, tap.index(), gate::OFF) {
                tracing::warn!("packets for a guest that moves are lost: {error}");
            }
            self.valve.drain();
        }
    }

    fn deliver(&self, tap: &Tap, frame: &[u8]) {
        self.pulse.beat();
        let Some(seen) = Seen::of(frame).filter(|seen| seen.socket.remote == self.shortcut.home) else { return };
        if let Err(error) = self.shortcut.learn(&seen) {
            tracing::debug!("answers to a guest go by way of its home: {error}");
        }
        let (kernel, packet) = (&frame[..KERNEL_BYTES], &frame[HEADER_BYTES - 2..]);
        let _lost = tap.write_parts(&[kernel, &self.shortcut.entrance.addresses(), packet]);
    }
}

impl Drop for Shortcut {
    fn drop(&mut self) {
        self.steering.state().table.remove_group(self.group, None);
        self.steering.hooks().leave(&self.entrance);
    }
}
