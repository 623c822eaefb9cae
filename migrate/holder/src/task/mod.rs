//! One task for each guest, from the offer to its end on this node.
//!
//! All events arrive as an [`Event`] in one queue ([`events`]); only data may bypass it ([`crate::channels::data_path`]). [`arrival`] executes the actions
//! of the commit protocol's state machine, [`departure`] cleans up at the end.

mod events;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Instant;

pub use events::Event;
use mosix_attributes::Attribute;
use mosix_attributes::carried::Group;
use mosix_commit::{Destination, DestinationEvent as On, DestinationState, MigrationId};
use mosix_criu::freezer::Freezer;
use mosix_model::{Record, Request};
use mosix_protocol::agent::{ClockOffsets, ToAgent, Tree};
use mosix_protocol::clock::Clocks;
use mosix_protocol::local::Moment;
use mosix_protocol::peer::{FromHolder, Lease, MAX_MESSAGE_BYTES, Offer, Process, ToHolder};
use mosix_protocol::sender::{Sender, channel};
use mosix_runtime::Node;
use mosix_runtime::agent::{Agent, Ending, OwnFiles};
use mosix_runtime::scheduler::{Departure, Reservation};
use mosix_runtime::shortcut::Shortcut;
use mosix_runtime::watched::Watched;
use mosix_sys::procfs::innermost_pid;
use mosix_transfer::{Precopy, files, span};
use mosix_wire::blocking::Breaker;
use mosix_wire::events::{Move, What};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::ReadHalf;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tracing::Instrument;

use crate::channels::data_path::{DataPath, Direct, from_home};
use crate::channels::input::Inputs;
use crate::channels::loans::{Lender, Loans};
use crate::channels::peer_channel::PeerChannels;
use crate::migration::cpu::Needs;
use crate::migration::hop::{Hop, HopOrder};
use crate::network::namespace::Network;
use crate::processes::placeholder::Placeholders;
use crate::processes::proxies::Replies;
use crate::processes::split::{Origin, Whole};
use crate::{Guest, Host, Info};

/// Queue length of a guest task, in events.
const QUEUE: usize = 512;

pub(crate) struct GuestTask {
    pub(crate) host: Rc<Host>,
    pub(crate) node: Rc<Node>,
    pub(crate) home: String,
    pub(crate) stamp: MigrationId,
    pub(crate) process: Process,
    /// Folders of its home that it is to see.
    pub(crate) trees: Vec<Tree>,
    pub(crate) request: Request,
    pub(crate) machine: Destination,
    pub(crate) events: mpsc::Sender<Event>,
    /// Lets data bypass this task.
    pub(crate) shortcut: Rc<DataPath>,
    pub(crate) to_home: Sender<FromHolder>,
    pub(crate) info: Rc<Watched<Info>>,
    pub(crate) agent: Option<Agent>,
    /// Files of a process that has returned home; kept open until the agent has taken them.
    pub(crate) own_files: OwnFiles,
    /// Set while a process returns home.
    pub(crate) returning: Option<crate::files::homecoming::Return>,
    pub(crate) peer_channels: PeerChannels,
    pub(crate) inputs: Rc<Inputs>,
    pub(crate) loans: Rc<Loans>,
    /// Home's addresses, if the guest has sockets.
    pub(crate) network: Option<Network>,
    /// The thread that receives the body.
    pub(crate) receiving: Option<Receiving>,
    /// The agent, after its socket was closed.
    pub(crate) ending: Option<Ending>,
    pub(crate) keys: Vec<(u16, String)>,
    pub(crate) lease: Lease,
    /// Time of home's last message.
    pub(crate) heard: Rc<Cell<Instant>>,
    /// Lead of home's clocks over this node's.
    pub(crate) clocks: ClockOffsets,
    pub(crate) freezer: Freezer,
    pub(crate) images_dir: PathBuf,
    /// Set for a checkpoint: the images are saved in this folder and not restored.
    pub(crate) checkpoint_dir: Option<PathBuf>,
    /// How memory is received that is not in the images.
    pub(crate) precopy: Option<Precopy>,
    /// Pages arrive before the freeze.
    pub(crate) takes_pages: bool,
    /// Pid on this node of the CRIU that waits for the pages.
    pub(crate) waiting_pid: Option<i32>,
    /// Receivers of the waiting CRIU's answers, in order.
    pub(crate) memory_orders: VecDeque<SyncSender<Result<u64, String>>>,
    /// The hop under way.
    pub(crate) hop: Option<Hop>,
    pub(crate) attributes: Arc<Group>,
    /// Attributes that the guest's threads must set themselves once they run.
    pub(crate) own_attributes: BTreeMap<i32, Vec<Attribute>>,
    /// Reserved room, until the guest runs.
    pub(crate) reservation: Option<Reservation>,
    /// This node's load record at the admission or refusal.
    pub(crate) record: Option<Record>,
    /// While set, the guest counts towards the next node's load.
    pub(crate) departure: Option<Departure>,
    /// Time of this node's request for a hop.
    pub(crate) wished: Option<Instant>,
    /// All memory has arrived; a guest cannot be dumped before.
    pub(crate) filled: bool,
    /// A hop that waits until the guest is complete.
    pub(crate) hop_waits: Option<HopOrder>,
    /// Set if the group was split off another guest and has not left yet.
    pub(crate) origin: Option<Origin>,
    pub(crate) placeholders: Placeholders,
    /// Sender for signals to home's other processes.
    pub(crate) replies: Option<Replies>,
    /// Policy keys of processes that this node wants elsewhere, until home has answered.
    pub(crate) wishes: BTreeSet<u64>,
    /// Home has cancelled the move, and will not ask what became of the copy.
    pub(crate) is_aborted: bool,
    /// Cloned while one of the guest's processes is being split off.
    pub(crate) hold: Arc<()>,
    pub(crate) over: bool,
}

/// A thread that receives a body.
pub(crate) struct Receiving {
    pub(crate) breaker: Breaker,
    /// Carries no messages; closed when the thread ends.
    pub(crate) end: std::sync::mpsc::Receiver<()>,
}

/// Runs until the guest has ended or moved on, or was not taken. With an `origin` the group is already here.
pub(crate) async fn run(host: Rc<Host>, stream: Stream, home: String, offer: Offer, trees: Vec<Tree>, origin: Option<Origin>) {
    let clocks = offer.clocks.ahead_of(&Clocks::now());
    let stamp = offer.stamp;
    let span = span(stamp);
    let is_known = host.guests.borrow().get(&stamp.group).is_some_and(|guest| guest.stamp.epoch >= stamp.epoch);
    if is_known {
        return tracing::warn!(group = stamp.group, "an offer for a group that is here already");
    }
    // The cgroup of a split-off group is below that of its guest, which therefore remains while the group may return.
    let parent = origin.as_ref().map_or_else(|| host.node.cgroup_for(&home), |origin| origin.whole.freezer.dir());
    let freezer = match Freezer::create(parent.join(format!("guest-{:x}-{}", stamp.group, stamp.epoch))) {
        Ok(freezer) => freezer,
        Err(error) => return tracing::error!("no guest can be taken: {error}"),
    };
    let (events, mut queue) = mpsc::channel(QUEUE);
    let (to_home, outgoing) = channel();
    let mut run = GuestTask { trees, ..GuestTask::new(host, home, offer, clocks, freezer, events, to_home) };
    let (reader, writer) = tokio::io::split(stream);
    let writer_task = outgoing.write(writer, FromHolder::Beat, run.lease.beat());
    // The loss of the stream is noticed when reading.
    let writer_task = tokio::task::spawn_local(async move { drop(writer_task.await) });
    let reader_task = listen(reader, run.lease, run.heard.clone(), (run.events.clone(), run.shortcut.clone()), writer_task.abort_handle());
    let reader_task = tokio::task::spawn_local(reader_task);
    match origin {
        Some(origin) => run.start_as_part(origin),
        None => run.step(On::Offer).instrument(span.clone()).await,
    }
    while !run.over {
        run.shortcut.open(Some(run.direct()));
        let Some(event) = queue.recv().await else { break };
        run.shortcut.close();
        run.take(event).instrument(span.clone()).await;
    }
    queue.close();
    while let Ok(event) = queue.try_recv() {
        // Otherwise the policy would wait for an answer forever.
        if let Event::WishPart { key, .. } = event {
            run.wishes.insert(key);
        }
    }
    drop(queue);
    run.clean_up(writer_task).await;
    // Home must close first: closing a connection on which it still sends causes a reset, which discards data that home has not read yet.
    let _ = reader_task.await;
}

/// Reads until home closes the stream, is silent, or is lost. Messages that arrive after the guest's end are dropped.
async fn listen(
    mut reader: ReadHalf<Stream>,
    lease: Lease,
    heard: Rc<Cell<Instant>>,
    (events, shortcut): (mpsc::Sender<Event>, Rc<DataPath>),
    writer_task: AbortHandle,
) {
    let why = loop {
        let message = tokio::time::timeout(lease.guest(), frame::read_frame(&mut reader, MAX_MESSAGE_BYTES)).await;
        if message.is_ok() {
            heard.set(Instant::now());
        }
        match message {
            Ok(Ok(ToHolder::Beat)) => {}
            Ok(Ok(message)) => {
                if let Some(event) = from_home(&shortcut, message) {
                    let _ = events.send(event).await;
                }
            }
            Ok(Err(error)) => break error.to_string(),
            Err(_) => {
                // The guest task may be waiting to send to home, and would not receive this event before TCP gives up.
                writer_task.abort();
                break format!("home is silent for {} ms", lease.guest().as_millis());
            }
        }
    };
    let _ = events.send(Event::LinkLost(why)).await;
}

impl GuestTask {
    /// Registers the guest.
    fn new(
        host: Rc<Host>,
        home: String,
        offer: Offer,
        clocks: ClockOffsets,
        freezer: Freezer,
        events: mpsc::Sender<Event>,
        to_home: Sender<FromHolder>,
    ) -> Self {
        let node = host.node.clone();
        let Offer { stamp, source, request, process, lease, .. } = offer;
        let info = Info {
            home: home.clone(),
            outer_pid: None,
            agent_pid: None,
            since: Moment::now(),
            work_before_s: process.work_s,
            age_before_s: process.age_s,
            share_before: process.share.checked(),
            memory_bytes: request.memory_bytes,
            needs: Needs::new(request.needs, node.features, freezer.clone()),
            features: request.needs,
            running: false,
            has_arrived: false,
        };
        let info = Rc::new(Watched::new(info, &node.changed));
        let attributes = mosix_runtime::attributes::of_guest(&node, &home);
        let (freezer_copy, attributes_copy) = (freezer.clone(), attributes.clone());
        let handle =
            Guest { stamp, source, events: events.clone(), info: info.clone(), freezer: freezer_copy, attributes: attributes_copy };
        let checkpoint_dir =
            host.home.saving.borrow().get(&stamp.group).map(|(_, dir)| dir.clone()).filter(|_| home == node.identity.name());
        if checkpoint_dir.is_some() {
            host.copies.borrow_mut().insert(stamp.group, handle);
        } else {
            host.guests.borrow_mut().insert(stamp.group, handle);
            if let Some(Err(error)) = node.routes.as_ref().map(|routes| routes.add(stamp.group)) {
                tracing::error!(group = stamp.group, "other nodes cannot reach a guest: {error}");
            }
        }
        Self {
            images_dir: node.images_dir("guest", stamp.group, stamp.epoch),
            // The images of a checkpoint must contain all memory.
            precopy: node.precopy().ok().filter(|_| checkpoint_dir.is_none()),
            checkpoint_dir,
            node,
            host,
            home,
            stamp,
            process,
            trees: Vec::new(),
            request,
            machine: Destination::new(stamp.group, stamp.epoch.saturating_sub(1)),
            shortcut: Shortcut::new(events.clone()),
            events,
            to_home,
            info,
            agent: None,
            own_files: OwnFiles::new(),
            returning: None,
            peer_channels: PeerChannels::default(),
            inputs: Rc::default(),
            loans: Rc::default(),
            network: None,
            receiving: None,
            ending: None,
            keys: Vec::new(),
            lease: lease.checked(),
            heard: Rc::new(Cell::new(Instant::now())),
            clocks,
            freezer,
            takes_pages: false,
            waiting_pid: None,
            memory_orders: VecDeque::new(),
            hop: None,
            attributes,
            own_attributes: BTreeMap::new(),
            reservation: None,
            record: None,
            departure: None,
            wished: None,
            filled: false,
            hop_waits: None,
            origin: None,
            placeholders: Placeholders::default(),
            replies: None,
            wishes: BTreeSet::new(),
            is_aborted: false,
            hold: Arc::default(),
            over: false,
        }
    }

    /// State for data that bypasses this task. Output cannot bypass it while a peer channel takes some of it.
    fn direct(&self) -> Direct {
        Direct { home: self.peer_channels.has_no_outputs().then(|| self.to_home.clone()), inputs: self.inputs.clone() }
    }

    fn start_as_part(&mut self, origin: Origin) {
        self.take_attributes(origin.whole.attributes.split());
        self.machine = Destination::of_holder(self.stamp.group);
        self.filled = true;
        if let Err(error) = self.begin_part(origin) {
            tracing::warn!(group = self.stamp.group, "a part of a guest cannot be sent on: {error:#}");
            self.over = true;
        }
    }

    /// Describes the guest for a process that is to be split off. `None`: not possible now.
    fn whole(&self) -> Option<Whole> {
        if !self.filled || self.hop.is_some() {
            return None;
        }
        Some(Whole {
            init: self.init()?,
            freezer: self.freezer.clone(),
            keys: self.keys.clone(),
            process: self.process.clone(),
            request: self.request.clone(),
            clocks: self.clocks,
            needs: self.info.borrow().needs.now(),
            attributes: self.attributes.clone(),
            events: self.events.clone(),
            hold: self.hold.clone(),
        })
    }

    /// Pid 1 of the guest's namespaces.
    pub(crate) fn init(&self) -> Option<i32> {
        self.agent.as_ref().and_then(Agent::init)
    }

    pub(crate) fn freezer(&self) -> &Freezer {
        &self.freezer
    }

    async fn agent_gone(&mut self) {
        if self.agent.is_none() {
            return;
        }
        if self.origin.is_some() && self.has_been_sent() {
            // The next node has everything, so the agent is not needed any more, whatever home decides.
            return self.dismiss_agent();
        }
        self.dismiss_agent();
        match self.machine.state() {
            DestinationState::Running => {
                self.step(On::GuestEnded).await;
                self.over = true;
            }
            DestinationState::Starting => {
                // The guest may have run, and nothing of it is left, so home must not wait for it.
                self.tell_home(FromHolder::Unknown).await;
                self.over = true;
            }
            _ => {
                let why = self.with_restore_log("the agent of the copy was killed");
                self.step(On::RestoreFailed { why }).await;
            }
        }
    }

    /// The guest runs here: allows peer channels and network traffic.
    pub(crate) fn enable_direct_paths(&mut self) {
        if let Some(agent) = &self.agent {
            self.peer_channels.allow(agent.sender());
            if let Some(init) = agent.init() {
                let list = self.freezer.dir().join("cgroup.procs");
                self.loans.allow(Lender { orders: agent.sender(), init, list });
            }
        }
        if let Some(network) = &mut self.network {
            network.begin(&self.node, &self.home, self.stamp);
        }
    }

    /// A move of this guest, for the event log.
    pub(crate) fn movement(&self, id: MigrationId, from: String, to: String) -> Move {
        let Process { pid, uid, .. } = self.process;
        Move { id: id.to_string(), pid, command: self.process.comm.clone(), uid, home: self.home.clone(), from, to, why: String::new() }
    }

    fn arrived(&mut self) {
        self.enable_direct_paths();
        let name = self.node.identity.name();
        let from = self.host.guests.borrow().get(&self.stamp.group).map(|guest| guest.source.clone());
        // Home records its own event.
        if let Some(from) = from.filter(|_| self.home != name) {
            tracing::info!(comm = self.process.comm, home = self.home, from, "has come");
            self.node.scheduler.record(self.request.id, What::Arrived(self.movement(self.stamp, from, name.to_owned())));
        }
        let mut info = self.info.borrow_mut();
        (info.running, info.has_arrived) = (true, true);
        if let Some(reservation) = self.reservation.take() {
            reservation.arrived(info.memory_bytes, info.since.elapsed().as_secs_f64());
        }
        info.since = Moment::now();
        // CRIU and its helpers may still be in the cgroup.
        info.outer_pid = self.freezer.members().into_iter().find(|pid| innermost_pid(*pid) == Some(self.process.pid));
        files::discard(&self.images_dir);
    }

    /// Describes a failure for home, with the location of CRIU's log.
    fn with_restore_log(&self, why: &str) -> String {
        let (name, saved) = (self.node.identity.name(), self.images_dir.with_file_name("last-failed-restore.log"));
        match std::fs::copy(self.images_dir.join("restore.log"), &saved) {
            Ok(_) => format!("{name}: {why} (log there: {})", saved.display()),
            Err(_) => format!("{name}: {why}"),
        }
    }

    pub(crate) async fn tell_home(&self, message: FromHolder) {
        self.to_home.catch_up().await;
        self.to_home.send(&message);
    }

    pub(crate) async fn tell_agent(&self, order: ToAgent) {
        if let Some(agent) = &self.agent {
            agent.tell(order).await;
        }
    }
}

/// Orders that are delivered even while the guest is being stopped.
pub(crate) fn is_urgent(order: &ToAgent) -> bool {
    matches!(order, ToAgent::Kill)
}
