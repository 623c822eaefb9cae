//! State and services that all tasks of a shim share, whether they serve processes of this home (`mosix-home`) or guests (`mosix-holder`).
//!
//! The shim runs on one thread, and blocking work goes to helper threads. State is therefore kept in cells, which are never borrowed across an await.
//!
//! | modules | duty |
//! |---|---|
//! | [`Node`], [`scheduler`], [`watched`] | configuration and identity; admission by `mosixd`, and the state that it mirrors |
//! | [`routes`], [`predecessors`], [`trust`], [`shared_connections`] | other shims of this node; links to other nodes |
//! | [`same_files`], [`trees`] | which of a process's files another node has, and which home must serve |
//! | [`programs`], [`agent`], [`stubs`], [`signal_queue`], [`cgroups`], [`attributes`] | agents, stubs and their settings |
//! | [`reliable_pipe`], [`shortcut`], [`unread`] | the data path |
//! | [`sys`], [`deferred_drop`] | kernel interfaces |

pub mod agent;
pub mod attributes;
pub mod cgroups;
pub mod deferred_drop;
pub mod environment;
pub mod predecessors;
pub mod programs;
pub mod pulse;
pub mod reliable_pipe;
pub mod routes;
pub mod same_files;
pub mod scheduler;
pub mod shared_connections;
pub mod shortcut;
pub mod signal_queue;
pub mod stubs;
pub mod sys;
pub mod trees;
pub mod trust;
pub mod unread;
pub mod watched;

use std::cell::{Cell, RefCell};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use mosix_api::control::MemoryMode;
use mosix_config::{CgroupRoots, Config};
use mosix_criu::Criu;
use mosix_model::{Features, NodeId, Params};
use mosix_network::Steering;
use mosix_protocol::keepalive;
use mosix_protocol::local::Edition;
use mosix_protocol::peer::Opening;
use mosix_protocol::streams::{agrees, open};
use mosix_stub::Watcher;
use mosix_transfer::Precopy;
use mosix_transfer::downtime_limits::DowntimeLimits;
use mosix_transfer::haste::Haste;
use mosix_transfer::send::Pages;
use mosix_wire::cluster::Identity;
use mosix_wire::join::Door;
use mosix_wire::tls::{Stream, Tls};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use crate::predecessors::Predecessor;
use crate::programs::Programs;
use crate::routes::Routes;
use crate::scheduler::Scheduler;
use crate::shared_connections::SharedConnections;
use crate::trust::Links;

/// Node numbers are the top 16 bits of group numbers.
const MAX_NODE: u32 = 0xffff;
/// Maximum width of a pid (the kernel's `PID_MAX_LIMIT`).
const PID_BITS: u32 = 22;
/// Groups per second that a shim can number without colliding with a later shim that has the same pid.
const GROUPS_PER_S: u64 = 1 << 10;

/// State that all tasks of a shim share.
pub struct Node {
    /// Configuration with which this shim was started.
    pub config: Config,
    /// Identifies the program file and the configuration text of this shim.
    pub edition: Edition,
    /// This node's credentials and the list of members.
    pub identity: Identity,
    /// TLS settings for connections to and from members.
    pub tls: Tls,
    /// Connections that the jobs of bursts share.
    pub shared_connections: SharedConnections,
    /// Links on which guest traffic may be unencrypted.
    pub links: Links,
    /// The CRIU executable.
    pub criu: Criu,
    /// Precopy mode, or the reason why all memory has to be in the images.
    precopy: RefCell<Result<Precopy, String>>,
    /// Whether memory is short.
    pub haste: Haste,
    /// What the automatic moves from this shim can afford.
    pub downtime_limits: DowntimeLimits,
    /// The files of `mosix-agent` and CRIU.
    pub programs: Programs,
    /// Cgroups below which freezers are created.
    pub cgroups: CgroupRoots,
    /// The same as `cgroups.guests`.
    pub freezer_root: PathBuf,
    /// The thread that traces stubs and placeholders.
    pub watcher: Arc<Watcher>,
    /// Diverts packets to groups that are away, while there are any with sockets.
    pub steering: tokio::sync::Mutex<Weak<Steering>>,
    /// No other process of this node steers packets to groups of this home, so existing reservations are leftovers of a crash.
    pub steers_alone: bool,
    /// Parameters of the balancing policy.
    pub params: Params,
    /// Features common to all CPUs.
    pub features: Features,
    /// See [`Node::new_group`].
    next_group: Cell<u64>,
    /// Notified of each change that `mosixd` mirrors.
    pub changed: Rc<Notify>,
    /// Routes by which connections of other nodes reach this shim; `None` if it is the node's shim, which has the port.
    pub routes: Option<Routes>,
    /// Reference count of the guest shims that this shim supervises.
    pub guest_shims: Rc<()>,
    /// A newer shim has the port.
    pub is_retired: Cell<bool>,
    /// The shim is closing: no further process leaves, and no guest is accepted.
    pub closing: Cell<bool>,
    /// Held by each task that must end before the shim does.
    pub needed: Rc<()>,
    /// Shims that this one has replaced, and that still have processes.
    pub predecessors: RefCell<Vec<Predecessor>>,
    /// Connection to `mosixd`.
    pub scheduler: Scheduler,
    /// Answers nodes that want to join.
    pub door: Door,
    /// Notified when `mosixd` has seen a new list of members.
    pub list_changed: Notify,
}

/// For streams that survive resets, and outages within the lease.
///
/// # Errors
/// The node's keys cannot be used.
pub fn resuming_tls(identity: &Identity, lease: mosix_protocol::peer::Lease) -> Result<Tls> {
    // Each group that is away needs connections of this shim, on local ports that no guest uses.
    // Below the floor the option can fail, and the shim must still answer.
    Ok(Tls::new(identity)?.resuming(keepalive::patience(lease)).preparing(move |socket| {
        let _ = sys::choose_port_from(socket.as_fd(), &mosix_network::NO_GUESTS_PORTS);
        let _ = keepalive::enable(socket, lease);
    }))
}

impl Node {
    /// Builds the state and starts the stub watcher. No task runs yet.
    ///
    /// # Errors
    /// The configuration or the identity is unusable, the clock is before 1970, or the watcher cannot be started.
    pub fn new(
        (config, edition, programs): (Config, Edition, Programs),
        identity: Identity,
        predecessors: Vec<Predecessor>,
        precopy: Result<Precopy, String>,
    ) -> Result<Self> {
        let tls = resuming_tls(&identity, config.lease())?;
        let id = identity.id();
        if id > MAX_NODE {
            bail!("this node has the number {id}; groups are numbered for at most {MAX_NODE} nodes");
        }
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")?;
        let gate = config.state_dir.join("lock-gate");
        mosix_files::lock_gate::join(&gate).with_context(|| format!("cannot open {}", gate.display()))?;
        Ok(Self {
            tls,
            shared_connections: SharedConnections::new(),
            haste: Haste::default(),
            downtime_limits: DowntimeLimits::default(),
            links: Links::new(&config.moving.trusted, &identity)?,
            cgroups: config.cgroup_roots()?,
            freezer_root: config.freezer_root()?,
            watcher: Arc::new(Watcher::start_delaying_kills(stubs::KILL_TIMEOUT).context("cannot start the watcher of stubs")?),
            steering: tokio::sync::Mutex::default(),
            steers_alone: false,
            params: Params::scaled(config.period().as_secs_f64()),
            features: mosix_config::cpu::features(&config.node.cpu_without)?,
            next_group: Cell::new(since_epoch.as_secs() * GROUPS_PER_S),
            changed: Rc::new(Notify::new()),
            routes: None,
            guest_shims: Rc::default(),
            is_retired: Cell::new(false),
            closing: Cell::new(false),
            needed: Rc::default(),
            predecessors: RefCell::new(predecessors),
            scheduler: Scheduler::new(memory_mode(&precopy)),
            door: Door::new(&config.cluster_dir),
            list_changed: Notify::new(),
            precopy: RefCell::new(precopy),
            criu: Criu::at(programs.criu()),
            programs,
            config,
            edition,
            identity,
        })
    }

    /// Precopy options for a target with the memory mode `takes`; `None` if either node has no precopy.
    pub fn pages_for(&self, takes: MemoryMode) -> Option<Pages> {
        let precopy = self.precopy().ok().filter(|_| takes != MemoryMode::Images)?;
        Some(Pages::new(&self.config.moving, precopy).with_haste(self.haste.clone()).with_limits(self.downtime_limits.clone()))
    }

    /// Whether this node can be the destination of a post-copy.
    ///
    /// # Errors
    /// Why not, for users.
    pub fn check_post_copy(&self) -> Result<()> {
        mosix_transfer::postcopy::check_destination(&self.config.moving, self.precopy())
    }

    /// How this node sends and receives memory.
    pub fn memory_mode(&self) -> MemoryMode {
        memory_mode(&self.precopy.borrow())
    }

    /// What this node has prepared for precopy.
    ///
    /// # Errors
    /// Precopy is unavailable, so all memory has to be in the images. It may become available later ([`find_precopy_later`]).
    pub fn precopy(&self) -> Result<Precopy, String> {
        self.precopy.borrow().clone()
    }

    /// This node's number.
    pub fn id(&self) -> NodeId {
        NodeId(self.identity.id())
    }

    /// Name of a member, or its number as text if it is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        self.identity.members().by_id(id.0).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Number of the member with this name.
    pub fn id_of(&self, name: &str) -> Option<NodeId> {
        self.identity.members().get(name).map(|member| NodeId(member.id))
    }

    /// Opens a stream to a member and waits for its answer `true`.
    ///
    /// # Errors
    /// The member cannot be reached, or refuses.
    pub async fn ask(&self, member: &str, opening: &Opening) -> Result<Stream> {
        let limit = self.config.connect_timeout();
        let mut stream = open(&self.tls, member, limit, opening).await?;
        agrees(&mut stream, limit).await.with_context(|| member.to_owned())?;
        Ok(stream)
    }

    /// Number of guest shims that this shim supervises.
    pub fn guest_shims(&self) -> usize {
        Rc::strong_count(&self.guest_shims) - 1
    }

    /// Allocates a group number that is unique in the cluster. From the top bit down: the node's number, a counter seeded with the time, and this
    /// shim's pid, which keeps the shims of one node apart.
    pub fn new_group(&self) -> u64 {
        let count = self.next_group.replace(self.next_group.get().wrapping_add(1));
        group_number(self.identity.id(), count, std::process::id())
    }

    /// Whether this node's shim with this PID has allocated the group number.
    pub fn is_group_of(&self, group: u64, shim: i32) -> bool {
        group == group_number(self.identity.id(), group >> PID_BITS, shim.cast_unsigned())
    }

    /// The parent cgroup for a guest of `home`. Guests of other homes get their CPU weight here, not at the start: systemd can enable the
    /// `cpu` controller at any time.
    pub fn cgroup_for(&self, home: &str) -> &Path {
        if home == self.identity.name() {
            return &self.cgroups.home;
        }
        let weight = self.config.node.guest_cpu_weight.to_string();
        if let Some(Err(error)) = self.cgroups.guest_weight_file().map(|file| std::fs::write(file, weight)) {
            tracing::warn!("cannot set cpu.weight of {}: {error}", self.cgroups.guests.display());
        }
        &self.cgroups.guests
    }

    /// Folder for images of one epoch of a group.
    pub fn images_dir(&self, role: &str, group: u64, epoch: u32) -> PathBuf {
        self.config.state_dir.join("images").join(format!("{role}-{group:x}-{epoch}"))
    }
}

fn group_number(node: u32, count: u64, pid: u32) -> u64 {
    const COUNT_BITS: u32 = 48 - PID_BITS;
    u64::from(node) << 48 | (count & ((1 << COUNT_BITS) - 1)) << PID_BITS | u64::from(pid & ((1 << PID_BITS) - 1))
}

/// Prepares precopy, and logs a warning if it is unavailable.
///
/// # Errors
/// Precopy is disabled, the state folder does not support it, or CRIU's check fails.
pub fn find_precopy(config: &Config, criu: &Criu) -> Result<Precopy, String> {
    let found = if config.moving.precopy {
        Precopy::find(criu, &config.state_dir).map_err(|error| format!("{}: {error:#}", criu.path().display()))
    } else {
        Err("moving.precopy is off".to_owned())
    };
    if let Err(why) = &found {
        tracing::warn!("pre-copy is not in use, so processes are frozen while their memory is sent: {why}");
    }
    found
}

/// Delay before the first retry. It doubles with each retry, up to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Retries until precopy is available: the state folder may have been full at the start, or the machine too busy for CRIU's checks.
pub async fn find_precopy_later(node: Rc<Node>) {
    let mut pause = FIRST_RETRY_DELAY;
    while node.config.moving.precopy && node.precopy().is_err() {
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(MAX_RETRY_DELAY);
        let (criu, state_dir) = (node.criu.clone(), node.config.state_dir.clone());
        match spawn_blocking(move || Precopy::find(&criu, &state_dir)).await {
            Ok(Ok(precopy)) => {
                tracing::info!("pre-copy is now in use");
                node.scheduler.set_memory_mode(MemoryMode::Patched);
                *node.precopy.borrow_mut() = Ok(precopy);
            }
            Ok(Err(error)) => tracing::debug!("memory is still not copied beforehand: {error:#}"),
            Err(error) => tracing::debug!("{error}"),
        }
    }
}

fn memory_mode(precopy: &Result<Precopy, String>) -> MemoryMode {
    if precopy.is_ok() { MemoryMode::Patched } else { MemoryMode::Images }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_numbers_are_unique_across_shims() {
        let now = 1_800_000_000 * GROUPS_PER_S;
        let numbers = [(7, now, 1), (7, now + 1, 1), (7, now, 2), (7, now + GROUPS_PER_S, (1 << PID_BITS) - 1), (8, now, 1)];
        let groups: std::collections::BTreeSet<u64> = numbers.iter().map(|(node, count, pid)| group_number(*node, *count, *pid)).collect();
        assert_eq!(groups.len(), numbers.len());
        assert!(groups.iter().all(|group| [7, 8].contains(&(group >> 48))));
    }
}
