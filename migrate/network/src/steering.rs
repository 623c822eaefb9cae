//! At home: which packets go to which group.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Instant;

use antidote::{Mutex, MutexGuard};
use aya::programs::TcAttachType;
use mosix_ebpf::steering::{DIVERT, DIVERT_PLAIN, EMERGE, ENTER};

use crate::diversion::Diversion;
use crate::flow::address;
use crate::hooks::Hooks;
use crate::outlook::{Outlook, Surroundings};
use crate::ports::{GROUPS, Pool};
use crate::relay::LOOK;
use crate::shortcut::{Entrance, Shortcut};
use crate::table::Table;
use crate::tap::{Tap, set};
use crate::wire::MAX_FLOWS;
use crate::{Flow, IdentitySpec, NetworkError, Place, PortSlice, Protocol, ports, programs, router, sockets};

const RESERVED: &str = "ipv4/ip_local_reserved_ports";

/// Of the ports from which Linux chooses for new connections, those that no guest gets.
pub const NO_GUESTS_PORTS: RangeInclusive<u16> = 32_768..=39_935;

/// How home steers.
#[derive(Clone, Debug)]
pub struct Options {
    /// Ports that may be set aside for guests. Home's processes get no port of a slice while a group has it.
    pub ports: RangeInclusive<u16>,
    /// Another daemon of this node still steers for the groups that it has: what it reserved is none of a crash.
    pub beside_another: bool,
}

impl Default for Options {
    /// Three quarters of the ports that Linux chooses from: all but [`NO_GUESTS_PORTS`], as whole packs.
    fn default() -> Self {
        Self { ports: 39_936..=60_927, beside_another: false }
    }
}

/// The programs that steer, in the network namespace of the thread that started them: all other calls must come from there, too. They and all they know end with
/// this and the last [`Diversion`].
#[derive(Clone)]
pub struct Steering(Arc<Parts>);

/// Who needs both takes the hooks first.
struct Parts {
    hooks: Mutex<Hooks>,
    state: Mutex<State>,
}

/// What is steered. Nobody has it for long.
pub(crate) struct State {
    pub(crate) table: Table,
    pool: Pool,
    /// Which member has a group.
    pub(crate) places: HashMap<u32, Place>,
    servers: Servers,
    /// Home's addresses, with those that it had since the first of these groups left; and how often they have changed.
    pub(crate) surroundings: (Surroundings, u64),
}

/// Home's servers: all groups want to know them, and one look is enough for all.
#[derive(Default)]
struct Servers {
    looked_at: Option<Instant>,
    /// Grows whenever they are others.
    number: u64,
    flows: Vec<Flow>,
}

impl Steering {
    /// Loads the programs and tries them out on loopback and every interface with an address. The error says in words what this kernel lacks. They are attached only
    /// while there is a [`Diversion`].
    pub fn start(options: &Options) -> Result<Self, NetworkError> {
        let mut ebpf = programs::load(programs::HOME, &[DIVERT, DIVERT_PLAIN, EMERGE, ENTER])?;
        let table = Table::of(&mut ebpf)?;
        // What a group sends to home arrives there with home's own addresses as its source. Both act on nothing else: such packets of other machines never come in by loopback.
        set("ipv4/conf/lo/accept_local", "1")?;
        set("ipv4/conf/lo/route_localnet", "1")?;
        // What a group leaves unread comes in there, too, whoever sent it. This allows it where all interfaces are strict (1): the larger number counts.
        set("ipv4/conf/lo/rp_filter", "2")?;
        let pool = Pool::new(&options.ports);
        if !options.beside_another {
            set(RESERVED, &format!("{}\n", pool.without_leftovers(&reserved()?)))?;
        }
        let mut hooks = Hooks::new(ebpf);
        hooks.follow(&Outlook::look()?)?;
        hooks.rest();
        let state = State { table, pool, places: HashMap::new(), servers: Servers::default(), surroundings: Default::default() };
        Ok(Self(Arc::new(Parts { hooks: Mutex::new(hooks), state: Mutex::new(state) })))
    }

    /// A way to a group: a device and a slice of ports; no flows yet, and the gate is off. Takes some milliseconds.
    pub fn divert(&self) -> Result<Diversion, NetworkError> {
        let outlook = Outlook::look()?;
        let tap = router::make()?;
        // What cannot go on is the kernel's, which answers: though it is from home's own address, and comes by a way without one.
        set(&format!("ipv4/conf/{}/accept_local", tap.name()), "1")?;
        accept_any_source(&tap)?;
        // Before others have to wait for us.
        let in_use = sockets::ports_in_use()?;
        let mut hooks = self.hooks();
        hooks.follow(&outlook)?;
        let link = programs::attach(&mut hooks.ebpf, EMERGE, tap.name(), TcAttachType::Ingress)?;
        let mut state = self.state();
        state.set_addresses(&outlook)?;
        let ports = state.take_slice(&in_use)?;
        let group = state.table.add_group(tap.index(), Some(ports)).inspect_err(|_| state.give_back(ports))?;
        let mtu_bytes = outlook.uplinks.iter().map(|uplink| uplink.mtu_bytes).min().unwrap_or(1500);
        let interface = outlook.uplinks.first().map_or_else(|| "eth0".to_owned(), |uplink| uplink.name.clone());
        let identity = IdentitySpec { surroundings: outlook.surroundings, ports, mtu_bytes, interface };
        Ok(Diversion::new(self.clone(), tap, link, group, identity))
    }

    /// A direct way from this node, whose address is `own`, to a guest of another home; none if packets between the two cannot be replaced here.
    pub fn shorten(&self, home: IpAddr, own: IpAddr) -> Result<Option<Shortcut>, NetworkError> {
        let Some(entrance) = Entrance::find(home, own)? else { return Ok(None) };
        let tap = Tap::make("mosix%d", None)?;
        let mut hooks = self.hooks();
        let link = programs::attach(&mut hooks.ebpf, ENTER, tap.name(), TcAttachType::Ingress)?;
        hooks.enter(&entrance)?;
        let mut state = self.state();
        let group = state.table.add_group(tap.index(), None).inspect_err(|_| hooks.leave(&entrance))?;
        // Dropped, it takes all back.
        drop((state, hooks));
        let shortcut = Shortcut::new(self.clone(), tap, link, group, entrance, home);
        shortcut.open()?;
        Ok(Some(shortcut))
    }

    /// Looks at home's servers and interfaces. May take long: for whom [`State::is_to_look`] says so.
    pub(crate) fn look(&self) -> Result<(), NetworkError> {
        let (flows, outlook) = (sockets::servers()?, Outlook::look()?);
        self.state().servers.learn(flows);
        // A network that home joins meanwhile leads to its guests, too.
        let mut hooks = self.hooks();
        if !self.state().pool.is_whole() {
            hooks.follow(&outlook)?;
            self.state().set_addresses(&outlook)?;
        }
        Ok(())
    }

    /// A group has ended. After the last one no program looks at home's packets.
    pub(crate) fn ended(&self) {
        if self.state().pool.is_whole() {
            let mut hooks = self.hooks();
            // Another one may have begun meanwhile.
            if self.state().pool.is_whole() {
                hooks.rest();
            }
        }
    }

    pub(crate) fn hooks(&self) -> MutexGuard<'_, Hooks> {
        self.0.hooks.lock()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

/// Switches reverse path filtering off for a device. systemd's udev rule sets the machine's default on each new device, some time after we have made it.
pub(crate) fn accept_any_source(device: &Tap) -> Result<(), NetworkError> {
    let name = format!("ipv4/conf/{}/rp_filter", device.name());
    let is_off = std::fs::read(format!("/proc/sys/net/{name}")).is_ok_and(|value| value.trim_ascii() == b"0");
    if is_off { Ok(()) } else { set(&name, "0") }
}

impl Servers {
    fn learn(&mut self, flows: Vec<Flow>) {
        if self.flows != flows {
            (self.number, self.flows) = (self.number + 1, flows);
        }
    }
}

impl State {
    /// It has been a while since somebody looked at home, and nobody else is told so now.
    pub(crate) fn is_to_look(&mut self) -> bool {
        let is_due = self.servers.looked_at.is_none_or(|at| at.elapsed() >= LOOK / 2);
        if is_due {
            self.servers.looked_at = Some(Instant::now());
        }
        is_due
    }

    /// Ports that a guest of this group cannot bind, since others have them, and their number; none if that is `known`.
    pub(crate) fn taken(&self, group: u32, known: u64) -> Option<(u64, Vec<Flow>)> {
        let Servers { number, flows, .. } = &self.servers;
        let others = flows.iter().filter(|flow| !self.table.has_port(group, flow));
        (*number != known).then(|| (*number, others.take(MAX_FLOWS).copied().collect()))
    }

    /// A guest has closed the listeners of this port, and may bind it again before the next look.
    pub(crate) fn forget_listeners(&mut self, group: u32, port: u16) {
        let others = self
            .servers
            .flows
            .iter()
            .filter(|flow| (flow.protocol, flow.local.port()) != (Protocol::Tcp, port) || !self.table.has_port(group, flow));
        self.servers.learn(others.copied().collect());
    }

    /// Those that were home's when the first of these groups left stay so: an address may be gone for a moment only, and guests have connections from there.
    fn set_addresses(&mut self, outlook: &Outlook) -> Result<(), NetworkError> {
        let (known, number) = &mut self.surroundings;
        let mut now = outlook.surroundings.clone();
        if self.pool.is_whole() {
            self.table.forget_addresses();
        } else {
            now.addresses.extend(known.addresses.iter().filter(|former| !outlook.surroundings.addresses.contains(former)));
        }
        if *known != now {
            (*known, *number) = (now, *number + 1);
        }
        self.table.add_addresses(known.addresses.iter().map(|ip| address(*ip)))
    }

    /// A slice that nobody uses, and that home's processes get no port from until it is given back.
    fn take_slice(&mut self, in_use: &BTreeSet<u16>) -> Result<PortSlice, NetworkError> {
        let mut reserved = ports::parse(&reserved()?);
        let in_use = in_use.union(&reserved).copied().collect();
        let slice = self.pool.take(&in_use).ok_or(NetworkError::Full {
            what: "the ports of another group beside those of this machine's own connections",
            most: GROUPS,
        })?;
        reserved.extend(slice.numbers());
        if let Err(error) = set(RESERVED, &format!("{}\n", ports::print(&reserved))) {
            self.pool.give_back(slice);
            return Err(error);
        }
        Ok(slice)
    }

    pub(crate) fn give_back(&mut self, slice: PortSlice) {
        self.pool.give_back(slice);
        let free = |reserved: String| {
            let mut reserved = ports::parse(&reserved);
            reserved.retain(|port| !slice.contains(*port));
            set(RESERVED, &format!("{}\n", ports::print(&reserved)))
        };
        if let Err(error) = reserved().and_then(free) {
            tracing::warn!("{error}");
        }
    }
}

/// The ports that the kernel gives to nobody who does not ask for them. It tells them to one read(2) only: what has no room in that is never told.
fn reserved() -> Result<String, NetworkError> {
    /// Every second port, as text.
    const MOST_BYTES: usize = 256 << 10;
    let read = || {
        let mut text = vec![0; MOST_BYTES];
        let length = File::open(format!("/proc/sys/net/{RESERVED}"))?.read(&mut text)?;
        text.truncate(length);
        String::from_utf8(text).map_err(io::Error::other)
    };
    read().map_err(NetworkError::os("reading the reserved ports"))
}
