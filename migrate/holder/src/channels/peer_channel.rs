//! Pipes and Unix sockets between two guests of one home, without the detour through home: this shim gives what one guest writes to the
//! reader's agent, or sends it to the shim of the reader's node.
//!
//! Home knows both ends and tells the writer's holder (`Join`). A *peer channel* (`Opening::Bridge` on the wire) carries one direction
//! ([`mosix_runtime::reliable_pipe`]) over a stream between the two guest tasks. The reader's side buffers the data until home confirms that
//! everything sent through home before has arrived, and from which node the rest may come (`Open`). Either side may end a peer channel at any
//! time: before the guest is stopped for a hop, when it ends, or when the other side is silent. Home then gets the data that the reader was not
//! given, and all that follows. Output credit and input room are handed over in the same way, so none is lost.
//!
//! Guests on two nodes and on the same node use the same mechanism; on the same node the stream is a Unix socket between their shims, or a buffer in
//! memory if one shim has both. One drawback: when a guest sends another one the pid of a new process this way, it may arrive shortly before the process
//! exists at home.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_home::Connection;
use mosix_model::NodeId;
use mosix_protocol::agent::{FromAgent, MAX_PACKET_BYTES, ToAgent};
use mosix_protocol::peer::{FromHolder, OnBridge};
use mosix_runtime::reliable_pipe::{Reader, Writer};
use mosix_wire::frame;
use serde_bytes::ByteBuf;
use tokio::io::{AsyncRead, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, spawn_local};

use super::input::Inputs;
use super::links::Links;

/// Maximum number of peer channels of one guest in each direction. Further channels go through home.
const MAX_PEER_CHANNELS: usize = 64;
/// Longest message: a packet plus its encoding.
const MAX_PART_BYTES: usize = MAX_PACKET_BYTES + 64;
/// Interval of heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A peer that is silent for this long counts as gone. A busy node may be late.
const PEER_TIMEOUT: Duration = Duration::from_secs(6);

/// Events of a guest's peer channels.
pub enum PeerChannelEvent {
    /// Answer of the reader's holder to attempt `number`; without a stream the attempt has failed.
    Reached { id: u16, number: u32, stream: Option<Box<dyn Connection>> },
    /// A writer's holder has connected. Home has not confirmed it yet.
    Called(Caller),
    /// A peer channel has ended.
    Ended,
}

/// Connection from the holder of a guest that writes to a channel which our guest reads.
pub struct Caller {
    pub(crate) node: NodeId,
    /// The channel of our guest.
    pub(crate) id: u16,
    pub(crate) number: u32,
    pub(crate) stream: Box<dyn Connection>,
}

/// This guest's end of a peer channel.
struct End<T> {
    number: u32,
    /// Node of the other end.
    node: NodeId,
    state: RefCell<T>,
    news: Notify,
    has_ended: Cell<bool>,
}

/// A peer channel and the task that transfers its data.
struct PeerChannel<T> {
    end: Rc<End<T>>,
    task: JoinHandle<()>,
}

impl<T: Default + 'static> PeerChannel<T> {
    fn start<E: From<PeerChannelEvent> + 'static>(
        number: u32,
        node: NodeId,
        events: mpsc::Sender<E>,
        transfer: impl AsyncFnOnce(&End<T>) -> Result<()> + 'static,
    ) -> Self {
        let end = Rc::new(End { number, node, state: RefCell::default(), news: Notify::new(), has_ended: Cell::new(false) });
        let own = end.clone();
        let task = spawn_local(async move {
            if let Err(why) = transfer(&own).await {
                tracing::debug!("a bridge has ended: {why:#}");
            }
            own.has_ended.set(true);
            let _ = events.send(PeerChannelEvent::Ended.into()).await;
        });
        Self { end, task }
    }
}

impl<T> Drop for PeerChannel<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> Result<OnBridge> {
    Ok(tokio::time::timeout(PEER_TIMEOUT, frame::read_frame(stream, MAX_PART_BYTES)).await.context("the peer is not responding")??)
}

/// Sends each message that `next` returns, and heartbeats in between.
async fn send_loop(mut stream: WriteHalf<Box<dyn Connection>>, news: &Notify, mut next: impl FnMut() -> Option<OnBridge>) -> Result<()> {
    loop {
        let message = match next() {
            Some(message) => message,
            None => match tokio::time::timeout(HEARTBEAT_INTERVAL, news.notified()).await {
                Ok(()) => continue,
                Err(_) => OnBridge::Beat,
            },
        };
        frame::write_frame(&mut stream, &message).await?;
    }
}

/// The writer's side. It holds a sender to the agent, which keeps the agent alive, so it must stop as soon as the peer channel ends.
async fn run_writer(end: &End<Writer>, id: u16, stream: Box<dyn Connection>, agent: mpsc::Sender<ToAgent>) -> Result<()> {
    let (mut reader, writer) = split(stream);
    let listening = async {
        loop {
            match receive(&mut reader).await? {
                OnBridge::Given(total) => {
                    // Reserve first: if the peer channel ended during this wait, credit taken before it would be lost.
                    let permit = agent.reserve().await?;
                    let bytes = end.state.borrow_mut().were_given(total).context("the peer acknowledged more data than was sent")?;
                    permit.send(ToAgent::Credit { id, bytes: saturating_u32(bytes) });
                }
                OnBridge::Beat => {}
                OnBridge::Part(_) => bail!("the peer is the reader, but sent a writer's message"),
            }
        }
    };
    tokio::select! {
        ended = send_loop(writer, &end.news, || end.state.borrow_mut().send().map(|part| OnBridge::Part(ByteBuf::from(part)))) => ended,
        ended = listening => ended,
    }
}

/// The reader's side.
async fn run_reader(end: &End<Reader>, id: u16, mut stream: Box<dyn Connection>, guest: (Rc<Inputs>, mpsc::Sender<ToAgent>)) -> Result<()> {
    frame::write_frame(&mut stream, &true).await?;
    let (reader, writer) = split(stream);
    let given = Notify::new();
    tokio::select! {
        ended = send_loop(writer, &given, || end.state.borrow_mut().tell().map(OnBridge::Given)) => ended,
        ended = receive_loop(end, reader) => ended,
        ended = give(end, id, &guest, &given) => ended,
    }
}

async fn receive_loop(end: &End<Reader>, mut stream: ReadHalf<Box<dyn Connection>>) -> Result<()> {
    loop {
        match receive(&mut stream).await? {
            OnBridge::Part(part) => {
                if !end.state.borrow_mut().receive(part.into_vec()) {
                    bail!("the peer sent more data than allowed");
                }
                end.news.notify_one();
            }
            OnBridge::Beat => {}
            OnBridge::Given(_) => bail!("the peer is the writer, but sent a reader's message"),
        }
    }
}

/// There is no await between taking a part and giving it to the agent, so a cancelled task never loses one.
async fn give(end: &End<Reader>, id: u16, (inputs, agent): &(Rc<Inputs>, mpsc::Sender<ToAgent>), given: &Notify) -> Result<()> {
    loop {
        let permit = agent.reserve().await?;
        let part = if end.has_ended.get() { None } else { end.state.borrow_mut().give() };
        let Some(part) = part else {
            drop(permit);
            end.news.notified().await;
            continue;
        };
        if let Some(bytes) = inputs.put(id, part) {
            permit.send(ToAgent::Data { id, bytes });
        }
        if let Some(bytes) = inputs.ask(id) {
            end.state.borrow_mut().open(bytes as usize);
        }
        given.notify_one();
    }
}

fn saturating_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// The peer channels of one guest, by channel number.
pub(crate) struct PeerChannels<E> {
    /// This node.
    node: NodeId,
    inputs: Rc<Inputs>,
    events: mpsc::Sender<E>,
    out: BTreeMap<u16, PeerChannel<Writer>>,
    into: BTreeMap<u16, PeerChannel<Reader>>,
    /// Attempts that home has requested and that are not connected yet, by channel.
    wanted: BTreeMap<u16, u32>,
    /// `Some` while the guest runs here and is not about to be stopped.
    agent: Option<mpsc::Sender<ToAgent>>,
}

impl<E: From<PeerChannelEvent> + 'static> PeerChannels<E> {
    pub(super) fn new(node: NodeId, inputs: Rc<Inputs>, events: mpsc::Sender<E>) -> Self {
        Self { node, inputs, events, out: BTreeMap::new(), into: BTreeMap::new(), wanted: BTreeMap::new(), agent: None }
    }

    /// Allows peer channels from now on.
    pub(super) fn allow(&mut self, agent: mpsc::Sender<ToAgent>) {
        self.agent = Some(agent);
    }

    /// Ends all peer channels. [`Self::reap`] must follow.
    pub(super) fn forbid(&mut self) {
        self.agent = None;
        self.wanted.clear();
        self.out.values().for_each(|peer_channel| peer_channel.end.has_ended.set(true));
        self.into.values().for_each(|peer_channel| peer_channel.end.has_ended.set(true));
    }

    /// Ends the peer channel for the guest's output, and with `both` also the one for its input.
    fn end(&mut self, id: u16, both: bool) {
        self.wanted.remove(&id);
        self.out.get(&id).iter().for_each(|peer_channel| peer_channel.end.has_ended.set(true));
        self.into.get(&id).iter().filter(|_| both).for_each(|peer_channel| peer_channel.end.has_ended.set(true));
    }

    /// Whether all output goes to home.
    pub(super) fn has_no_outputs(&self) -> bool {
        self.out.is_empty()
    }

    /// Queues output of the guest if `id` has a peer channel, else returns it. A peer channel ends when its queue is full.
    fn take(&self, id: u16, bytes: Vec<u8>) -> Result<(), Vec<u8>> {
        let Some(PeerChannel { end, .. }) = self.out.get(&id).filter(|peer_channel| !peer_channel.end.has_ended.get()) else {
            return Err(bytes);
        };
        end.has_ended.set(!end.state.borrow_mut().put(bytes));
        end.news.notify_one();
        Ok(())
    }

    /// The guest accepts more input. False if home must be told, since no open peer channel supplies it.
    fn make_room(&self, id: u16, bytes: usize) -> bool {
        let peer_channel =
            self.into.get(&id).filter(|peer_channel| !peer_channel.end.has_ended.get() && peer_channel.end.state.borrow().is_open());
        peer_channel.map(|peer_channel| open(&peer_channel.end, bytes)).is_some()
    }

    /// Home has found a reader for output channel `id`: connects to it.
    pub(crate) async fn join(
        &mut self,
        id: u16,
        number: u32,
        connection: Option<impl Future<Output = Option<Box<dyn Connection>>> + 'static>,
        links: &Links,
    ) {
        // An existing peer channel has lost its reader.
        self.end_outputs(&[id], links).await;
        let Some(connection) = connection.filter(|_| self.agent.is_some()) else { return };
        self.wanted.insert(id, number);
        let events = self.events.clone();
        spawn_local(async move {
            let stream = connection.await;
            let _ = events.send(PeerChannelEvent::Reached { id, number, stream }.into()).await;
        });
    }

    /// Sends these outputs through home again.
    pub(crate) async fn end_outputs(&mut self, outputs: &[u16], links: &Links) {
        outputs.iter().for_each(|id| self.end(*id, false));
        self.reap(links).await;
    }

    pub(crate) async fn end_all_outputs(&mut self, links: &Links) {
        self.end_outputs(&self.out.keys().copied().collect::<Vec<_>>(), links).await;
    }

    pub(crate) async fn on(&mut self, event: PeerChannelEvent, links: &Links) {
        match event {
            PeerChannelEvent::Reached { id, number, stream } => self.reached(id, number, stream, links).await,
            PeerChannelEvent::Called(caller) => self.called(caller),
            PeerChannelEvent::Ended => self.reap(links).await,
        }
    }

    /// Starts the peer channel, and tells home from which point on the output goes through it.
    async fn reached(&mut self, id: u16, number: u32, stream: Option<Box<dyn Connection>>, links: &Links) {
        let Some(agent) = self.agent.clone().filter(|_| self.wanted.get(&id) == Some(&number)) else { return };
        self.wanted.remove(&id);
        let Some(stream) = stream.filter(|_| self.out.len() < MAX_PEER_CHANNELS) else {
            return links.tell_home(FromHolder::Returned { id, number, given: 0, parts: Vec::new() }).await;
        };
        let peer_channel =
            PeerChannel::start(number, self.node, self.events.clone(), async move |end| run_writer(end, id, stream, agent).await);
        self.out.insert(id, peer_channel);
        links.tell_home(FromHolder::Joined { id, number }).await;
    }

    fn called(&mut self, caller: Caller) {
        let Caller { node, id, number, stream } = caller;
        let Some(agent) = self.agent.clone() else { return };
        if self.into.len() < MAX_PEER_CHANNELS && !self.into.contains_key(&id) {
            let guest = (self.inputs.clone(), agent);
            let peer_channel =
                PeerChannel::start(number, node, self.events.clone(), async move |end| run_reader(end, id, stream, guest).await);
            self.into.insert(id, peer_channel);
        }
    }

    /// Home has sent everything that precedes the peer channel from `node`, and the guest accepts `room` more bytes. If the peer channel has
    /// ended, home continues to supply the input.
    pub(crate) async fn open(&mut self, id: u16, number: u32, node: NodeId, room: u32, links: &Links) {
        let peer_channel = self.into.get(&id).map(|peer_channel| &peer_channel.end);
        match peer_channel.filter(|end| (end.number, end.node) == (number, node) && !end.has_ended.get()) {
            Some(end) => open(end, room as usize),
            None => {
                // Home believes the first report, which must have the number of bytes that were delivered.
                self.reap(links).await;
                links.tell_home(FromHolder::Parted { id, number, room, given: 0 }).await;
            }
        }
    }

    /// Returns the undelivered data and the counters of ended peer channels to home.
    pub(crate) async fn reap(&mut self, links: &Links) {
        let ended: Vec<_> = self.out.extract_if(.., |_, peer_channel| peer_channel.end.has_ended.get()).collect();
        for (id, PeerChannel { end, .. }) in &ended {
            let (given, parts) = end.state.borrow_mut().end();
            let parts = parts.into_iter().map(ByteBuf::from).collect();
            links.tell_home(FromHolder::Returned { id: *id, number: end.number, given, parts }).await;
        }
        let ended: Vec<_> = self.into.extract_if(.., |_, peer_channel| peer_channel.end.has_ended.get()).collect();
        for (id, PeerChannel { end, .. }) in &ended {
            let (room, given) = end.state.borrow_mut().end();
            links.tell_home(FromHolder::Parted { id: *id, number: end.number, room: saturating_u32(room), given }).await;
        }
    }

    /// Sends a message of the guest's agent to home, unless a peer channel takes it.
    pub(crate) async fn pass_on(&mut self, news: FromAgent, links: &Links) {
        let news = match news {
            FromAgent::Data { id, bytes } => match self.take(id, bytes) {
                Ok(()) if self.out.get(&id).is_some_and(|peer_channel| peer_channel.end.has_ended.get()) => {
                    return self.reap(links).await;
                }
                Ok(()) => return,
                Err(bytes) => FromAgent::Data { id, bytes },
            },
            FromAgent::Wants { id, bytes } if self.make_room(id, bytes as usize) => return,
            other => other,
        };
        match &news {
            FromAgent::WroteAll { id } | FromAgent::HasDescriptors { id, .. } => self.end(*id, false),
            FromAgent::Eof { id } | FromAgent::Uncarried { id, .. } => self.end(*id, true),
            FromAgent::Empty => self.forbid(),
            _ => {}
        }
        self.reap(links).await;
        links.tell_home(FromHolder::Agent(news)).await;
    }
}

fn open(end: &End<Reader>, room: usize) {
    end.state.borrow_mut().open(room);
    end.news.notify_one();
}
