//! The scheduler of `mosixd`: it measures this node, gossips its load, and decides what should move. It is the only owner of the sample, the ledger, the gossip
//! window and the back-off state.
//!
//! Two traits separate deciding from moving. The scheduler implements [`Admission`], through which the shims reserve capacity and report their moves; it orders
//! moves through a [`Migrator`].
//!
//! | modules | duty |
//! |---|---|
//! | [`measure`] | periodic sample: units of migration ([`process_tree`], `bound`), communication (`ipc`, `polling`, `pools`), write rates ([`writes`]), CPU shares (`fairness`) |
//! | [`speed`], `delivery`, `offer` | CPU speed of this node, and the record that it publishes |
//! | [`gossip`], `peers`, [`trips`], [`bandwidth`] | records of other nodes, and the links to them |
//! | `copies`, `gains` | whether a move pays over its link, and what it has gained |
//! | [`balance`], [`birth`], [`moves`] | runs the policy (`mosix_policy`) and executes its decisions; places new programs; manual moves |
//! | [`bursts`] | places the surplus of many jobs that start together |
//! | `shares` | fair share among users, and the nodes that roles forbid |
//! | [`capacity`] | the CPUs that a new job can expect |
//! | `memory`, `usher` | limits and growth of memory; frees it before it runs out |
//! | `habits`, `cost`, [`constraints`] | inputs against a move: files that home would serve, the cost of the move, rules of users and owners |
//! | [`advance`] | reserves room on the target before the shims start a move |
//! | `holds` | why balancing skips a busy process |
//! | `asking`, `backoff` | pending requests; back-off for processes, for failing nodes (`troubles`) and for nodes that lack a file (`unfit`) |
//! | `results` | evaluates moves after start-up (`loading`), brings back processes that were faster at home, and remembers their programs (`programs`) |
//! | `log`, `decision_log`, `observe`, [`explain`] | decisions and their reasons |

mod admission;
pub mod advance;
mod asking;
mod backoff;
pub mod balance;
pub mod bandwidth;
pub mod baselines;
pub mod birth;
mod bound;
pub mod bursts;
pub mod capacity;
pub mod constraints;
mod copies;
mod cost;
pub mod datagrams;
mod decision_log;
mod delivery;
pub mod explain;
mod fairness;
mod gains;
pub mod gossip;
mod guest_work;
mod habits;
pub mod history;
mod holds;
mod ipc;
mod loading;
mod loans;
mod log;
pub mod measure;
mod memory;
pub mod migrator;
pub mod moves;
mod node;
mod observe;
mod offer;
mod peers;
mod phases;
mod polling;
mod pools;
pub mod process;
pub mod process_tree;
mod programs;
mod recalls;
mod releases;
mod results;
mod resumed;
mod scripts;
mod serials;
mod shares;
pub mod speed;
mod trainings;
pub mod trips;
mod troubles;
mod unfit;
mod usher;
pub mod writes;
mod yielding;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Instant;

pub use admission::{Admission, Departure, Feedback, Refusal, Reservation};
use anyhow::Result;
use asking::PendingRequests;
use bound::Bound;
use cost::Costs;
use datagrams::Datagrams;
use decision_log::DecisionLog;
use fairness::Fairness;
use ipc::IpcRates;
pub use log::Recorder;
use memory::Memory;
pub use migrator::Migrator;
use mosix_api::control::{MemoryMode, ObservedRow, Stats};
use mosix_policy::{Affinity, Balancing, Explorer, Features, GuestRoom, Heard, Ledger, NodeId, Params, Stance, Window};
use mosix_probe::topology::Topology;
use mosix_probe::{Comm, HookState, Sample};
pub use node::Node;
use observe::Observed;
use polling::Polling;
use process_tree::{Top, Tree};
use results::Results;
use serde::{Deserialize, Serialize};
use speed::Speed;
use tokio::sync::Notify;
use trips::RoundTrips;
use troubles::NodeFailures;
use unfit::Unfit;
use usher::Usher;
use writes::WriteRates;

/// State that a restarted `mosixd` takes over from the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    /// Set by `mosixctl node`.
    pub stance: Stance,
    /// Set by `mosixctl balance`, if it differs from the configuration.
    pub balance: Option<Balancing>,
    /// The measured CPU speed. It is kept because a new measurement would be too low while all CPUs are busy.
    pub speed: Option<f64>,
}

/// All state on which decisions depend.
pub struct Scheduler {
    /// Configuration, identity and clock of this node.
    pub node: Rc<Node>,
    migrator: Rc<dyn Migrator>,
    recorder: Rc<dyn Recorder>,
    /// Parameters of the policy.
    pub params: Params,
    /// Features of this node's CPUs.
    pub features: Features,
    cgroups: mosix_eligibility::site::NodeCgroups,
    baselines: baselines::Baselines,
    /// What this node lacks to hold guests.
    missing_for_guests: Vec<&'static str>,
    below_floor: RefCell<Option<String>>,
    /// Empty if the speed or the number of CPUs is configured.
    topology: Topology,
    balance: Cell<Balancing>,
    measured: Measured,
    peers: Peers,
    /// Test datagrams for connectivity checks.
    pub datagrams: Datagrams,
    constraints: Constraints,
    backoff: Backoff,
    usher: RefCell<Usher>,
    log: Log,
    ledger: RefCell<Ledger>,
    /// Entries of the ledger whose offer has not arrived yet, by home and request.
    advances: RefCell<BTreeSet<(u32, u64)>>,
    /// CPU count of each process that is leaving this node, by policy key.
    leaving: RefCell<BTreeMap<u64, u16>>,
    /// Programs that have started here and want a CPU.
    jobs: RefCell<bursts::Jobs>,
    pending: RefCell<PendingRequests>,
    /// Progress rates of this home's processes, here and away.
    results: RefCell<Results>,
    /// Cost model for moves from and to this node.
    costs: RefCell<Costs>,
    copies: RefCell<copies::Copies>,
    /// How the shims transfer memory.
    memory_mode: Cell<MemoryMode>,
    serials: RefCell<serials::Serials>,
    /// Number of records created in this run; the sequence number of the latest one.
    records: Cell<u32>,
    /// Notified when a change calls for a decision.
    wakeup: Notify,
    /// Notified when the committed load drops to zero.
    idle: Notify,
}

/// Measurements of this node and its processes.
struct Measured {
    /// Name of the probe's backend.
    probe: RefCell<String>,
    /// State of the kernel hooks that the probe tried to attach.
    hooks: RefCell<Vec<HookState>>,
    sample: RefCell<Sample>,
    /// Units of migration in `sample`.
    trees: RefCell<BTreeMap<Top, Tree>>,
    /// Processes that can only move with their parents.
    bound: RefCell<Bound>,
    ipc: RefCell<IpcRates>,
    polling: RefCell<Polling>,
    workers: RefCell<pools::Workers>,
    trainings: RefCell<trainings::Trainings>,
    scripts: RefCell<scripts::Scripts>,
    phases: RefCell<phases::Phases>,
    guest_work: RefCell<guest_work::GuestWork>,
    memory: RefCell<Memory>,
    /// Memory write rates of local processes.
    writes: RefCell<WriteRates>,
    /// CPU speed: the configured value, or the best measurement.
    speed: Cell<Speed>,
    delivery: RefCell<delivery::Delivery>,
    /// Lag of each local process behind its fair share; maintained only if rotation is enabled.
    fairness: RefCell<Fairness>,
    /// Mean and minimum of these lags.
    lags: Cell<(f64, f64)>,
}

/// State of the other nodes.
struct Peers {
    window: RefCell<Window>,
    /// Latest record of each member, for display: in a large cluster the window holds only some of them.
    heard: RefCell<BTreeMap<NodeId, Heard>>,
    /// Tracks which members were asked for a free CPU.
    explorer: RefCell<Explorer>,
    /// Round-trip times to the members.
    trips: RefCell<RoundTrips>,
    loans: RefCell<loans::Loans>,
    /// Whose processes run on each node.
    census: RefCell<mosix_policy::share::Census>,
    /// Seals and opens gossip.
    key: RefCell<Rc<mosix_wire::cluster::GossipKey>>,
    releases: RefCell<releases::Releases>,
    bandwidths: RefCell<bandwidth::Bandwidths>,
    /// A decision waits for the measurement of a bandwidth.
    is_measuring: Cell<bool>,
}

/// Placement rules of users and of this node's owner.
struct Constraints {
    /// Whether this node is open, evicts its guests, or is drained.
    stance: Cell<Stance>,
    /// The reason why this node is closed to guests, if it is.
    closed: RefCell<Option<String>>,
    /// Limits for all guests together.
    guest_limits: Cell<GuestRoom>,
    /// False once the authority has removed this node from the member list.
    is_member: Cell<bool>,
    /// Affinities of this home's processes, by policy key; for processes that are away the key is the group.
    own: RefCell<BTreeMap<u64, Affinity>>,
    /// Affinities of guests as their homes report them, by home and group.
    guests: RefCell<BTreeMap<NodeId, BTreeMap<u64, Affinity>>>,
}

/// Processes and nodes that are temporarily excluded from moves.
#[derive(Default)]
struct Backoff {
    pinned: RefCell<BTreeMap<u64, Pinned>>,
    /// Nodes that recently refused a process, with the time of the refusal.
    refused_by: RefCell<Vec<(NodeId, Instant)>>,
    /// Nodes on which moves have failed.
    node_failures: RefCell<NodeFailures>,
    /// Nodes that lack a file or the room that a process needs.
    unfit: RefCell<Unfit>,
}

/// Back-off state of a process that could not be moved.
#[derive(Debug, Clone)]
pub(crate) struct Pinned {
    /// Command name at the time of the failure; `None` for a guest. The pin no longer applies once the process executes another program.
    pub(crate) program: Option<Comm>,
    pub(crate) until: Instant,
    pub(crate) failures: u32,
}

/// Recent decisions, and counters.
struct Log {
    decisions: RefCell<VecDeque<Decision>>,
    /// Inputs and outputs of the policy, for replay.
    replay: RefCell<DecisionLog>,
    /// Moves that balancing would have made in observe mode.
    observed: RefCell<Observed>,
    stats: RefCell<Stats>,
    last_loss: Cell<Option<Instant>>,
}

/// A logged decision.
#[derive(Debug, Clone)]
pub(crate) struct Decision {
    pub(crate) at: Instant,
    pub(crate) rule: String,
    /// Policy key of the process concerned; `None` for a decision about the node, such as "nothing to do".
    pub(crate) key: Option<u64>,
    /// The user of its process or job.
    pub(crate) uid: Option<u32>,
    pub(crate) text: String,
}

impl Scheduler {
    /// Keeps the serial numbers of gossip in a directory that outlives a reboot.
    #[must_use]
    pub fn with_serials_in(self, dir: &std::path::Path) -> Self {
        self.serials.replace(serials::Serials::open(Some(dir.join("gossip-serials")), serials::clock()));
        self
    }

    /// Creates a scheduler whose only initial state is `orders`, taken over from the previous `mosixd`.
    ///
    /// # Errors
    /// The CPU features cannot be read.
    pub fn new(node: Rc<Node>, migrator: Rc<dyn Migrator>, recorder: Rc<dyn Recorder>, orders: Orders) -> Result<Self> {
        let config = &node.config;
        let speed = config.node.speed.or(orders.speed).map_or_else(Speed::measure, Speed::known);
        Ok(Self {
            params: params(&node),
            features: mosix_config::cpu::features(&config.node.cpu_without)?,
            cgroups: mosix_eligibility::site::NodeCgroups::new(config.cgroups_of_guests()),
            baselines: Default::default(),
            below_floor: RefCell::default(),
            missing_for_guests: offer::missing_for_guests(config),
            topology: if config.node.speed.is_none() && config.node.cpus.is_none() { Topology::read() } else { Topology::default() },
            balance: Cell::new(orders.balance.unwrap_or(config.policy.balance)),
            measured: Measured {
                probe: RefCell::default(),
                hooks: RefCell::default(),
                sample: RefCell::default(),
                trees: RefCell::default(),
                bound: RefCell::default(),
                ipc: RefCell::default(),
                polling: RefCell::default(),
                workers: RefCell::default(),
                trainings: RefCell::default(),
                scripts: RefCell::default(),
                phases: RefCell::default(),
                guest_work: RefCell::default(),
                memory: RefCell::default(),
                writes: RefCell::default(),
                speed: Cell::new(speed),
                delivery: RefCell::default(),
                fairness: RefCell::default(),
                lags: Cell::default(),
            },
            peers: Peers {
                window: RefCell::new(Window::new(node.id())),
                heard: RefCell::default(),
                explorer: RefCell::default(),
                releases: RefCell::default(),
                trips: RefCell::default(),
                loans: RefCell::default(),
                census: RefCell::default(),
                key: RefCell::new(Rc::new(node.identity.gossip_key().clone())),
                bandwidths: RefCell::default(),
                is_measuring: Cell::default(),
            },
            datagrams: Datagrams::default(),
            constraints: Constraints {
                stance: Cell::new(orders.stance),
                closed: RefCell::default(),
                guest_limits: Cell::default(),
                is_member: Cell::new(true),
                own: RefCell::default(),
                guests: RefCell::default(),
            },
            backoff: Backoff::default(),
            usher: RefCell::default(),
            log: Log {
                decisions: RefCell::default(),
                replay: RefCell::new(DecisionLog::new()),
                observed: RefCell::new(Observed::new()),
                stats: RefCell::default(),
                last_loss: Cell::default(),
            },
            ledger: RefCell::new(Ledger::new()),
            advances: RefCell::default(),
            leaving: RefCell::default(),
            jobs: RefCell::default(),
            pending: RefCell::default(),
            results: RefCell::default(),
            costs: RefCell::new(Costs::slowed(MemoryMode::default(), mosix_probe::speed::kernel_slowness())),
            copies: RefCell::default(),
            memory_mode: Cell::default(),
            serials: RefCell::new(serials::Serials::open(None, serials::clock())),
            records: Cell::new(0),
            wakeup: Notify::new(),
            idle: Notify::new(),
            node,
            migrator,
            recorder,
        })
    }

    /// Wakes the balancer after a change that calls for a decision.
    pub fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// The last sample of this node.
    pub fn sample(&self) -> Ref<'_, Sample> {
        self.measured.sample.borrow()
    }

    /// The units of migration in the last sample.
    pub fn trees(&self) -> Ref<'_, BTreeMap<Top, Tree>> {
        self.measured.trees.borrow()
    }

    /// Name of the probe's backend, and the state of its kernel hooks.
    pub fn probe(&self) -> (String, Vec<HookState>) {
        (self.measured.probe.borrow().clone(), self.measured.hooks.borrow().clone())
    }

    /// Work per second of one CPU of this node.
    pub fn speed(&self) -> f64 {
        self.measured.speed.get().value
    }

    /// Pids of the stubs on this node.
    fn stubs(&self) -> BTreeSet<i32> {
        self.migrator.processes().iter().filter(|(_, process)| process.has_left(self.node.id())).map(|(pid, _)| *pid).collect()
    }

    /// Whether the process with this policy key is leaving this node.
    pub fn is_leaving(&self, key: u64) -> bool {
        self.leaving.borrow().contains_key(&key)
    }

    /// The scheduler's counters.
    pub fn stats(&self) -> Stats {
        self.log.stats.borrow().clone()
    }

    /// The current balancing mode.
    pub fn balancing(&self) -> Balancing {
        self.balance.get()
    }

    /// Sets the balancing mode. Returns false if it is unchanged.
    pub fn switch_balancing(&self, state: Balancing) -> bool {
        let is_new = self.balance.replace(state) != state;
        if is_new {
            self.log.observed.replace(Observed::new());
        }
        self.wake();
        is_new
    }

    /// Summary of the moves that balancing would have made; `None` unless it is in observe mode.
    pub fn observed(&self) -> Option<ObservedRow> {
        (self.balance.get() == Balancing::Observe).then(|| self.log.observed.borrow().row())
    }

    /// Whether this node is in the list of members.
    pub fn is_member(&self) -> bool {
        self.constraints.is_member.get()
    }

    /// Records whether this node is in the list of members.
    pub fn set_member(&self, is_member: bool) {
        self.constraints.is_member.set(is_member);
    }
}

/// Derives the policy's parameters from the configuration.
fn params(node: &Node) -> Params {
    let (config, members) = (&node.config, node.identity.members().len());
    let mut params = Params::scaled(config.period().as_secs_f64()).for_cluster(members);
    if let Some(age_ms) = config.policy.news_age_ms {
        params = params.for_mean_age(members, age_ms as f64 / 1000.0);
    }
    params.max_in = config.policy.max_in;
    params.max_out = config.policy.max_out;
    params.rotation = config.policy.rotation;
    params.usher = config.policy.usher;
    params.objective = config.policy.objective;
    params
}
