//! The way from home to one group.

use std::io;
use std::iter;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use aya::programs::tc::SchedClassifierLink;
use mosix_ebpf::steering::gate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::fast::Fast;
use crate::group_ports::GroupPorts;
use crate::lane::Site;
use crate::relay::{End, LOOK, relay};
use crate::steering::{Steering, accept_any_source};
use crate::stub_sockets::StubSocket;
use crate::table::Table;
use crate::tap::{MAX_FRAME_BYTES, QUEUE_FRAMES, Tap};
use crate::wire::{self, Note};
use crate::{Flow, IdentitySpec, NetworkError, Place, Role, Traffic, Trust, Valve, unread};

/// Others may change a new device's settings in its first [`LOOK`]s, and seldom later (`sysctl --system`).
const OFTEN: u32 = 16;

/// Which packets of its flows go to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// None: they are home's.
    Off,
    /// Only those that ask for a new TCP connection: they wait for the copy, while home finishes what has begun.
    New,
    /// All.
    On,
}

/// The way to a group that is away, or about to go. Dropped, its flows are home's own again, and what still waits for the group goes to home's own sockets.
pub struct Diversion {
    steering: Steering,
    tap: Tap,
    _link: SchedClassifierLink,
    group: u32,
    identity: IdentitySpec,
    /// The number of home's addresses that the last holder was told before it had the group.
    offered: AtomicU64,
    /// Locked after the state of `steering`.
    ports: Mutex<GroupPorts>,
    /// All its packets go to the group.
    is_away: AtomicBool,
    /// The group has a port that it may have chosen itself, and its holder has not reported its end.
    has_fixed_port: watch::Sender<bool>,
}

/// Home's end of one tunnel.
struct Near<'a> {
    diversion: &'a Diversion,
    told: Mutex<Told>,
    /// To what the holder has asked.
    answer: Mutex<Option<Note>>,
}

/// What this holder knows of home: its addresses, and the ports of its processes.
#[derive(Default)]
struct Told {
    at: Option<Instant>,
    /// See [`State::taken`](crate::steering::State::taken).
    number: u64,
    /// Number of its addresses.
    surroundings: u64,
    /// How often it was told.
    times: u32,
}

impl Diversion {
    pub(crate) fn new(steering: Steering, tap: Tap, link: SchedClassifierLink, group: u32, identity: IdentitySpec) -> Self {
        Self {
            steering,
            tap,
            _link: link,
            group,
            ports: Mutex::new(GroupPorts::new(group, identity.ports)),
            identity,
            offered: AtomicU64::new(0),
            is_away: AtomicBool::new(false),
            has_fixed_port: watch::Sender::new(false),
        }
    }

    /// What the holder must know.
    #[must_use]
    pub fn identity(&self) -> IdentitySpec {
        let (surroundings, number) = self.steering.state().surroundings.clone();
        self.offered.store(number, Ordering::Relaxed);
        IdentitySpec { surroundings, ..self.identity.clone() }
    }

    /// Opens or closes the way for all flows at once. Takes microseconds; nothing else needs to be done while the group stands still.
    pub fn switch(&self, to: Gate) -> Result<(), NetworkError> {
        let to = match to {
            Gate::Off => gate::OFF,
            Gate::New => gate::NEW,
            Gate::On => gate::ON,
        };
        self.is_away.store(to == gate::ON, Ordering::Relaxed);
        self.steering.state().table.switch(self.group, self.tap.index(), to)
    }

    /// Says where the group is, so that others of this home can talk to it directly.
    pub fn set_place(&self, place: Place) {
        self.steering.state().places.insert(self.group, place);
    }

    /// This flow is the group's.
    pub fn add(&self, flow: &Flow) -> Result<(), NetworkError> {
        self.ports().add_original(flow);
        self.has_fixed_port.send_modify(|has_one| *has_one |= flow.remote.is_none());
        self.steering.state().table.add(flow.key()?, self.group)
    }

    /// Names the processes that are about to become stubs. Their ports are freed when the guest closes them.
    pub fn set_stubs(&self, pids: &[i32]) {
        let stubs = pids.iter().flat_map(|pid| StubSocket::all_of(*pid)).collect();
        self.ports().set_stubs(stubs);
    }

    /// The flow is home's own again.
    pub fn remove(&self, flow: &Flow) -> Result<(), NetworkError> {
        self.steering.state().table.remove(&flow.key()?);
        Ok(())
    }

    /// This connection stays home's, though its port is the group's.
    pub fn except(&self, connection: &Flow) -> Result<(), NetworkError> {
        self.steering.state().table.except(connection.key()?, self.group)
    }

    /// Its processes stand still. What these sockets for datagrams hold unread comes in once more, where they go on.
    pub fn keep_unread(&self, sockets: &[OwnedFd]) {
        self.tap.kept().extend(unread::take(sockets, &self.identity.surroundings.addresses));
    }

    /// Carries frames between home and the group, until the stream ends. Steers what the guest binds meanwhile.
    pub async fn relay<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S, valve: &Valve, trust: Arc<Trust>) -> io::Result<Traffic> {
        let told = Told { surroundings: self.offered.load(Ordering::Relaxed), ..Told::default() };
        let near = Near { diversion: self, told: Mutex::new(told), answer: Mutex::default() };
        let fast = Fast::new(trust, Role::Caller, &self.tap, Site::default(), Duration::ZERO);
        relay(&self.tap, &near, &fast, stream, valve).await
    }

    /// For a group that has exited: resolves when its servers can be started again at home.
    pub fn ports_freed(&self) -> impl Future<Output = ()> + use<> {
        let mut has_fixed_port = self.has_fixed_port.subscribe();
        // An error means that the diversion was dropped, which frees them, too.
        async move { drop(has_fixed_port.wait_for(|has_one| !has_one).await) }
    }

    fn keep_settings(&self) {
        if let Err(error) = accept_any_source(&self.tap) {
            tracing::warn!("cannot report unreachable hosts to a guest: {error}");
        }
    }

    fn ports(&self) -> MutexGuard<'_, GroupPorts> {
        self.ports.lock()
    }

    fn with_ports<T>(&self, change: impl FnOnce(&mut GroupPorts, &mut Table) -> T) -> T {
        let mut state = self.steering.state();
        change(&mut self.ports(), &mut state.table)
    }

    fn bound(&self, flow: Flow) -> Result<(), NetworkError> {
        let is_fixed = self.with_ports(|ports, table| ports.bind(table, flow))?;
        self.has_fixed_port.send_modify(|has_one| *has_one |= is_fixed);
        Ok(())
    }

    /// Who has the end of a connection that the group asks for, if it is another group. Of two only one is told: it makes the direct way.
    fn find(&self, flow: Flow) -> Option<Note> {
        let state = self.steering.state();
        let other = state.table.steers(&flow.key().ok()?);
        let place = state.places.get(&other).filter(|_| other > self.group)?.clone();
        Some(Note::There { flow, place })
    }

    /// The guest has ended. Its ports are home's again, but for connections that still have something to say.
    pub fn ended(&self, rest: &[Flow]) -> Result<(), NetworkError> {
        let mut state = self.steering.state();
        let rest = rest.iter().map(Flow::key).collect::<Result<Vec<_>, _>>()?;
        state.table.keep_only(self.group, &rest)?;
        drop(state);
        *self.ports() = GroupPorts::new(self.group, self.identity.ports);
        self.has_fixed_port.send_replace(false);
        Ok(())
    }

    /// Gives what waits for the group to home's own sockets: frames that come out of the device go there when the gate is off.
    fn give_back(&self) {
        for frame in self.tap.kept().drain(..) {
            let _lost = self.tap.write(&frame);
        }
        let mut frame = vec![0; MAX_FRAME_BYTES];
        // Not more than can have waited: what comes back would come for ever.
        for _ in 0..QUEUE_FRAMES {
            let Ok(length) = self.tap.read(&mut frame) else { return };
            let _lost = self.tap.write(&frame[..length]);
        }
    }
}

impl End for Near<'_> {
    fn tell(&self, to: &mut Vec<u8>) {
        if let Some(answer) = self.answer.lock().take() {
            wire::put(&answer, to);
        }
        let mut told = self.told.lock();
        // Before, its own ports would be among them.
        if !self.diversion.is_away.load(Ordering::Relaxed) || told.at.is_some_and(|at| at.elapsed() < LOOK) {
            return;
        }
        told.at = Some(Instant::now());
        told.times = told.times.wrapping_add(1);
        if told.times < OFTEN || told.times.is_multiple_of(OFTEN) {
            self.diversion.keep_settings();
        }
        self.diversion.with_ports(GroupPorts::check_stubs);
        let mut state = self.diversion.steering.state();
        if let Some((number, flows)) = state.taken(self.diversion.group, told.number) {
            told.number = number;
            wire::put(&Note::Taken { flows }, to);
        }
        let (surroundings, number) = &state.surroundings;
        if told.surroundings != *number {
            told.surroundings = *number;
            wire::put(&Note::Moved(surroundings.clone()), to);
        }
        if state.is_to_look() {
            // The kernel may let us wait while interfaces come and go, and others wait for this thread.
            let steering = self.diversion.steering.clone();
            // Not known is not news.
            tokio::task::spawn_blocking(move || drop(steering.look()));
        }
    }

    fn hear(&self, note: Note) {
        let result = match note {
            Note::Bound { flow } => iter::once(flow).chain(flow.also_v4()).try_for_each(|flow| self.diversion.bound(flow)),
            Note::Closed { flow } => {
                self.diversion.with_ports(|ports, table| iter::once(flow).chain(flow.also_v4()).for_each(|flow| ports.close(table, flow)));
                Ok(())
            }
            Note::Released { port, connections } => {
                self.diversion.steering.state().forget_listeners(self.diversion.group, port);
                self.diversion.with_ports(|ports, table| ports.release(table, port, connections))
            }
            Note::Ended { rest } => self.diversion.ended(&rest),
            Note::Spoke { flow } => {
                flow.key().and_then(|socket| self.diversion.steering.state().table.spoke(&socket, self.diversion.group))
            }
            Note::Where { flow } => {
                *self.answer.lock() = self.diversion.find(flow);
                Ok(())
            }
            Note::Shut { .. } | Note::Taken { .. } | Note::There { .. } | Note::Beat | Note::Leave | Note::Lane(_) | Note::Moved(_) => {
                Ok(())
            }
        };
        if let Err(error) = result {
            tracing::warn!("a guest's socket cannot be reached from elsewhere: {error}");
        }
    }
}

impl Drop for Diversion {
    fn drop(&mut self) {
        let _switched = self.switch(Gate::Off);
        self.give_back();
        let mut state = self.steering.state();
        state.places.remove(&self.group);
        state.table.remove_group(self.group, Some(self.identity.ports));
        state.give_back(self.identity.ports);
        drop(state);
        self.steering.ended();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::{Options, Protocol, sys};

    /// What the kernel says of a packet: nothing.
    const PLAIN: [u8; 10] = [0; 10];

    /// A datagram of one byte between a peer in a VPN, 10.78.0.2:5000, and home, 10.78.0.1:7000.
    fn datagram(to_home: bool) -> Vec<u8> {
        let (peer, home) = (([10, 78, 0, 2], 5000_u16), ([10, 78, 0, 1], 7000_u16));
        let (from, to) = if to_home { (peer, home) } else { (home, peer) };
        let mut packet = vec![0x45, 0, 0, 29, 0, 0, 0x40, 0, 64, 17, 0, 0];
        packet.extend(from.0.iter().chain(&to.0));
        let words = packet.chunks_exact(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        let sum: u32 = words.sum();
        packet[10..12].copy_from_slice(&(!(sum % 0xffff) as u16).to_be_bytes());
        packet.extend(from.1.to_be_bytes().into_iter().chain(to.1.to_be_bytes()).chain([0, 9, 0, 0, 42]));
        packet
    }

    /// Waits for the datagram among whatever else the kernel sends, and gives its frame.
    fn wait_for(mut read: impl FnMut(&mut [u8]) -> io::Result<usize>, expected: &[u8]) -> Vec<u8> {
        let (mut buffer, begin) = (vec![0; MAX_FRAME_BYTES], Instant::now());
        loop {
            match read(&mut buffer) {
                Ok(length) if buffer[..length].ends_with(expected) => return buffer[..length].to_vec(),
                Ok(_) => {}
                Err(_) => std::thread::sleep(std::time::Duration::from_millis(1)),
            }
            assert!(begin.elapsed().as_secs() < 20, "it does not come");
        }
    }

    /// With a device in a network namespace of its own, by which home has this address.
    fn with_wire(kind: libc::c_int, address: &'static str, test: impl FnOnce(std::fs::File, Diversion) + Send + 'static) {
        let in_namespace = move || {
            if unshare(CloneFlags::CLONE_NEWNET).is_err() {
                return println!("skipped: no right to make a network namespace");
            }
            let (wire, _) = sys::make_device(kind, "wire", None).unwrap();
            let set_up = format!("ip link set lo up && ip addr add {address} dev wire && ip link set wire up");
            assert!(Command::new("sh").args(["-c", &set_up]).status().unwrap().success());
            let diversion = Steering::start(&Options::default()).unwrap().divert().unwrap();
            diversion.add(&Flow { protocol: Protocol::Udp, local: "0.0.0.0:7000".parse().unwrap(), remote: None }).unwrap();
            diversion.switch(Gate::On).unwrap();
            test(wire, diversion);
        };
        std::thread::spawn(in_namespace).join().unwrap();
    }

    #[test]
    fn peers_in_a_vpn_are_steered_too() {
        with_wire(libc::IFF_TUN, "10.78.0.1/24", |mut vpn, diversion| {
            vpn.write_all(&[&PLAIN[..], &datagram(true)].concat()).unwrap();
            // Behind an Ethernet header, which it did not have.
            wait_for(|buffer| diversion.tap.read(buffer), &[&[8, 0][..], &datagram(true)].concat());
            diversion.tap.write(&[&PLAIN[..], &[0; 12], &[8, 0], &datagram(false)].concat()).unwrap();
            wait_for(|buffer| vpn.read(buffer), &datagram(false));
        });
    }

    #[test]
    fn a_filter_that_udev_sets_later_is_taken_off() {
        with_wire(libc::IFF_TUN, "10.78.0.1/24", |_vpn, diversion| {
            let filter = format!("/proc/sys/net/ipv4/conf/{}/rp_filter", diversion.tap.name());
            std::fs::write(&filter, "2").unwrap();
            diversion.keep_settings();
            assert_eq!(std::fs::read_to_string(&filter).unwrap().trim(), "0");
        });
    }

    #[test]
    fn packets_of_a_vlan_are_taken_where_their_tag_is_gone() {
        with_wire(libc::IFF_TAP, "10.78.0.1/24", |mut wire, diversion| {
            let plain = [&[2; 12][..], &[8, 0], &datagram(true)].concat();
            let tagged = [&plain[..12], &[0x81, 0, 0, 10], &plain[12..]].concat();
            // They would come by an interface of their own, which is not there.
            for frame in [tagged, plain.clone()] {
                wire.write_all(&[&PLAIN[..], &frame].concat()).unwrap();
            }
            assert_eq!(wait_for(|buffer| diversion.tap.read(buffer), &datagram(true))[PLAIN.len()..], plain);
        });
    }
}
