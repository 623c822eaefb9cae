//! One task for each group of this home that moves (a process with all its descendants, usually a single process): home's part of the
//! commit protocol, and the relay between home and guest.
//!
//! All events arrive as an [`Event`] in one queue ([`inbox`]). The protocol's state machine (`mosix_commit::Coordinator`) decides on those that
//! concern a move. The rest is relayed: the stub's signals and home's input to the guest, the guest's output and exit status to home. While
//! the body is frozen, messages for it are kept, and delivered to whichever node has it afterwards.

pub(crate) mod inbox;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox::Inbox;
use mosix_commit::{Coordinator, Event as On, MigrationId, State};
use mosix_eligibility::eligible::{Descriptor, Plan};
use mosix_model::{NodeId, Record};
use mosix_protocol::agent::{End, FromAgent, Kin, Patience, ToAgent};
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::{FromHolder, Share, ToHolder};
use mosix_runtime::Node;
use mosix_runtime::agent::OwnFiles;
use mosix_runtime::scheduler::Departure;
use mosix_runtime::shortcut::Shortcut;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::watched::Watched;
use mosix_transfer::failure::failure;
use mosix_transfer::send::Sent;
use mosix_wire::control::{Downtime, MemoryMode};
use tokio::sync::{Notify, mpsc, oneshot};
use tracing::{Instrument, Span};

use crate::channels::data_path::{DataPath, Direct};
use crate::channels::peer_channel::{PeerChannels, PeerMessage};
use crate::channels::stdio::{Input, Stdio};
use crate::files::calls::Calls;
use crate::files::served::{Connection, Served};
use crate::migration::body::Body;
use crate::migration::link::{Link, LinkNews};
use crate::migration::pending_messages::PendingMessages;
use crate::migration::recall;
use crate::network::Network;
use crate::processes::split::{Origin, Relative, SplitRequest, Start};
use crate::processes::split_off::{OldGroup, SplitOff, TakeoverRequest};
use crate::processes::stub_handoff::HandoffRequest;
use crate::{Home, Info, MoveOrder, Spent};

/// Time to deliver the output of a killed process. After that the deputy ends, whatever the holder does.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks whether the holder has caught up.
pub(crate) const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// Events of a deputy task.
pub enum Event {
    /// Request to move the group.
    Move(MoveOrder),
    /// Message from the holder, or a change of the link to it.
    Link(MigrationId, LinkNews),
    /// The home body is frozen and has been sent.
    Sent(MigrationId, Box<Sent>),
    /// The dump of the home body has finished. It succeeded, and the `Source` follows the body's memory; or it failed, and the body runs.
    Dumped(MigrationId, Box<Result<Option<mosix_pages::Source>, MoveError>>),
    /// The home bodies are stubs now, except for the listed ones, which were killed meanwhile; or they could not become stubs.
    Stubbed(MigrationId, Result<Vec<i32>, String>),
    /// Home has input on this channel.
    InputReady(u16),
    /// The result of reading this channel needs handling by the deputy: it is not plain data for the guest.
    Input(u16, Input),
    /// A client connects to this socket of the process.
    ClientWaiting(u16),
    /// Message from another deputy.
    Peer(PeerMessage),
    /// This process is to be split off: its new deputy needs a description of the group.
    PrepareSplit(i32, oneshot::Sender<Result<OldGroup, MoveError>>),
    /// The copy of a split-off process runs: its new deputy takes over the stubs.
    SplitCommitted(TakeoverRequest),
    /// A process that leaves home has some of this group's stubs among its descendants, and needs them handed off.
    StubHandoff(HandoffRequest),
    /// A split-off process was stopped by this signal, or continued (`None`).
    SplitStopped(i32, Option<i32>),
    /// A split-off process has ended.
    SplitExited(i32, End),
    /// These split-off processes have another deputy now, which has this event queue.
    SplitReassigned(BTreeSet<i32>, Arc<SignalQueue>),
    /// Output that took this much of the guest's credit has reached its reader.
    Written(u16, usize),
    /// This output has no reader any more.
    Broken(u16),
    /// Some of the guest's output to this served file could not be written.
    Unwritten(u16, String),
    /// The named node connects for the group's files.
    Files(MigrationId, String, Box<dyn Connection>),
    /// The guest is about to come home, and asks for its files.
    OwnFiles(oneshot::Sender<OwnFiles>),
    /// The agent with this PID is about to restore the guest at home.
    Homecoming(i32, oneshot::Sender<mosix_files::trees::Homecoming>),
    /// The shim that carries the group's network connections has ended.
    NetworkLost,
    /// The guest has closed a file that is served from home. The sender is answered when the stubs have closed it, too.
    ServedClosed(u16, oneshot::Sender<()>),
    /// The locks of the file with this inode number, which the guest has open by path, are to be delegated. The sender is answered when the stubs' own
    /// descriptors do not prevent that.
    Delegating(u64, oneshot::Sender<()>),
    /// The guest has closed these files, which it had opened by path.
    FilesClosed(Vec<Descriptor>),
    /// The target of a move has received the list of home's other processes, or sending it has failed.
    Introduced(MigrationId),
    /// No progress in this state within its time limit.
    Timeout(MigrationId, State),
    /// The original process has ended.
    BodyGone,
    /// The stub of a member was killed during an operation on it.
    Killed(i32),
    /// It is certain that the target of this epoch no longer has a copy.
    Fenced(MigrationId),
    /// This shim ends, and the process with it.
    Stop,
    /// Step of a recall.
    Recall(recall::Step),
}

pub(crate) struct DeputyTask {
    pub(crate) home: Rc<Home>,
    pub(crate) node: Rc<Node>,
    pub(crate) plan: Plan,
    pub(crate) info: Rc<Watched<Info>>,
    pub(crate) events: mpsc::Sender<Event>,
    /// Lets data bypass this task.
    pub(crate) shortcut: Rc<DataPath>,
    pub(crate) machine: Coordinator,
    /// The original body, until it is a stub.
    pub(crate) body: Option<Body>,
    /// Set during the dump of the body; aborts the sending. The dump ends with the body frozen, so the body cannot be thawed before.
    pub(crate) dumping: Option<Rc<Notify>>,
    /// Link to the node that has the guest.
    pub(crate) holder: Option<Link>,
    /// Link to the target of the current move.
    pub(crate) next: Option<Link>,
    pub(crate) order: Option<MoveOrder>,
    pub(crate) stdio: Option<Stdio>,
    /// Set if the group has sockets.
    pub(crate) network: Option<Network>,
    pub(crate) served: Option<Rc<Served>>,
    pub(crate) calls: Rc<Calls>,
    pub(crate) signal_queue: Arc<SignalQueue>,
    pub(crate) peer_channels: PeerChannels,
    /// CRIU keys of the channels at the present holder, and at the next one.
    pub(crate) keys: Vec<(u16, String)>,
    pub(crate) next_keys: Vec<(u16, String)>,
    /// Load record of a target whose policy has refused the move.
    pub(crate) refused: Option<Record>,
    /// Why the dump of the home body has failed. The state machine keeps only the text.
    pub(crate) dump_error: Option<MoveError>,
    /// While set, the body counts towards the target's load.
    pub(crate) departure: Option<Departure>,
    /// Channels that the guest has closed, but the stub has not yet.
    pub(crate) closed: BTreeSet<u16>,
    /// Files other than channels that the guest has closed, but the stub has not yet.
    pub(crate) closed_files: BTreeSet<Descriptor>,
    /// The terminal has input that the guest has not asked for yet.
    pub(crate) terminal_pending: bool,
    /// Listening sockets with clients that wait until the guest has arrived.
    pub(crate) waiting_listeners: BTreeSet<u16>,
    /// Last number given to a channel that was added while the process was remote.
    pub(crate) last_channel: u16,
    /// Messages kept for a frozen guest.
    pub(crate) pending_messages: PendingMessages,
    /// Messages that reached the holder after it had frozen the guest for a hop, and came back.
    pub(crate) late: PendingMessages,
    /// When the guest arrived at its present holder as a stopped process. That holder is about to report a stop that home already knows.
    pub(crate) came_stopped: Option<Instant>,
    /// The source of a hop is about to freeze the guest: messages sent now would arrive too late.
    pub(crate) holder_freezes: bool,
    /// The target's copy was ready before the source had reported that everything was sent.
    pub(crate) early_prepared: bool,
    /// The move whose target is being sent the list of home's other processes.
    pub(crate) introducing: Option<MigrationId>,
    /// The root process was CPU-bound when it left home.
    pub(crate) is_cpu_bound: bool,
    /// The target's copy is ready, but the commit waits until the target has the list of home's other processes.
    pub(crate) prepared_waits: bool,
    /// The state machine wants the body to become a stub, but CRIU has not released it yet.
    pub(crate) release_waits: bool,
    /// Why the body has not become a stub yet.
    pub(crate) stub_error: String,
    /// How the target can receive memory.
    pub(crate) takes: MemoryMode,
    pub(crate) frozen_at: Option<Instant>,
    pub(crate) downtime: Downtime,
    pub(crate) prepare_ms: f64,
    /// Follows the memory of the frozen body; see [`Sent`].
    pub(crate) follower: Option<mosix_pages::Source>,
    /// Live members, including remotely started ones that have a stub.
    pub(crate) alive: BTreeSet<i32>,
    /// Members of `alive` that were started remotely.
    pub(crate) forked: BTreeSet<i32>,
    /// Remotely started processes without a stub at home.
    pub(crate) unseen: BTreeSet<i32>,
    /// Remotely started processes whose stubs cannot be created before their parent's stub is continued.
    pub(crate) deferred_forks: Vec<Kin>,
    /// Messages from the holder that wait until the bodies are stubs: the first one that concerns stubs, and all later ones.
    pub(crate) early: Vec<FromAgent>,
    /// Exit status of members that have ended while their stubs still exist.
    pub(crate) exits: Vec<(i32, End)>,
    pub(crate) root_ended: bool,
    /// Limits how long these exits wait for earlier output.
    pub(crate) patience: Patience,
    /// Set if this group was split off from another one.
    pub(crate) origin: Option<Origin>,
    pub(crate) relatives: Vec<Relative>,
    pub(crate) split_off: SplitOff,
    /// When the last member was killed at home.
    pub(crate) killed_at: Option<Instant>,
    /// No process of the group runs any more.
    pub(crate) is_empty: bool,
    /// Tracing span of the current move.
    pub(crate) span: Span,
    pub(crate) over: bool,
}

/// Runs until the process has ended, or has stayed home after a failed move. With a `start`, the group is already remote.
pub(crate) async fn run(
    home: Rc<Home>,
    plan: Plan,
    info: Rc<Watched<Info>>,
    events: mpsc::Sender<Event>,
    queue: mpsc::Receiver<Event>,
    start: Option<Start>,
) {
    let mut inbox = Inbox::new(queue);
    let mut task = DeputyTask::new(home, plan, info, events, start);
    let signal_queue = task.signal_queue.clone();
    // Keeps the shim alive: there may still be output to write when no process of the group is registered any more.
    let _needed = task.node.needed.clone();
    while !task.over {
        task.shortcut.open(task.direct().filter(|_| !inbox.has_read_ahead()));
        let is_behind = task.holder.as_ref().is_some_and(Link::is_behind);
        tokio::select! {
            event = inbox.recv() => {
                task.shortcut.close();
                match event {
                    Some(Event::StubHandoff(request)) => task.hand_off_stubs(request, &mut inbox).await,
                    Some(event) => {
                        let span = task.span.clone();
                        task.take(event).instrument(span).await;
                    }
                    None => break,
                }
            }
            () = signal_queue.wait(), if !is_behind => {
                task.shortcut.close();
                // A shell should not learn of a child's end before it has received its own signal.
                let mut events = signal_queue.gather(&task.alive).await;
                events.sort_by_key(|(pid, _)| (task.forked.contains(pid), *pid));
                for (pid, event) in events {
                    task.stub_event(pid, event).await;
                }
            }
            // Split-off processes may still communicate through the rest of the group.
            () = at(task.killed_at.filter(|_| !task.split_off.live()).map(|killed| killed + DRAIN_TIMEOUT)) => task.cut_short(),
            () = at(task.patience.due()) => {}
            // Signals stay in the queue, where they merge.
            () = tokio::time::sleep(CATCH_UP_INTERVAL), if is_behind => {}
        }
        task.shortcut.close();
        task.finish_if_ended().await;
    }
    task.end().await;
}

async fn at(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}

impl DeputyTask {
    fn new(home: Rc<Home>, plan: Plan, info: Rc<Watched<Info>>, events: mpsc::Sender<Event>, start: Option<Start>) -> Self {
        let group = info.borrow().group;
        let (body, holder, keys, origin) = match start {
            Some(start) => (None, Some(start.link), start.keys, Some(start.origin)),
            None => {
                let keys = plan.channels.iter().map(|channel| (channel.id, channel.key.clone())).collect();
                (Some(Body::new(&home, &plan, group)), None, keys, None)
            }
        };
        Self {
            alive: plan.members().map(|member| member.pid).collect(),
            body,
            dumping: None,
            node: home.node.clone(),
            home,
            plan,
            info,
            shortcut: Shortcut::new(events.clone()),
            events,
            machine: Coordinator::new(group, 0),
            holder,
            next: None,
            order: None,
            stdio: None,
            network: None,
            served: None,
            calls: Rc::default(),
            signal_queue: Arc::new(SignalQueue::default()),
            peer_channels: PeerChannels::default(),
            keys,
            next_keys: Vec::new(),
            refused: None,
            dump_error: None,
            departure: None,
            closed: BTreeSet::new(),
            closed_files: BTreeSet::new(),
            terminal_pending: false,
            waiting_listeners: BTreeSet::new(),
            last_channel: 0,
            pending_messages: PendingMessages::default(),
            late: PendingMessages::default(),
            came_stopped: None,
            holder_freezes: false,
            early_prepared: false,
            introducing: None,
            is_cpu_bound: false,
            prepared_waits: false,
            release_waits: false,
            stub_error: String::new(),
            takes: MemoryMode::Images,
            frozen_at: None,
            downtime: Downtime::default(),
            prepare_ms: 0.0,
            follower: None,
            forked: BTreeSet::new(),
            unseen: BTreeSet::new(),
            deferred_forks: Vec::new(),
            early: Vec::new(),
            exits: Vec::new(),
            root_ended: false,
            patience: Patience::default(),
            origin,
            relatives: Vec::new(),
            split_off: SplitOff::default(),
            killed_at: None,
            is_empty: false,
            span: Span::none(),
            over: false,
        }
    }

    async fn end(&mut self) {
        let group = self.machine.stamp().group;
        // Without a holder there are no connections left to close.
        if let Some(network) = self.network.take().filter(|_| self.body.is_none() && self.holder.is_some() && !self.is_splitting()) {
            network.finish();
        }
        self.tell_relatives_of_all().await;
        self.close_channels();
        self.leave_body();
        super::unregister(&self.home, group);
        self.home.splitting.borrow_mut().remove(&group);
        self.home.numbers.borrow_mut().release(group);
        self.node.routes.iter().for_each(|routes| routes.drop_group(group));
        // If the group ended during a move, dropping this reports that it does not leave.
        self.departure = None;
    }

    pub(crate) async fn take(&mut self, event: Event) {
        match event {
            Event::Move(order) => self.begin(order).await,
            Event::Recall(step) => self.recall_step(step).await,
            Event::Link(stamp, LinkNews::Message(message)) => self.message(stamp, message).await,
            Event::Link(stamp, LinkNews::Lost { why }) => self.link_lost(stamp, why).await,
            Event::Sent(stamp, sent) => self.sent(stamp, sent.since, sent.record).await,
            Event::Dumped(stamp, result) => self.dumped(stamp, *result).await,
            Event::Stubbed(stamp, result) => self.stubbed(stamp, result).await,
            Event::InputReady(id) => self.input_ready(id).await,
            Event::Input(id, input) => {
                self.take_input(id, input).await;
                self.open_peer_channel(id).await;
            }
            Event::ClientWaiting(listener) => self.accept_client(listener).await,
            Event::Peer(message) => self.peer_message(message).await,
            Event::PrepareSplit(pid, reply) => drop(reply.send(self.describe_for_split(pid))),
            Event::SplitCommitted(takeover) => self.hand_over_stubs(takeover).await,
            // Arrived during a handoff of the stubs to another process of the tree that was leaving home.
            Event::StubHandoff(request) => self.retry_handoff(request),
            Event::SplitStopped(pid, signal) => self.split_stopped(pid, signal),
            Event::SplitReassigned(pids, signal_queue) => self.split_reassigned(&pids, &signal_queue),
            Event::SplitExited(pid, end) => self.split_exited(pid, end),
            Event::Written(id, bytes) => self.written(id, bytes),
            Event::Broken(id) => {
                if let Some(stdio) = &mut self.stdio {
                    stdio.close_output(id);
                }
                self.split_off.output_closed(id);
                self.tell_guest(ToAgent::Closed { id });
            }
            Event::Unwritten(id, why) => self.output_is_lost(id, &why),
            Event::Files(stamp, peer, stream) => self.serve_files(stamp, &peer, stream),
            Event::OwnFiles(reply) => {
                if let Some(served) = self.served.clone() {
                    tokio::task::spawn_local(async move { drop(reply.send(served.own_files().await)) });
                }
            }
            Event::Homecoming(agent, reply) => {
                self.served.iter().zip([reply]).for_each(|(served, reply)| served.trees().expect(agent, reply))
            }
            Event::NetworkLost => self.network_lost().await,
            Event::Delegating(inode, done) => {
                self.reduce_to_paths(inode).await;
                let _ = done.send(());
            }
            Event::ServedClosed(id, done) => {
                self.closed.insert(id);
                self.propagate_closes().await;
                let _ = done.send(());
            }
            Event::FilesClosed(files) => {
                self.closed_files.extend(files);
                self.propagate_closes().await;
            }
            Event::Introduced(stamp) => self.introduced(stamp).await,
            Event::Timeout(stamp, state) => {
                if self.machine.state() == state && self.machine.stamp() == stamp {
                    self.step(stamp, On::Timeout).await;
                }
            }
            Event::BodyGone => self.body_gone().await,
            Event::Killed(pid) if self.alive.contains(&pid) => self.was_killed(pid).await,
            Event::Killed(_) => {}
            Event::Fenced(stamp) => self.step(stamp, On::Fenced).await,
            // A body that has not left continues at home: its move is cancelled in the regular way.
            Event::Stop if self.body.is_some() && !self.may_have_left() => {
                self.step(self.machine.stamp(), On::Cancel { why: "this home's shim ends".into() }).await;
            }
            Event::Stop => self.lost("this home's shim ends").await,
        }
    }

    fn serve_files(&self, stamp: MigrationId, peer: &str, stream: Box<dyn Connection>) {
        let has = |link: &Option<Link>| link.as_ref().is_some_and(|link| link.epoch == stamp.epoch);
        // A small process may have arrived before its target has opened this stream.
        let target = if has(&self.next) {
            self.order.as_ref().map(|order| order.target)
        } else {
            has(&self.holder).then(|| self.info.borrow().node)
        };
        if target.is_none_or(|target| self.node.name_of(target) != peer) {
            return tracing::warn!(group = stamp.group, "{peer} asks for files of a process that it was not offered");
        }
        if let Some(served) = self.served.clone() {
            tokio::task::spawn_local(served.serve(stream));
        }
    }

    /// Returns the data path if data may bypass this task, which requires the group to be at rest with its holder. Data may not bypass it while
    /// something must happen between two messages: the bodies become stubs, or a peer channel opens.
    fn direct(&self) -> Option<Direct> {
        let is_steady = self.machine.at_rest() && self.body.is_none() && self.early.is_empty() && !self.peer_channels.are_opening();
        let (holder, stdio) = (self.holder.as_ref()?, self.stdio.as_ref()?);
        is_steady.then(|| stdio.data_path(holder.sender()))
    }

    pub(crate) fn tell_next(&self, message: ToHolder) {
        if let Some(link) = &self.next {
            link.send(message);
        }
    }

    pub(crate) fn is_frozen(&self) -> bool {
        match self.machine.state() {
            State::Running | State::Done | State::Offered | State::Releasing => false,
            State::Accepted => self.holder_freezes,
            _ => true,
        }
    }

    /// Sends to the holder of the guest; keeps the message while the guest is frozen.
    pub(crate) fn tell_guest(&mut self, message: ToAgent) {
        let frozen = self.is_frozen();
        match &self.holder {
            Some(holder) if !frozen => holder.send(ToHolder::Agent(message)),
            _ => self.pending_messages.push(message),
        }
    }

    pub(crate) fn tell_holder(&self, message: ToHolder) {
        if let Some(holder) = &self.holder {
            holder.send(message);
        }
    }

    async fn message(&mut self, stamp: MigrationId, message: FromHolder) {
        match message {
            FromHolder::Accepted { keys, record, takes } => {
                self.node.scheduler.heard(record);
                self.next_keys = keys;
                self.takes = takes;
                self.step(stamp, On::Accepted).await;
            }
            FromHolder::Refused { why, record } => {
                self.node.scheduler.heard(record.clone());
                self.refused = Some(record);
                self.step(stamp, On::Refused { why }).await;
            }
            FromHolder::Prepared => self.prepared(stamp).await,
            FromHolder::Done => self.step(stamp, On::Done).await,
            FromHolder::Failed { why } => self.step(stamp, On::Failed { why }).await,
            FromHolder::NeverRan { why } => self.step(stamp, On::NeverRan { why }).await,
            FromHolder::Unknown => self.step(stamp, On::Unknown).await,
            FromHolder::AbortAcked => self.step(stamp, On::AbortAcked).await,
            FromHolder::Freezing => {
                self.holder_freezes = true;
                self.tell_holder(ToHolder::Quiet);
            }
            FromHolder::Settling => {
                if let Some(network) = &self.network {
                    network.keep_new().await;
                }
                self.tell_holder(ToHolder::KeepsNew);
            }
            FromHolder::Still => {
                let mark = match &self.network {
                    Some(network) => network.hold().await,
                    None => 0,
                };
                self.tell_holder(ToHolder::KeepsPackets { mark });
            }
            FromHolder::Late(order) => {
                let channels = self.plan.channels.len() + self.node.config.moving.sockets.len() + 1;
                if !self.late.take_back(order, channels) {
                    tracing::warn!(pid = self.plan.root.pid, "its holder gives back more than it was sent");
                }
            }
            FromHolder::Dumped { frozen_us, downtime } => {
                // Restores the order of sending.
                self.pending_messages.begin_with(std::mem::take(&mut self.late));
                let since = Instant::now().checked_sub(Duration::from_micros(frozen_us)).unwrap_or_else(Instant::now);
                self.sent(self.machine.stamp(), since, downtime).await;
            }
            FromHolder::DumpFailed { why } => self.step(self.machine.stamp(), On::DumpFailed { why }).await,
            FromHolder::Thawed => self.step(self.machine.stamp(), On::Thawed).await,
            FromHolder::Released | FromHolder::Beat => {}
            FromHolder::Wish { target, request } => self.wish(NodeId(target), request).await,
            FromHolder::WishPart { key, pid, target, request } => {
                self.wish_split(key, SplitRequest { pid, target: NodeId(target), request, progress: None })
            }
            FromHolder::Evict { why } => self.evict(why).await,
            FromHolder::Figures { work_s, rss_bytes, lag_s, needs, clocks } => {
                let mut info = self.info.borrow_mut();
                info.work_s = work_s;
                info.calls = self.calls.total();
                info.busiest = self.calls.busiest(&self.plan.channels);
                info.rss_bytes = rss_bytes;
                info.needs = needs;
                info.clock_lead.update(clocks);
                info.share = Share { lag_s, ..info.share }.checked();
            }
            FromHolder::Joined { id, number } => self.joined(id, number),
            FromHolder::Returned { id, number, given, parts } => self.peer_output_closed(id, number, given, parts).await,
            FromHolder::Parted { id, number, room, given } => self.peer_input_closed(id, number, room, given).await,
            FromHolder::PartSettled { pid } => self.split_settled(pid),
            FromHolder::PartSignal(signal) => self.signal_split_off(signal),
            FromHolder::PartForgotten { pid } => self.split_forgotten(pid),
            FromHolder::Part(_) => tracing::warn!(pid = self.plan.root.pid, "its holder tells of a part for which nobody has asked"),
            FromHolder::Agent(news) => self.guest_news(news).await,
        }
    }

    async fn link_lost(&mut self, stamp: MigrationId, why: String) {
        if self.next.as_ref().is_some_and(|link| link.epoch == stamp.epoch) {
            self.next = None;
            tracing::debug!(pid = self.plan.root.pid, "link to the target: {why}");
            // Before the target has answered, the cause is what users need: a closed port, another version, a revoked member.
            let event = match self.machine.state() {
                State::Offered => On::Failed { why: format!("the link to the destination was lost: {why}") },
                _ => On::LinkLost,
            };
            self.step(stamp, event).await;
        } else if self.holder.as_ref().is_some_and(|link| link.epoch == stamp.epoch) {
            self.holder = None;
            if self.has_ended() {
                return;
            }
            let node = self.node.name_of(self.info.borrow().node);
            if matches!(self.machine.state(), State::Frozen | State::Prepared | State::Committed | State::InDoubt) {
                // The source had sent everything: the copy is the body now, if it can be completed.
                return tracing::warn!(pid = self.plan.root.pid, "{node}, from where it is moving, is gone ({why})");
            }
            self.lost(&format!("{node}, where it ran, is gone ({why})")).await;
        }
    }

    async fn network_lost(&mut self) {
        const WHY: &str = "the mosix-shim that carried its network connections has ended";
        if self.network.take().is_none() || self.has_ended() {
            return;
        }
        if self.body.is_some() && !self.may_have_left() {
            return self.step(self.machine.stamp(), On::Cancel { why: WHY.into() }).await;
        }
        self.lost(WHY).await;
    }

    /// The holder's policy wants the guest on another node: home moves it, and reports a failure.
    async fn wish(&mut self, target: NodeId, request: mosix_model::Request) {
        let (reply, answer) = tokio::sync::oneshot::channel();
        let order =
            MoveOrder { target, request, spent: Spent::default(), progress: None, reply, asked: Instant::now(), checkpoint_dir: None };
        self.begin(order).await;
        let Some(holder) = &self.holder else { return };
        let messages = holder.sender();
        let (node, from, pid) = (self.node.clone(), self.info.borrow().node, self.plan.root.pid as u64);
        tokio::task::spawn_local(async move {
            let error = match answer.await {
                // The former holder learns of a success by the release.
                Ok(Ok(_)) | Err(_) => return,
                Ok(Err(error)) => error,
            };
            let refused = error.cause == Cause::Refused;
            let why = format!("{} wanted it on {}: {}", node.name_of(from), node.name_of(target), error.why);
            node.scheduler.note(if refused { "refused" } else { "stays" }, pid, why);
            messages.send(&ToHolder::WishDone {
                key: None,
                target: target.0,
                why: error.why,
                refused,
                record: error.record.map(|record| *record),
            });
        });
    }

    /// The holder evicts the guest, which returns home.
    async fn evict(&mut self, why: String) {
        tracing::info!(pid = self.plan.root.pid, "comes home: {why}");
        let request = super::request_to_come_home(&self.node, &self.info.borrow(), self.machine.stamp().epoch);
        self.wish(self.node.id(), request).await;
    }

    /// The error for a failed move.
    pub(crate) fn failure(&mut self, why: String, refused: bool) -> MoveError {
        // A dump also fails when the move is aborted for another reason.
        match (self.dump_error.take().filter(|error| error.why == why), &self.order) {
            (Some(error), _) => error,
            (None, Some(order)) => failure(&self.node.name_of(order.target), why, refused),
            (None, None) => MoveError::failed(why),
        }
    }
}
