//! Guests: processes of other homes, and returned ones of this home, that this node holds, is about to receive, or sends on.
//!
//! Each offer starts a guest task (`task`): an event loop that owns the components of the other modules.
//!
//! | module | subject |
//! |---|---|
//! | `migration` | the phases of an arrival and of a hop |
//! | `channels` | pipes and Unix sockets |
//! | `environment` | the server of home's directories for several jobs |
//! | `files` | files that stay at home |
//! | `network` | the network namespace, and direct connections |
//! | `processes` | the group, splits, placeholders, proxies and attributes |
//! | `seat` | the agent, and its reuse for the next job of a burst |
//!
//! A process that comes home is [rebuilt in its stub](mosix_home::receive_body). If that is impossible, it becomes a guest of home's own holder.

mod channels;
mod environment;
mod files;
mod migration;
mod network;
mod processes;
mod seat;
mod task;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, bail};
pub use files::open_files;
pub use migration::filling::receive_page_stream;
pub use migration::recall::serve_overdue_recall;
use mosix_attributes::carried::Group;
use mosix_commit::MigrationId;
use mosix_criu::freezer::Freezer;
use mosix_home::{Connection, Home};
use mosix_model::{Features, NodeId};
use mosix_protocol::agent::Tree;
use mosix_protocol::local::{self, Moment};
use mosix_protocol::peer::{Inlet, Lease, Offer, PartOrder, Share};
use mosix_protocol::placement::Placement;
use mosix_runtime::pulse::{Pulse, boot_time};
use mosix_runtime::watched::Watched;
use mosix_runtime::{Node, predecessors};
use mosix_wire::tls::{PeerName, Stream};
pub use network::direct;
pub use processes::proxies::serve as show_processes;
pub use processes::settings;
pub use task::Event;
use tokio::sync::mpsc;

use crate::channels::peer_channel::Caller;
use crate::channels::peer_connection;
use crate::migration::arrival::ArrivalEvent;
use crate::migration::cpu::Needs;

/// Upper limit of guests on a node, independent of its policy.
pub const MAX_GUESTS: usize = 4096;
/// Maximum number of remembered copies that never ran.
const MAX_NEVER_RAN: usize = 1000;

/// The guests of this shim and their shared state.
pub struct Host {
    /// State that all tasks of the shim share.
    pub node: Rc<Node>,
    /// Home's half of this shim, for processes that have returned home.
    pub home: Rc<Home>,
    /// Groups that run here or are arriving, by group number.
    pub guests: Watched<BTreeMap<u64, Guest>>,
    /// Tasks that receive the images of a checkpoint. Their groups run elsewhere, or here as guests.
    copies: RefCell<BTreeMap<u64, Guest>>,
    environments: environment::Environments,
    seats: seat::Seats,
    /// The newest copies that were complete here and never ran.
    pub never_ran: RefCell<VecDeque<MigrationId>>,
    /// Time until which homes may ask about the copies in `never_ran`.
    pub asked_until: Cell<Option<Instant>>,
}

impl Host {
    /// Returns when each guest has had a heartbeat from its home since this call, or is gone.
    pub async fn await_heartbeats(&self) {
        /// A home that has given a guest up may still deliver old heartbeats, followed by the end of the connection.
        const SETTLING: std::time::Duration = std::time::Duration::from_millis(200);
        let (start, mut are_heard) = (boot_time(), false);
        while !are_heard {
            are_heard = self.guests.borrow().values().all(|guest| guest.pulse.last_heard() > start);
            tokio::time::sleep(SETTLING).await;
        }
    }

    /// Creates a host without guests.
    pub fn new(home: Rc<Home>) -> Self {
        let node = home.node.clone();
        let never_ran = predecessors::never_ran(&node.predecessors.borrow());
        Self {
            guests: Watched::new(BTreeMap::new(), &node.changed),
            copies: RefCell::default(),
            environments: Default::default(),
            seats: Default::default(),
            never_ran: RefCell::new(never_ran),
            asked_until: Cell::default(),
            node,
            home,
        }
    }

    /// Adds a guest to the node's list, or to that of the checkpoints.
    fn register(&self, guest: Guest, is_checkpoint: bool) {
        let group = guest.stamp.group;
        if is_checkpoint {
            self.copies.borrow_mut().insert(group, guest);
            return;
        }
        self.guests.borrow_mut().insert(group, guest);
        if let Some(Err(error)) = self.node.routes.as_ref().map(|routes| routes.add(group)) {
            tracing::error!(group, "other nodes cannot reach a guest: {error}");
        }
    }

    /// Removes the guest from the node's list, unless a later epoch has replaced it.
    fn unregister(&self, stamp: MigrationId) {
        let mut guests = self.guests.borrow_mut();
        if guests.get(&stamp.group).is_some_and(|guest| guest.stamp == stamp) {
            guests.remove(&stamp.group);
        }
        let mut copies = self.copies.borrow_mut();
        if copies.get(&stamp.group).is_some_and(|copy| copy.stamp == stamp) {
            copies.remove(&stamp.group);
        }
    }

    /// Records that a copy was dropped before it ran. Its home needs up to one lease period to notice the lost link, and then asks for another one.
    fn note_never_ran(&self, stamp: MigrationId, lease: Lease) {
        self.asked_until.set(self.asked_until.get().max(Some(Instant::now() + 2 * lease.home())));
        let mut known = self.never_ran.borrow_mut();
        if known.len() >= MAX_NEVER_RAN {
            known.pop_front();
        }
        known.push_back(stamp);
    }
}

/// State of a guest that other tasks can read.
#[derive(Debug, Clone)]
pub struct Info {
    /// Name of its home node.
    pub home: String,
    /// Pid in this node's namespace, once the guest runs.
    pub outer_pid: Option<i32>,
    /// Pid of its agent, once that has been started.
    pub agent_pid: Option<i32>,
    pub(crate) since: Moment,
    /// Work done before the guest arrived.
    pub(crate) work_before_s: f64,
    pub(crate) age_before_s: f64,
    pub(crate) share_before: Share,
    pub(crate) memory_bytes: u64,
    pub(crate) needs: Needs,
    /// `needs` as last measured.
    pub(crate) features: Features,
    /// Its first process runs here.
    pub(crate) running: bool,
    /// It has started here; its first process may have exited since.
    pub(crate) has_arrived: bool,
    pub(crate) postcopy: Option<local::PostCopyEnd>,
}

/// Handle of a guest task.
pub struct Guest {
    pub(crate) stamp: MigrationId,
    /// Node that may send its images.
    pub(crate) source: String,
    /// Event queue of the task.
    pub events: mpsc::Sender<Event>,
    /// State of the guest.
    pub info: Rc<Watched<Info>>,
    pub(crate) freezer: Freezer,
    pub(crate) attributes: Arc<Group>,
    pub(crate) pulse: Pulse,
}

impl Guest {
    /// State for `mosixd`.
    pub fn state(&self) -> local::Guest {
        let info = self.info.borrow();
        local::Guest {
            home: info.home.clone(),
            outer_pid: info.outer_pid,
            since: info.since,
            work_before_s: info.work_before_s,
            age_before_s: info.age_before_s,
            lag_before_s: info.share_before.lag_s,
            restless: info.share_before.restless,
            memory_bytes: info.memory_bytes,
            postcopy: info.postcopy.clone(),
            needs: info.features,
            running: info.running,
        }
    }

    /// Whether the guest belongs to another home; false for a process of this home that has returned.
    pub fn is_foreign(&self, host: &Host) -> bool {
        self.info.borrow().home != host.node.identity.name()
    }
}

/// Handles home's offer of a group; `trees` are the folders of home that the group is to see. Returns when the guest has ended here.
///
/// # Errors
/// The limit of guests is reached.
pub async fn take(host: &Rc<Host>, stream: impl Connection + 'static, home: String, offer: Offer, trees: Vec<Tree>) -> Result<()> {
    take_job(host, Box::new(stream), home, offer, trees, None).await
}

/// The same for a placed job.
///
/// # Errors
/// As [`take`].
pub async fn take_job(
    host: &Rc<Host>,
    stream: Box<dyn Connection>,
    home: String,
    offer: Offer,
    trees: Vec<Tree>,
    placement: Option<Placement>,
) -> Result<()> {
    if host.guests.borrow().len() >= MAX_GUESTS {
        bail!("limit of {MAX_GUESTS} guests reached");
    }
    task::run(host.clone(), stream, home, offer, (trees, placement), None).await;
    Ok(())
}

/// Splits a process off a guest, so that it can move alone.
///
/// # Errors
/// The answer cannot be sent to home. A refusal is reported to home and is not an error.
pub async fn split_off(host: &Rc<Host>, stream: Stream, home: String, order: PartOrder) -> Result<()> {
    processes::split::run(host, stream, home, order).await
}

/// Accepts a peer channel: a guest of `home` on the node `peer` writes to a channel that a guest here reads.
///
/// # Errors
/// The reading guest is not here.
pub async fn call(host: &Host, peer: u32, home: &str, to: Inlet, number: u32, stream: Box<dyn Connection>) -> Result<()> {
    let caller = Caller { node: NodeId(peer), id: to.channel, number, stream };
    peer_connection::call(host, home, to.group, caller).await
}

/// Receives the body of an offered group.
///
/// # Errors
/// The group was not offered, or `peer` is not its source.
pub async fn receive_body(host: &Host, stamp: MigrationId, peer: &PeerName, stream: Stream) -> Result<()> {
    let events = {
        let (guests, copies) = (host.guests.borrow(), host.copies.borrow());
        let mut known = [guests.get(&stamp.group), copies.get(&stamp.group)].into_iter().flatten();
        let guest = known.find(|guest| guest.stamp == stamp).context("received images of a process that was not offered")?;
        if guest.source != peer.name {
            bail!("{} sent images that were expected from {}", peer.name, guest.source);
        }
        guest.events.clone()
    };
    let _ = events.send(ArrivalEvent::BodyStream(Box::new(stream)).into()).await;
    Ok(())
}

/// Connects home's network tunnel to a guest.
///
/// # Errors
/// The guest is not here, or `peer` is not its home.
pub async fn connect_tunnel(host: &Host, stamp: MigrationId, peer: &PeerName, stream: Stream) -> Result<()> {
    let events = {
        let guests = host.guests.borrow();
        let guest = guests
            .get(&stamp.group)
            .filter(|guest| guest.stamp == stamp)
            .context("a tunnel was requested to a process that is not on this node")?;
        if guest.info.borrow().home != peer.name {
            bail!("{} requested a tunnel to a process of another home", peer.name);
        }
        guest.events.clone()
    };
    let _ = events.send(Event::Tunnel(Box::new(stream))).await;
    Ok(())
}

/// Whether a guest is being moved here.
pub fn is_coming(host: &Host) -> bool {
    host.guests.borrow().values().any(|guest| !guest.info.borrow().has_arrived)
}

/// Asks the homes of all guests to take them back.
pub fn evict_all(host: &Host, why: &str) {
    for guest in host.guests.borrow().values().filter(|guest| guest.is_foreign(host) && !guest.events.is_closed()) {
        if guest.events.try_send(Event::Evict { why: why.to_owned() }).is_err() {
            tracing::warn!("cannot order a guest to return home");
        }
    }
}
