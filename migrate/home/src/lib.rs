//! Home's side: processes that were started on this node and are, or are about to be, remote.
//!
//! Each group has one *deputy task* (`deputy/`), whose work is in five modules: `migration/`, `channels/`, `files/`, `network/` and `processes/`.
//! This file has the registry and the ways to start a move.

mod channels;
mod deputy;
mod files;
mod migration;
mod network;
mod order;
mod processes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
pub use channels::stdio::TERMINAL;
pub use deputy::Event;
use files::FileEvent;
pub use files::served::Connection;
use migration::MigrationEvent;
pub use migration::checkpoint;
use migration::order::Goal;
pub use migration::order::{MoveOrder, Spent};
pub use migration::rebuild::{receive_body, receive_page_stream};
use migration::recent::Recent;
use mosix_api::control::Moved;
use mosix_attributes::amx;
use mosix_commit::MigrationId;
use mosix_eligibility::eligible::Plan;
use mosix_eligibility::facts::{self, Facts, Fingerprint};
use mosix_eligibility::judging::{JudgeError, judge_closely, parent_of};
use mosix_model::{Features, Figures, NodeId, Request, Terms};
use mosix_protocol::clock::Lead;
use mosix_protocol::local::{Moment, MoveError, Process};
use mosix_protocol::peer::Share;
use mosix_runtime::Node;
use mosix_runtime::agent::OwnFiles;
use mosix_runtime::sys::has_ended;
use mosix_runtime::trees::ScanLock;
use mosix_runtime::watched::Watched;
use mosix_sys::hold::Hold;
use mosix_transfer::failure::classify;
pub use network::{Holders, Link, lanes, serve_all as serve_network, socket as network_socket, steering, vouch};
pub use processes::kills::serve as serve_kills;
pub use processes::orphans::replace_root;
use processes::process_list::Processes;
pub use processes::settings;
use processes::settings::Mirrors;
use processes::split::{SplitRequest, split_and_move};
use tokio::sync::{mpsc, oneshot};

/// Queue length of a deputy task, in events. Output is bounded by credits, and signals coalesce in the kernel.
const QUEUE: usize = 512;
/// Time that [`own_files`] waits for a busy deputy.
const FILES_TIMEOUT: Duration = Duration::from_secs(1);

/// State of this home: its processes that are or were remote, and the services that it runs for them.
pub struct Home {
    /// The node on which this shim runs.
    pub node: Rc<Node>,
    /// Deputy handles, by pid.
    pub deputies: Watched<BTreeMap<i32, Deputy>>,
    /// Deputies of groups that are being split off and have no stubs of their own yet, by group number.
    splitting: RefCell<BTreeMap<u64, mpsc::Sender<Event>>>,
    /// Current holders of the groups with network sockets.
    pub(crate) holders: Holders,
    /// This home's process list, as shown to guests.
    processes: Processes,
    /// Settings of stubs and of their processes.
    mirrors: Mirrors,
    scans: ScanLock,
    /// Cached comparisons of directory trees for placed jobs, by the mount table.
    recent_trees: Recent<String, Vec<mosix_protocol::agent::Tree>>,
    /// The programs, by device and inode, whose libraries other nodes have been found to have.
    recent_programs: Recent<(u64, u64), ()>,
    seats: files::seats::Seats,
    offered: files::environment::Offered,
    /// File contents that the caches of other nodes have.
    sent: RefCell<mosix_files::node_cache::Sent>,
    /// The same for `/usr`, from its first use on.
    sent_system: RefCell<Option<mosix_files::node_cache::Sent>>,
    /// Groups that wait in a call which excludes a guest's tracer.
    untraced: RefCell<BTreeSet<u64>>,
    /// Checkpoints in progress: request id and image directory, by group.
    pub saving: RefCell<BTreeMap<u64, (u64, PathBuf)>>,
}

impl Home {
    /// Creates a home without remote processes.
    pub fn new(node: &Rc<Node>) -> Self {
        Self {
            deputies: Watched::new(BTreeMap::new(), &node.changed),
            splitting: RefCell::default(),
            holders: Holders::default(),
            processes: Processes::default(),
            mirrors: Mirrors::default(),
            scans: ScanLock::default(),
            recent_trees: Recent::default(),
            recent_programs: Recent::default(),
            seats: Default::default(),
            offered: Default::default(),
            sent: RefCell::default(),
            sent_system: RefCell::default(),
            untraced: RefCell::default(),
            saving: RefCell::default(),
            node: node.clone(),
        }
    }
}

/// Public state of a group of this home.
#[derive(Debug, Clone)]
pub struct Info {
    /// Group number, unique in the cluster.
    pub group: u64,
    /// The process from which all others descend. `rss_bytes` refers to its body.
    pub(crate) root: i32,
    /// Current node of the body.
    pub(crate) node: NodeId,
    /// The home body is a stub: the body is at `node`, which may be this node.
    pub(crate) is_stub: bool,
    pub(crate) since: Moment,
    pub(crate) born: Instant,
    pub(crate) work_s: f64,
    pub(crate) traced_s: f64,
    pub(crate) calls: CallSummary,
    pub(crate) rss_bytes: u64,
    /// Fairness account as of the last move, with later updates from the holder.
    pub(crate) share: Share,
    /// CPU features that the group may use.
    pub(crate) needs: Features,
    /// Lead of the guest's clocks over home's.
    pub(crate) clock_lead: Lead,
    pub(crate) moves: u32,
    pub(crate) moving: bool,
    /// The root is stopped.
    pub(crate) stopped: bool,
    pub(crate) stopped_children: std::collections::BTreeSet<i32>,
    /// The holder has been told that the cgroup of its stubs is frozen.
    pub(crate) is_frozen: bool,
    /// As it was when the group got home's network.
    pub(crate) packet_filter: Option<mosix_eligibility::site::PacketFilter>,
    pub(crate) homecoming: migration::rebuild::fallback::History,
    /// For a job of a burst, which was held at its start: its fingerprint before its plan was made.
    pub(crate) placed: Option<Fingerprint>,
}

/// A guest's requests to home.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallSummary {
    pub(crate) total: u64,
    /// The file or pipe that most of the recent requests concerned.
    pub(crate) busiest: Option<String>,
}

impl Info {
    /// Whether the body here may be frozen, or is about to be.
    pub(crate) fn is_moving(&self) -> bool {
        self.moving || !self.is_stub
    }
}

/// A process with the handle of its group's deputy task.
pub struct Deputy {
    /// Event queue of the deputy task.
    pub events: mpsc::Sender<Event>,
    /// State of the group, shared by all its members.
    pub info: Rc<Watched<Info>>,
    pub(crate) comm: String,
    pub(crate) uid: u32,
}

impl Deputy {
    /// The state of member `pid` as reported to `mosixd`.
    pub fn state_of(&self, pid: i32) -> Process {
        let info = self.info.borrow();
        Process { stopped: if pid == info.root { info.stopped } else { info.stopped_children.contains(&pid) }, ..self.state() }
    }

    /// The same for a member that stops with the root.
    pub fn state(&self) -> Process {
        let info = self.info.borrow();
        Process {
            group: info.group,
            root: info.root,
            node: info.node,
            is_stub: info.is_stub,
            since: info.since,
            work_s: info.work_s,
            traced_s: info.traced_s,
            calls: info.calls.total,
            busiest: info.calls.busiest.clone(),
            rss_bytes: info.rss_bytes,
            needs: info.needs,
            moves: info.moves,
            moving: info.moving,
            stopped: info.stopped,
            not_rebuilt: info.homecoming.refusal.as_ref().map(|error| error.why.clone()),
            comm: self.comm.clone(),
            uid: self.uid,
        }
    }
}

/// How long a manual move waits for other processes of the same tree that are just leaving home. The end of a move is reported before all
/// of home has recorded it. If the wait takes longer, the user gets an error.
pub(crate) const TREE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a new child to call exec. A process that shares its memory for longer is not between vfork and exec.
const EXEC_TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A move that `mosixd` orders.
pub struct Wanted {
    /// The process to move, with its descendants.
    pub pid: i32,
    /// The node to move it to.
    pub target: NodeId,
    /// Admission request for the target.
    pub request: Request,
    /// Work and lag so far; used only for the first move.
    pub spent: Spent,
}

/// Moves a process of this home; resolves when it runs on the target. Stage descriptions are sent to `progress`.
///
/// # Errors
/// The process has ended or cannot move, the target refuses it, or the move fails.
pub async fn move_process(
    home: &Rc<Home>,
    Wanted { pid, target, request, spent }: Wanted,
    progress: Option<mpsc::UnboundedSender<String>>,
) -> Result<Moved, MoveError> {
    let _boost = mosix_sys::priority::Boost::begin();
    let events = match handle_of(home, pid) {
        Some(events) if is_remote_non_root(home, pid) => {
            return split_and_move(home, events, SplitRequest { pid, target, request, progress }).await;
        }
        Some(events) => events,
        None => adopt_for_move(home, pid, request.manual).await.map_err(|error| match has_ended(pid) {
            true => MoveError::gone(format!("{error:#}")),
            false => classify(&error),
        })?,
    };
    let (reply, answer) = oneshot::channel();
    let order = MoveOrder { spent, progress, ..MoveOrder::new(target, request, Goal::Move(reply)) };
    let _ = events.send(Event::Migration(MigrationEvent::Ordered(order))).await;
    answer.await.map_err(|_| deputy_has_ended(pid))?
}

/// The error for an order that the deputy of this process has not taken any more.
fn deputy_has_ended(pid: i32) -> MoveError {
    match has_ended(pid) {
        true => MoveError::gone("the process has just ended"),
        false => MoveError::transient("the process is being moved already; try again in a moment"),
    }
}

/// Checks whether a process that runs at home can move. Runs in a thread of its own, because leases must be renewed meanwhile.
async fn plan_of(home: &Home, pid: i32) -> Result<(Plan, Facts)> {
    let asked = Instant::now();
    loop {
        let stubs = stubs(home);
        match tokio::task::spawn_blocking(move || judge_closely(pid, &stubs, &[])).await? {
            Err(JudgeError::Stays { is_brief: true, .. }) if asked.elapsed() < EXEC_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => return Ok(result?),
        }
    }
}

/// Repeats the check for the process of an earlier plan, unless it is held. The dump checks it in any case.
async fn plan_again(home: &Home, before: &Plan) -> Result<Plan> {
    let (stubs, pid, before) = (stubs(home), before.root.pid, before.clone());
    let check = move || match Hold::find(pid).is_some_and(|hold| hold.is_asleep()) && before.others.is_empty() {
        true => Ok(before),
        false => judge_closely(pid, &stubs, &before.channels).map(|(plan, _)| plan),
    };
    Ok(tokio::task::spawn_blocking(check).await??)
}

/// Pids of all stubs. They stand for remote processes, and do not count as members of the process trees that contain them.
pub(crate) fn stubs(home: &Home) -> BTreeSet<i32> {
    home.deputies.borrow().iter().filter(|(_, deputy)| deputy.info.borrow().is_stub).map(|(pid, _)| *pid).collect()
}

/// Whether any process of this home is being moved.
pub fn is_moving(home: &Home) -> bool {
    home.deputies.borrow().values().any(|deputy| deputy.info.borrow().is_moving())
}

/// Whether the process is remote as a member of a group, but not as its root: it was moved with the others or started remotely.
fn is_remote_non_root(home: &Home, pid: i32) -> bool {
    home.deputies.borrow().get(&pid).is_some_and(|deputy| {
        let info = deputy.info.borrow();
        info.is_stub && info.root != pid
    })
}

fn handle_of(home: &Home, pid: i32) -> Option<mpsc::Sender<Event>> {
    Some(home.deputies.borrow().get(&pid)?.events.clone())
}

/// Admission request for a process that returns home because its holder evicts it: only free memory counts.
fn request_to_come_home(node: &Node, info: &Info, epoch: u32) -> Request {
    Request {
        id: info.group << 32 | u64::from(epoch),
        // Describes the source as a node without free memory, which is how the target should treat it.
        source: Figures { node: info.node, speed: 1.0, cpus: 1, committed: 0, memory_total_bytes: 1, memory_used_bytes: 1 },
        home: node.id(),
        cpus: 1,
        memory_bytes: info.rss_bytes,
        kappa: 0.0,
        manual: true,
        needs: info.needs,
        apart_here: 0.0,
        apart_there: 0.0,
        terms: Terms::Room,
    }
}

/// Passes a file-service connection from `peer`, the present or next holder of a group, to the group's deputy.
///
/// # Errors
/// This shim has no deputy for the group.
pub async fn serve_files(home: &Home, stamp: MigrationId, peer: String, stream: Box<dyn Connection>) -> Result<()> {
    let _ = deputy_of(home, stamp)?.send(Event::File(FileEvent::Connected(stamp, peer, stream))).await;
    Ok(())
}

/// Opens the served regular files of a guest that returns home. Empty if this shim does not have its deputy, or the deputy does not answer in time.
pub async fn own_files(home: &Home, stamp: MigrationId) -> OwnFiles {
    let Ok(deputy) = deputy_of(home, stamp) else { return OwnFiles::new() };
    let (reply, files) = oneshot::channel();
    let ask = async {
        deputy.send(Event::File(FileEvent::OwnFiles(reply))).await.ok()?;
        files.await.ok()
    };
    // Without these descriptors the guest uses the file service.
    tokio::time::timeout(FILES_TIMEOUT, ask).await.ok().flatten().unwrap_or_default()
}

/// Brings a group home that waits in a call which only home can run.
///
/// # Errors
/// It stays where it is, for this reason.
pub async fn recall(home: &Home, stamp: MigrationId, call: mosix_protocol::agent::HeldCall) -> Result<(), String> {
    let Ok(deputy) = deputy_of(home, stamp) else {
        let why = "home has no stub of any process of its group";
        migration::recall::note_failed_recall(&home.node, call.caller.unwrap_or(0), &call, why);
        return Err(why.into());
    };
    let is_untraced = call.excludes_tracer && home.untraced.borrow_mut().insert(stamp.group);
    let result = migration::recall::recall(&deputy, call).await;
    if is_untraced {
        home.untraced.borrow_mut().remove(&stamp.group);
    }
    result
}

/// Whether the group is being recalled for a call that excludes a guest's tracer.
pub fn excludes_tracer(home: &Home, group: u64) -> bool {
    home.untraced.borrow().contains(&group)
}

/// Tells home's end of the served trees that the agent with this PID is about to restore a group here. `None` if this shim does not have its deputy, or the
/// deputy does not answer in time.
pub async fn homecoming(home: &Home, stamp: MigrationId, agent: i32) -> Option<mosix_files::trees::Homecoming> {
    let (deputy, (reply, answer)) = (deputy_of(home, stamp).ok()?, oneshot::channel());
    let ask = async {
        deputy.send(Event::File(FileEvent::Homecoming(agent, reply))).await.ok()?;
        answer.await.ok()
    };
    tokio::time::timeout(FILES_TIMEOUT, ask).await.ok().flatten()
}

/// Whether this shim has the deputy of a group.
pub fn has(home: &Home, stamp: MigrationId) -> bool {
    deputy_of(home, stamp).is_ok()
}

fn deputy_of(home: &Home, stamp: MigrationId) -> Result<mpsc::Sender<Event>> {
    let deputies = home.deputies.borrow();
    let deputy = deputies.values().find(|deputy| deputy.info.borrow().group == stamp.group).map(|deputy| deputy.events.clone());
    deputy.or_else(|| home.splitting.borrow().get(&stamp.group).cloned()).context("files were requested for an unknown process")
}

/// As [`adopt`], for a process that is about to leave home.
async fn adopt_for_move(home: &Rc<Home>, pid: i32, may_wait: bool) -> Result<mpsc::Sender<Event>> {
    facts::check_size(pid).map_err(|error| anyhow!("{error}"))?;
    adopt(home, pid, may_wait).await
}

/// Starts the deputy task of a process that has not been moved before.
async fn adopt(home: &Rc<Home>, pid: i32, may_wait: bool) -> Result<mpsc::Sender<Event>> {
    let mut tree = facts::descendants(pid).map_err(|error| anyhow!("{error}"))?;
    let members = tree.clone();
    // An ancestor may be moving right now, and would take this process along.
    tree.extend(std::iter::successors(parent_of(pid), |pid| parent_of(*pid)));
    let asked = Instant::now();
    while may_wait && tree.iter().any(|member| is_leaving(home, *member)) && asked.elapsed() < TREE_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    refuse_moving(home, pid, tree)?;
    // `mosixd` may have mounted overlays during a rebuild. They would still show the stub, and its tracer.
    members.into_iter().filter(|member| !home.deputies.borrow().contains_key(member)).for_each(mosix_sys::procfs::remove_overlays);
    let of_held =
        move || Hold::find(pid).filter(|hold| hold.precedes_program() || hold.is_asleep()).and_then(|_| Fingerprint::of(pid).ok());
    let placed = tokio::task::spawn_blocking(of_held).await?;
    let (plan, facts) = plan_of(home, pid).await?;
    // CRIU checks this too, but only after the memory has been copied. A held job has not run yet.
    if amx::is_available() && placed.is_none() {
        let members: Vec<i32> = plan.members().map(|member| member.pid).collect();
        if let Some(reason) = tokio::task::spawn_blocking(move || amx::reason_to_stay(members)).await? {
            bail!("{} (process {pid}) stays here: {reason}", facts.comm);
        }
    }
    // Another request for this process, or for one of its tree, may have arrived during the check.
    if let Some(events) = handle_of(home, pid) {
        return Ok(events);
    }
    refuse_moving(home, pid, plan.members().map(|member| member.pid))?;
    if home.node.closing.get() {
        bail!("this shim is stopping");
    }
    let (events, queue) = mpsc::channel(QUEUE);
    let group = home.node.new_group();
    let info = Info {
        group,
        root: plan.root.pid,
        node: home.node.id(),
        is_stub: false,
        since: Moment::now(),
        born: Instant::now().checked_sub(Duration::from_millis(facts.age_ms)).unwrap_or_else(Instant::now),
        work_s: 0.0,
        traced_s: 0.0,
        calls: CallSummary::default(),
        rss_bytes: plan.memory_bytes(),
        share: Share::default(),
        needs: home.node.features,
        clock_lead: Lead::at_home(plan.root.pid).context("cannot read the clocks of the process")?,
        moves: 0,
        is_frozen: false,
        packet_filter: None,
        moving: false,
        stopped: false,
        stopped_children: Default::default(),
        homecoming: Default::default(),
        placed,
    };
    home.node.routes.iter().try_for_each(|routes| routes.add(group)).context("the state directory cannot be written")?;
    let info = Rc::new(Watched::new(info, &home.node.changed));
    register(home, &plan, &events, &info);
    tokio::task::spawn_local(deputy::run(home.clone(), plan, info, events.clone(), queue, None));
    Ok(events)
}

/// Whether the process is leaving home, or has only just arrived at its target.
fn is_leaving(home: &Home, pid: i32) -> bool {
    home.deputies.borrow().get(&pid).is_some_and(|deputy| !deputy.info.borrow().is_stub)
}

/// Fails if a process of the tree is being moved. Remote processes are no obstacle: their stubs move along.
fn refuse_moving(home: &Home, pid: i32, tree: impl IntoIterator<Item = i32>) -> Result<()> {
    for member in tree {
        if is_leaving(home, member) {
            let why = format!("process {pid} stays here: process {member} of its tree is being moved separately; try again in a moment");
            bail!(MoveError::transient(why));
        }
    }
    Ok(())
}

/// Registers the current members of a group.
pub(crate) fn register(home: &Home, plan: &Plan, events: &mpsc::Sender<Event>, info: &Rc<Watched<Info>>) {
    unregister(home, info.borrow().group);
    let mut deputies = home.deputies.borrow_mut();
    for member in plan.members() {
        let deputy = Deputy { events: events.clone(), info: info.clone(), comm: member.comm.clone(), uid: member.uid };
        deputies.insert(member.pid, deputy);
    }
}

/// Unregisters all members of a group.
pub(crate) fn unregister(home: &Home, group: u64) {
    home.deputies.borrow_mut().retain(|_, deputy| deputy.info.borrow().group != group);
}
