//! The network namespace in which a guest is at home.
//!
//! Home's addresses are on its loopback, so CRIU can restore sockets there without any trick. A program on the way out of loopback sends home what is not for a
//! socket in here. All else leaves by the default route, which is the same device.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use aya::programs::tc::SchedClassifierLink;
use aya::programs::{CgroupAttachMode, CgroupSock, CgroupSockAddr, TcAttachType};
use mosix_ebpf::from_bytes;
use mosix_ebpf::steering::{ARRIVE, BINDS, BOUND, Bound, LEAVE, REFUSALS, WAY_HOME};
pub use mosix_protocol::network::IdentitySpec;
use nix::sched::{CloneFlags, setns, unshare};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::binds::{Binds, release};
use crate::exits::Exits;
use crate::fast::Fast;
use crate::flow::{address, ip};
use crate::lane::Site;
use crate::link::{LOOPBACK, Links};
use crate::relay::{End, LOOK, relay};
use crate::taken::Taken;
use crate::tap::{Tap, set};
use crate::vxlan::OVERHEAD_BYTES;
use crate::wire::{self, MAX_FLOWS, Note};
use crate::{Flow, Network, NetworkError, PortSlice, Protocol, Role, Surroundings, Traffic, Trust, Valve, programs, sockets, unread};

/// As long as a peer that does not answer may keep the namespace of a guest that has ended.
const LAST_WORDS: Duration = Duration::from_secs(30);
/// So often is looked whether all is said.
const LAST_WORDS_LOOK: Duration = Duration::from_millis(50);

/// So long a connection passes the relay, before it may take a fast lane to home: what the guest has bound is known there by then, and a direct way, which is better, has been looked
/// for.
const PATIENCE: Duration = Duration::from_millis(50);

/// For IPv6 an interface must not have less.
const LEAST_MTU_BYTES: u32 = 1280;

/// In the guest's table of connections. Whoever looks for them, as CRIU while the guest stands still, has the kernel read every row; a table for all namespaces has hundreds of
/// thousands, for which it takes 3 ms each time.
const MOST_ROWS: &str = "8192";

/// A network namespace with home's addresses and loopback. Dropped, its device is gone, and it ends as soon as no process is left in it.
pub struct Identity {
    namespace: Arc<File>,
    addresses: Vec<IpAddr>,
    mtu_bytes: u32,
    pub(crate) tap: Tap,
    pub(crate) exits: Exits,
    events: Mutex<Events>,
    taken: Mutex<Taken>,
    /// What the guest left to be said, until home has been told.
    rest: Mutex<Option<Vec<Flow>>>,
    _links: [SchedClassifierLink; 2],
    _ebpf: Ebpf,
}

/// What the guest binds and closes.
struct Events {
    ring: RingBuf<MapData>,
    binds: Binds,
    /// Whether ports are free again.
    looked_at: Instant,
    slice: PortSlice,
}

impl Identity {
    /// Makes it. `cgroup` is the folder of the version-2 control group in which the guest's processes will be: what they bind is told home. `has_lanes`: this node trusts
    /// some links, and the guest shall make its packets short enough for them. Takes some milliseconds.
    pub fn make(spec: &IdentitySpec, cgroup: &Path, has_lanes: bool) -> Result<Self, NetworkError> {
        let (mut spec, cgroup) = (spec.clone(), PathBuf::from(cgroup));
        if has_lanes {
            spec.mtu_bytes = spec.mtu_bytes.saturating_sub(OVERHEAD_BYTES).max(LEAST_MTU_BYTES.min(spec.mtu_bytes));
        }
        // A thread can change its namespace without the others.
        apart(move || {
            let leave = || unshare(CloneFlags::CLONE_NEWNET).map_err(NetworkError::os("creating a network namespace"));
            leave()?;
            // From now on those that are made from here have tables of their own.
            if set("ipv4/tcp_child_ehash_entries", MOST_ROWS).is_ok() {
                leave()?;
            }
            Self::furnish(&spec, &cgroup, has_lanes)
        })
    }

    /// For `setns(2)`: CRIU is started in it.
    #[must_use]
    pub fn namespace(&self) -> BorrowedFd<'_> {
        self.namespace.as_fd()
    }

    /// Carries frames between this namespace and home, until the stream ends. Tells home what the guest binds and closes.
    pub async fn relay<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S, valve: &Valve, trust: Arc<Trust>) -> io::Result<Traffic> {
        relay(&self.tap, self, &self.fast(trust, Role::Called, None, PATIENCE), stream, valve).await
    }

    /// For a stream between this namespace and home, or only that peer.
    pub(crate) fn fast(&self, trust: Arc<Trust>, role: Role, peer: Option<IpAddr>, patience: Duration) -> Fast {
        let from = peer.map(address).unwrap_or_default();
        let site = Site { namespace: Some(self.namespace.clone()), next: Some(LOOPBACK), from, ethernet: [0; 12] };
        Fast::new(trust, role, &self.tap, site, patience)
    }

    /// The guest stands still, to go on elsewhere. What these sockets for datagrams hold unread goes back to home, where it waits for the guest.
    pub fn return_unread(&self, sockets: &[OwnedFd], valve: &Valve) {
        self.tap.kept().extend(unread::take(sockets, &self.addresses));
        valve.wake();
    }

    /// TCP connections that still have something to say, though their process may have ended.
    pub fn unfinished(&self) -> Result<Vec<Flow>, NetworkError> {
        within(self.namespace.clone(), sockets::unfinished)
    }

    /// The guest has ended: returns when its connections have said all that was still in the kernel, or after half a minute. Home's relay leaves only them to this
    /// namespace; another process of home can have the ports at once.
    pub async fn finish(&self, valve: &Valve) -> Result<(), NetworkError> {
        let deadline = Instant::now() + LAST_WORDS;
        let mut rest = self.unfinished()?;
        rest.truncate(MAX_FLOWS);
        *self.rest.lock() = Some(rest);
        valve.wake();
        while !self.unfinished()?.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(LAST_WORDS_LOOK).await;
        }
        Ok(())
    }

    /// In the new namespace.
    fn furnish(spec: &IdentitySpec, cgroup: &Path, has_lanes: bool) -> Result<Self, NetworkError> {
        let namespace = File::open("/proc/thread-self/ns/net").map_err(NetworkError::os("opening a network namespace"))?;
        let links = Links::open()?;
        configure(spec)?;
        links.bring_up_loopback(has_lanes.then_some(spec.mtu_bytes)).map_err(NetworkError::os("bringing up loopback"))?;
        let tap = Tap::make(&spec.interface, Some(WAY_HOME))?;
        be_at(&spec.surroundings, tap.index(), spec.mtu_bytes)?;
        let mut ebpf = programs::load(programs::AWAY, &[LEAVE, ARRIVE])?;
        let to_home = programs::attach(&mut ebpf, LEAVE, "lo", TcAttachType::Egress)?;
        let from_home = programs::attach(&mut ebpf, ARRIVE, tap.name(), TcAttachType::Ingress)?;
        let ring = watch_binds(&mut ebpf, cgroup)?;
        Ok(Self {
            namespace: Arc::new(namespace),
            addresses: spec.surroundings.addresses.clone(),
            mtu_bytes: spec.mtu_bytes,
            tap,
            exits: Exits::new(),
            events: Mutex::new(Events { ring, binds: Binds::default(), looked_at: Instant::now(), slice: spec.ports }),
            taken: Mutex::new(Taken::of(&mut ebpf)?),
            rest: Mutex::default(),
            _links: [to_home, from_home],
            _ebpf: ebpf,
        })
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock()
    }
}

impl End for Identity {
    fn news(&self) -> Option<OwnedFd> {
        self.events().ring.as_fd().try_clone_to_owned().ok()
    }

    fn tell(&self, to: &mut Vec<u8>) {
        self.tap.lanes().renew();
        let mut events = self.events();
        let Events { ring, binds, looked_at, slice } = &mut *events;
        while let Some(item) = ring.next() {
            if let Some(note) = from_bytes(&item).and_then(|bound| note(&bound, binds)) {
                wire::put(&note, to);
            }
        }
        let (live, ports) = (|| within(self.namespace.clone(), sockets::live), binds.unbound_ports(*slice));
        if !ports.is_empty()
            && let Ok(sockets) = live()
        {
            ports.into_iter().filter_map(|port| release(port, &sockets)).for_each(|note| wire::put(&note, to));
        }
        if binds.is_fading() && looked_at.elapsed() >= LOOK {
            *looked_at = Instant::now();
            // Not known is not news.
            live().iter().flat_map(|connections| binds.faded(connections)).for_each(|note| wire::put(&note, to));
        }
        drop(events);
        self.exits.begun().into_iter().for_each(|flow| wire::put(&Note::Spoke { flow }, to));
        if let Some(flow) = self.exits.question() {
            wire::put(&Note::Where { flow }, to);
        }
        if let Some(rest) = self.rest.lock().take() {
            wire::put(&Note::Ended { rest }, to);
        }
    }

    fn hear(&self, note: Note) {
        match note {
            Note::Taken { flows } => {
                if let Err(error) = self.taken.lock().set(&flows) {
                    tracing::warn!("a guest may bind ports that are taken at home: {error}");
                }
            }
            Note::There { flow, place } => self.exits.answered(&flow, place),
            Note::Moved(surroundings) => {
                let (namespace, index, mtu_bytes) = (self.namespace.clone(), self.tap.index(), self.mtu_bytes);
                // Others wait for this thread.
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = within(namespace, move || be_at(&surroundings, index, mtu_bytes)) {
                        tracing::warn!("a guest does not have its home's new addresses: {error}");
                    }
                });
            }
            _ => {}
        }
    }

    fn takes(&self, frame: &[u8]) -> bool {
        self.exits.takes(frame)
    }
}

/// What home is told of it; nothing of protocols that are not steered.
fn note(event: &Bound, binds: &mut Binds) -> Option<Note> {
    if event.port == 0 {
        return binds.closed(event.cookie);
    }
    let protocol = Protocol::from_number(event.protocol)?;
    Some(binds.bound(event.cookie, Flow { protocol, local: SocketAddr::new(ip(&event.address), event.port), remote: None }))
}

/// The settings of the thread's new namespace.
fn configure(spec: &IdentitySpec) -> Result<(), NetworkError> {
    let settings = [
        // Packets come in by loopback, whoever sent them.
        ("ipv4/conf/all/rp_filter", "0"),
        ("ipv4/conf/default/rp_filter", "0"),
        ("ipv4/conf/lo/rp_filter", "0"),
        ("ipv4/conf/lo/accept_local", "1"),
        ("ipv4/conf/lo/route_localnet", "1"),
        // Nobody else is there who could have an address of ours, or tell of a router.
        ("ipv6/conf/all/accept_dad", "0"),
        ("ipv6/conf/default/accept_dad", "0"),
        ("ipv6/conf/default/accept_ra", "0"),
        // Few ports: one of a closed connection may be used again after a second.
        ("ipv4/tcp_tw_reuse", "1"),
    ];
    settings.iter().try_for_each(|(name, value)| set(name, value))?;
    set("ipv4/ip_local_port_range", &format!("{} {}", spec.ports.first, spec.ports.last()))
}

/// Attaches what tells of the guest's binds, and refuses some. It ends with the object.
fn watch_binds(ebpf: &mut Ebpf, cgroup: &Path) -> Result<RingBuf<MapData>, NetworkError> {
    let cgroup = File::open(cgroup).map_err(NetworkError::os("opening the guest's cgroup"))?;
    for name in BINDS {
        let program = ebpf.program_mut(name).ok_or_else(|| programs::missing(name))?;
        let program: &mut CgroupSock = program.try_into().map_err(NetworkError::bpf("loading them"))?;
        programs::verified(|| program.load())?;
        // A link always leaves room for others.
        program.attach(&cgroup, CgroupAttachMode::Single).map_err(NetworkError::bpf("attaching them"))?;
    }
    for name in REFUSALS {
        let program = ebpf.program_mut(name).ok_or_else(|| programs::missing(name))?;
        let program: &mut CgroupSockAddr = program.try_into().map_err(NetworkError::bpf("loading them"))?;
        programs::verified(|| program.load())?;
        program.attach(&cgroup, CgroupAttachMode::Single).map_err(NetworkError::bpf("attaching them"))?;
    }
    let map = ebpf.take_map(BOUND).ok_or_else(|| programs::missing(BOUND))?;
    RingBuf::try_from(map).map_err(NetworkError::bpf("reading their tables"))
}

/// Gives the thread's namespace these addresses, and its ways out from them. What it has already stays.
fn be_at(home: &Surroundings, way_out: u32, mtu_bytes: u32) -> Result<(), NetworkError> {
    let links = Links::open()?;
    for address in &home.addresses {
        links.add_to_loopback(*address).map_err(NetworkError::os("assigning home's addresses to a namespace"))?;
    }
    let main = [true, false].map(|is_four| home.addresses.iter().find(|address| address.is_ipv4() == is_four));
    let everywhere = main.into_iter().flatten().map(|address| Network { address: *address, prefix_bits: 0 });
    // Of several addresses in one network the first one counts: each replaces those before.
    for network in everywhere.chain(home.networks.iter().rev().copied()) {
        links.add_way_out(way_out, network, mtu_bytes).map_err(NetworkError::os("setting up the outgoing route of a namespace"))?;
    }
    Ok(())
}

/// Runs `work` in a network namespace.
fn within<T: Send + 'static>(
    namespace: Arc<File>,
    work: impl FnOnce() -> Result<T, NetworkError> + Send + 'static,
) -> Result<T, NetworkError> {
    apart(move || {
        setns(&*namespace, CloneFlags::CLONE_NEWNET).map_err(NetworkError::os("entering a network namespace"))?;
        work()
    })
}

/// Runs `work` in a thread of its own, which may change its namespace.
fn apart<T: Send + 'static>(work: impl FnOnce() -> Result<T, NetworkError> + Send + 'static) -> Result<T, NetworkError> {
    let thread = thread::Builder::new().name("network".to_owned()).spawn(work).map_err(NetworkError::os("starting a thread"))?;
    thread.join().unwrap_or_else(|_| Err(NetworkError::Os { doing: "waiting for a thread", source: io::ErrorKind::Other.into() }))
}
