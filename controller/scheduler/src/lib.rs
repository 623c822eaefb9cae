//! The scheduler of `mosixd`: it measures this node, gossips its load, and decides what should move. It is the only owner of the sample, the ledger, the gossip
//! window and the back-off state.
//!
//! Two traits separate deciding from moving. The scheduler implements [`Admission`], through which the shims ask for room and report their moves; it orders
//! moves through a [`Migrator`].
//!
//! | modules | duty |
//! |---|---|
//! | [`measure`] | one sample per period: what moves together ([`process_tree`], `bound`), communication (`ipc`), write rates ([`writes`]), CPU shares (`fairness`) |
//! | [`speed`], `offer` | CPU speed of this node, and the record that it publishes |
//! | [`gossip`], `peers`, [`trips`] | records of other nodes, and round-trip times |
//! | [`balance`], [`birth`], [`moves`] | runs the policy (`mosix_policy`) and executes its decisions; places new programs; manual moves |
//! | `habits`, `cost`, [`constraints`] | inputs against a move: files that home would serve, the cost of the move, rules of users and owners |
//! | `asking`, `backoff` | pending requests; back-off for processes, for failing nodes (`troubles`) and for nodes that lack a file (`unfit`) |
//! | `results` | evaluates moves, brings back processes that were faster at home, and remembers their programs (`programs`) |
//! | `log`, `decision_log`, `observe`, [`explain`] | decisions and their reasons |

mod admission;
mod asking;
mod backoff;
pub mod balance;
pub mod birth;
mod bound;
pub mod constraints;
mod cost;
pub mod datagrams;
mod decision_log;
pub mod explain;
mod fairness;
pub mod gossip;
mod habits;
mod ipc;
mod log;
pub mod measure;
pub mod migrator;
pub mod moves;
mod node;
mod observe;
mod offer;
pub mod pace;
mod peers;
pub mod process;
pub mod process_tree;
mod programs;
mod results;
pub mod speed;
pub mod trips;
mod troubles;
mod unfit;
pub mod writes;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

pub use admission::{Admission, Departure, Feedback, Refusal, Reservation};
use anyhow::{Context, Result};
use asking::Asking;
use bound::Bound;
use cost::Costs;
use datagrams::Datagrams;
use decision_log::DecisionLog;
use fairness::Fairness;
use ipc::IpcRates;
pub use log::Recorder;
pub use migrator::Migrator;
use mosix_policy::{Affinity, Balancing, Explorer, Features, GuestRoom, Heard, Ledger, NodeId, Params, Stance, Window};
use mosix_probe::{Comm, HookState, Sample};
use mosix_wire::control::{MemoryMode, ObservedRow, Stats};
pub use node::Node;
use observe::Observed;
use process_tree::{Top, Tree};
use results::Results;
use serde::{Deserialize, Serialize};
use speed::Speed;
use tokio::sync::Notify;
use trips::Trips;
use troubles::Troubles;
use unfit::Unfit;
use writes::Writes;

/// State that a restarted `mosixd` takes over from the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    /// Set by `mosixctl node`.
    pub stance: Stance,
    /// Set by `mosixctl balance`, if it differs from the configuration.
    pub balance: Option<Balancing>,
    /// The measured CPU speed: a new measurement would be too low while all CPUs are busy.
    pub speed: Option<f64>,
}

/// All that decisions depend on.
pub struct Scheduler {
    pub node: Rc<Node>,
    migrator: Rc<dyn Migrator>,
    recorder: Rc<dyn Recorder>,
    pub params: Params,
    /// What this node's CPUs can do.
    pub(crate) features: Features,
    balance: Cell<Balancing>,
    measured: Measured,
    peers: Peers,
    pub datagrams: Datagrams,
    constraints: Constraints,
    backoff: Backoff,
    log: Log,
    ledger: RefCell<Ledger>,
    /// Policy keys of what is being moved away from here, and how many CPUs each can use.
    leaving: RefCell<BTreeMap<u64, u16>>,
    asking: RefCell<Asking>,
    /// How processes of this home get on, here and away.
    results: RefCell<Results>,
    /// What moves cost here.
    costs: RefCell<Costs>,
    /// How shims handle the memory of processes that move.
    memory_mode: Cell<MemoryMode>,
    /// Of this run of the daemon, for its records, and how many of these there were.
    incarnation: u32,
    records: Cell<u32>,
    /// Something changed that calls for a decision.
    news: Notify,
    /// Nothing here wants a CPU any more.
    idle: Notify,
}

/// What was measured of this node and its processes.
struct Measured {
    /// Who measures.
    probe: RefCell<String>,
    /// What the probe has tried in the kernel.
    hooks: RefCell<Vec<HookState>>,
    sample: RefCell<Sample>,
    /// What moves together, as of that sample.
    trees: RefCell<BTreeMap<Top, Tree>>,
    /// Processes that move with their parents only.
    bound: RefCell<Bound>,
    ipc: RefCell<IpcRates>,
    /// How fast processes here write to their memory.
    writes: RefCell<Writes>,
    /// Of its CPUs: as configured, or the best that was measured.
    speed: Cell<Speed>,
    /// What processes here got of their fair share, if rotation is switched on; and the mean and least of it.
    fairness: RefCell<Fairness>,
    lags: Cell<(f64, f64)>,
}

/// What is known of the other nodes.
struct Peers {
    window: RefCell<Window>,
    /// The last news of each member, to be shown: of a large cluster the window has only a part.
    heard: RefCell<BTreeMap<NodeId, Heard>>,
    /// Which members have been asked for a free CPU.
    explorer: RefCell<Explorer>,
    /// How long they take to answer.
    trips: RefCell<Trips>,
}

/// What users and this node's owner want.
struct Constraints {
    /// Of the processes on this node, now.
    stance: Cell<Stance>,
    /// Why guests may not be here, if they may not.
    closed: RefCell<Option<String>>,
    /// What all guests together may use.
    guest_limits: Cell<GuestRoom>,
    /// False once the authority has taken this node out of the list.
    is_member: Cell<bool>,
    /// Of processes of this home, by policy key; of those that are away by group.
    own: RefCell<BTreeMap<u64, Affinity>>,
    /// Of guests, as their homes tell.
    guests: RefCell<BTreeMap<NodeId, BTreeMap<u64, Affinity>>>,
}

/// Who is left alone for a while.
#[derive(Default)]
struct Backoff {
    pinned: RefCell<BTreeMap<u64, Pinned>>,
    /// Nodes that refused lately, and when.
    refused_by: RefCell<Vec<(NodeId, Instant)>>,
    /// Nodes on which moves have failed.
    troubles: RefCell<Troubles>,
    /// Nodes that lack something of a process.
    unfit: RefCell<Unfit>,
}

/// A process that is left alone for a while, because it could not be moved.
#[derive(Debug, Clone)]
pub(crate) struct Pinned {
    /// What it was called then; `None`: a guest. Once it has become another program this does not hold.
    pub(crate) program: Option<Comm>,
    pub(crate) until: Instant,
    pub(crate) failures: u32,
}

/// What was decided and done.
struct Log {
    decisions: RefCell<VecDeque<Decision>>,
    /// What the policy was asked, and what it said.
    replay: RefCell<DecisionLog>,
    /// What balancing would have done, while it only observes.
    observed: RefCell<Observed>,
    stats: RefCell<Stats>,
}

/// One remembered decision.
#[derive(Debug, Clone)]
pub(crate) struct Decision {
    pub(crate) at: Instant,
    pub(crate) rule: String,
    /// The process that it concerned (policy key); `None` for "nothing to do".
    pub(crate) key: Option<u64>,
    pub(crate) text: String,
}

impl Scheduler {
    /// Nothing is known yet but what was ordered of the `mosixd` before.
    pub fn new(node: Rc<Node>, migrator: Rc<dyn Migrator>, recorder: Rc<dyn Recorder>, orders: Orders) -> Result<Self> {
        let config = &node.config;
        let speed = config.node.speed.or(orders.speed).map_or_else(Speed::measure, Speed::known);
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")?;
        Ok(Self {
            params: params(&node),
            features: mosix_config::cpu::features(&config.node.cpu_without)?,
            balance: Cell::new(orders.balance.unwrap_or(config.policy.balance)),
            measured: Measured {
                probe: RefCell::default(),
                hooks: RefCell::default(),
                sample: RefCell::default(),
                trees: RefCell::default(),
                bound: RefCell::default(),
                ipc: RefCell::default(),
                writes: RefCell::default(),
                speed: Cell::new(speed),
                fairness: RefCell::default(),
                lags: Cell::default(),
            },
            peers: Peers {
                window: RefCell::new(Window::new(node.id())),
                heard: RefCell::default(),
                explorer: RefCell::default(),
                trips: RefCell::default(),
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
            log: Log {
                decisions: RefCell::default(),
                replay: RefCell::new(DecisionLog::new()),
                observed: RefCell::new(Observed::new()),
                stats: RefCell::default(),
            },
            ledger: RefCell::new(Ledger::new()),
            leaving: RefCell::default(),
            asking: RefCell::default(),
            results: RefCell::default(),
            costs: RefCell::new(Costs::new(MemoryMode::default())),
            memory_mode: Cell::default(),
            incarnation: u32::try_from(since_epoch.as_secs()).unwrap_or(u32::MAX),
            records: Cell::new(0),
            news: Notify::new(),
            idle: Notify::new(),
            node,
            migrator,
            recorder,
        })
    }

    /// Something changed that calls for a decision.
    pub fn wake(&self) {
        self.news.notify_one();
    }

    /// The last sample of this node.
    pub fn sample(&self) -> Ref<'_, Sample> {
        self.measured.sample.borrow()
    }

    /// What moves together, as of that.
    pub fn trees(&self) -> Ref<'_, BTreeMap<Top, Tree>> {
        self.measured.trees.borrow()
    }

    /// Who measures, and what that has tried in the kernel.
    pub fn probe(&self) -> (String, Vec<HookState>) {
        (self.measured.probe.borrow().clone(), self.measured.hooks.borrow().clone())
    }

    /// Work that a CPU of this node does in a second.
    pub fn speed(&self) -> f64 {
        self.measured.speed.get().value
    }

    /// Pids of the stubs on this node.
    fn stubs(&self) -> BTreeSet<i32> {
        self.migrator.processes().iter().filter(|(_, process)| process.has_left(self.node.id())).map(|(pid, _)| *pid).collect()
    }

    /// Whether a process is just being moved away.
    pub fn is_leaving(&self, key: u64) -> bool {
        self.leaving.borrow().contains_key(&key)
    }

    /// The counters of this part.
    pub fn stats(&self) -> Stats {
        self.log.stats.borrow().clone()
    }

    /// Whether processes are balanced.
    pub fn balancing(&self) -> Balancing {
        self.balance.get()
    }

    /// Switches that. False if it was so already.
    pub fn switch_balancing(&self, state: Balancing) -> bool {
        let is_new = self.balance.replace(state) != state;
        if is_new {
            self.log.observed.replace(Observed::new());
        }
        self.wake();
        is_new
    }

    /// What balancing would have done, if it only observes.
    pub fn observed(&self) -> Option<ObservedRow> {
        (self.balance.get() == Balancing::Observe).then(|| self.log.observed.borrow().row())
    }

    /// Whether this node is in the list of members.
    pub fn is_member(&self) -> bool {
        self.constraints.is_member.get()
    }

    /// Changes that.
    pub fn set_member(&self, is_member: bool) {
        self.constraints.is_member.set(is_member);
    }
}

/// Of the policy, as configured.
fn params(node: &Node) -> Params {
    let (config, members) = (&node.config, node.identity.members().len());
    let mut params = Params::scaled(config.period().as_secs_f64()).for_cluster(members);
    if let Some(age_ms) = config.policy.news_age_ms {
        params = params.for_mean_age(members, age_ms as f64 / 1000.0);
    }
    params.max_in = config.policy.max_in;
    params.max_out = config.policy.max_out;
    params.rotation = config.policy.rotation;
    params.objective = config.policy.objective;
    params
}
