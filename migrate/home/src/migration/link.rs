//! Link from home to the present or next holder of a group: one stream per epoch.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result};
use mosix_commit::MigrationId;
use mosix_protocol::agent::Tree;
use mosix_protocol::agent::container::Container;
use mosix_protocol::local::FromShim;
use mosix_protocol::peer::{AfterTrees, FromHolder, Lease, MAX_MESSAGE_BYTES, Offer, Opening, ToHolder, TreeMark};
use mosix_protocol::placement::Placement;
use mosix_protocol::sender::{Queue, Sender, channel};
use mosix_protocol::subject::Subject;
use mosix_runtime::pulse::Pulse;
use mosix_runtime::shared_connections::{self, Connection, Route};
use mosix_runtime::shortcut::Shortcut;
use mosix_runtime::{Node, trees};
use mosix_wire::frame;
use mosix_wire::tls::{PeerName, Stream};
use tokio::io::ReadHalf;
use tokio::sync::mpsc;

use crate::Event;
use crate::Home;
use crate::channels::data_path::DataPath;
use crate::order::Downlink;

/// A node that has accepted the connection gets this many times `timing.connect_ms` to start a shim.
const SHIM_START_FACTOR: u32 = 3;

/// Event of a link.
#[derive(Debug)]
pub enum LinkNews {
    /// A message from the holder.
    Message(FromHolder),
    /// The link could not be opened, or has closed.
    Lost {
        /// Description of the cause.
        why: String,
    },
}

/// Sending half of a link. The stream closes when this and all its [`Link::sender`]s are dropped.
///
/// Sending never blocks: both ends could deadlock if each waited for the other to read. The queue is still bounded: input and its window by
/// the guest's requests, credit by the guest's output. Callers withhold signals while [`Link::is_behind`].
pub(crate) struct Link {
    pub(crate) epoch: u32,
    pub(crate) messages: Rc<Downlink>,
    /// The holder has got the [`Placement`].
    has_sent_placement: Rc<Cell<bool>>,
}

impl Link {
    /// Connects in the background and sends the offer. Messages and the loss of the link are reported to `events`; data may take the
    /// shortcut. `subject` selects the shim of another node. The placement is sent only on a shared connection.
    pub(crate) fn open(
        home: &Rc<Home>,
        target: String,
        subject: Subject,
        (offer, placement): (Offer, Placement),
        events: mpsc::Sender<Event>,
        shortcut: Rc<DataPath>,
    ) -> Self {
        let (messages, queue) = channel();
        let (stamp, lease) = (offer.stamp, offer.lease);
        let (home, has_sent_placement) = (home.clone(), Rc::default());
        let has_sent = Rc::clone(&has_sent_placement);
        tokio::task::spawn_local(async move {
            let why = match connect(&home, &target, subject, (offer, placement), &has_sent).await {
                Ok((stream, _route)) => {
                    let pulse = home.node.shared_connections.pulse(&target, stamp.group);
                    relay(stream, stamp, (lease, pulse), queue, &events, &shortcut).await
                }
                Err(error) => {
                    home.node.scheduler.tell(FromShim::Unreachable { name: target.clone() });
                    format!("{error:#}")
                }
            };
            let _ = events.send(Event::Link(stamp, LinkNews::Lost { why })).await;
        });
        Self { epoch: stamp.epoch, messages: Downlink::new(messages), has_sent_placement }
    }

    /// Creates a link over an existing stream to a node that already holds the group.
    pub(crate) fn over(stream: Stream, stamp: MigrationId, lease: Lease, events: mpsc::Sender<Event>) -> Self {
        let (messages, queue) = channel();
        tokio::task::spawn_local(async move {
            // The group is about to move: its data does not need a shortcut.
            let shortcut = Shortcut::new(events.clone());
            let why = relay(Box::new(stream), stamp, (lease, Pulse::default()), queue, &events, &shortcut).await;
            let _ = events.send(Event::Link(stamp, LinkNews::Lost { why })).await;
        });
        Self { epoch: stamp.epoch, messages: Downlink::new(messages), has_sent_placement: Rc::default() }
    }

    /// Returns a sender for tasks that outlive the borrow of the link.
    pub(crate) fn sender(&self) -> Sender<ToHolder> {
        self.messages.sender().clone()
    }

    pub(crate) fn send(&self, message: ToHolder) {
        self.messages.send(&message);
    }

    pub(crate) fn has_sent_placement(&self) -> bool {
        self.has_sent_placement.get()
    }

    /// Whether the backlog of unsent messages is long.
    pub(crate) fn is_behind(&self) -> bool {
        self.messages.sender().is_behind()
    }
}

/// Opens a connection to the shim of `target` that is to hold `group`.
async fn connect_to_shim(node: &Node, target: &str, subject: Subject, group: u64) -> Result<Stream> {
    let limit = node.config.connect_timeout();
    // A group that returns home is hosted by this shim.
    let subject = if target == node.identity.name() { Subject::Group(group) } else { subject };
    Ok(node.tls.clone().awaiting_start(limit * SHIM_START_FACTOR).connect_about(&subject.to_string(), target, limit).await?)
}

async fn connect(
    home: &Home,
    target: &str,
    subject: Subject,
    (mut offer, mut placement): (Offer, Placement),
    has_sent_placement: &Cell<bool>,
) -> Result<(Box<dyn Connection>, Option<Rc<Route>>)> {
    let (node, group) = (&home.node, offer.stamp.group);
    node.shared_connections.remove_route(target, group);
    if let Some(container) = Container::among(&offer.process.names)?.filter(|_| target != node.identity.name()) {
        return Ok((Box::new(offer_container(node, target, offer, &container).await?), None));
    }
    let mounts = placement.unstarted.as_ref().and_then(|_| mosix_sys::procfs::mountinfo("self").ok());
    placement.trees = mounts.as_ref().and_then(|mounts| home.recent_trees.get(target, mounts, Instant::now()));
    let own = if placement.trees.is_none() { Some(trees::own(node, &home.scans, target).await?) } else { None };
    let own = async || if let Some(own) = own { Ok(own) } else { trees::own(node, &home.scans, target).await };
    let started = Instant::now();
    let shared = match (subject, node.id_of(target)) {
        (Subject::Burst(burst), Some(id)) if id != node.id() => {
            let peer = PeerName { name: target.to_owned(), id: id.0 };
            shared_connections::open_offer(node, peer, (burst, group), connect_to_shim(node, target, subject, group)).await?
        }
        _ => None,
    };
    let connecting;
    let (mut stream, route, trees): (Box<dyn Connection>, _, _) = if let Some((mut stream, route)) = shared {
        connecting = started.elapsed();
        has_sent_placement.set(true);
        frame::write_frame(&mut stream, &placement).await?;
        let trees = match placement.trees {
            Some(_) => None,
            None => trees::compare(node, target, &mut stream, own().await?).await?,
        };
        if let Some((mounts, trees)) = mounts.zip(trees.clone()) {
            home.recent_trees.insert(target, mounts, trees, Instant::now());
        }
        (Box::new(stream), Some(route), trees)
    } else {
        let mut stream = connect_to_shim(node, target, if placement.sharing.is_balanced { Subject::Offer } else { subject }, group).await?;
        connecting = started.elapsed();
        let trees = trees::compare(node, target, &mut stream, own().await?).await?;
        (Box::new(stream), None, trees)
    };
    // Connecting includes the start of a shim, which can take seconds on a busy node. The comparison is a round trip, too.
    let round_trip = if trees.is_some() { connecting.min(started.elapsed() - connecting) } else { connecting };
    offer.clocks = offer.clocks.again().after(round_trip);
    let offer = Box::new(offer);
    match trees {
        Some(trees) => frame::write_frame(&mut stream, &AfterTrees::Offer(offer, trees)).await?,
        None => frame::write_frame(&mut stream, &Opening::Offer(offer)).await?,
    }
    Ok((stream, route))
}

/// A container shares no directory with its holder, so none is compared.
async fn offer_container(node: &Node, target: &str, mut offer: Offer, container: &Container) -> Result<Stream> {
    let mut stream = connect_to_shim(node, target, Subject::Offer, offer.stamp.group).await?;
    let started = Instant::now();
    frame::write_frame(&mut stream, &Opening::Trees(Vec::new())).await?;
    let marks = frame::read_frame::<Vec<TreeMark>>(&mut stream, MAX_MESSAGE_BYTES);
    tokio::time::timeout(node.config.connect_timeout(), marks).await.with_context(|| format!("{target} does not answer"))??;
    offer.clocks = offer.clocks.again().after(started.elapsed());
    let served = std::iter::once("/").chain(container.aliases.iter().map(String::as_str));
    let trees = served.map(|path| Tree { path: path.to_owned(), is_served: true }).collect();
    frame::write_frame(&mut stream, &AfterTrees::Offer(Box::new(offer), trees)).await?;
    Ok(stream)
}

async fn relay(
    stream: Box<dyn Connection>,
    stamp: MigrationId,
    (lease, pulse): (Lease, Pulse),
    queue: Queue<ToHolder>,
    events: &mpsc::Sender<Event>,
    shortcut: &DataPath,
) -> String {
    let (reader, writer) = tokio::io::split(stream);
    let reading = read(reader, stamp, (lease, &pulse), events, shortcut);
    tokio::pin!(reading);
    tokio::select! {
        why = &mut reading => why,
        written = queue.write_beside(writer, ToHolder::Beat, lease.beat(), pulse.beaten()) => match written {
            Ok(()) => "closed".into(),
            // The holder's last messages, such as the guest's exit status, may still be unread.
            Err(_) => reading.await,
        },
    }
}

async fn read(
    mut reader: ReadHalf<Box<dyn Connection>>,
    stamp: MigrationId,
    (lease, pulse): (Lease, &Pulse),
    events: &mpsc::Sender<Event>,
    shortcut: &DataPath,
) -> String {
    loop {
        let Some(result) = pulse.listen(lease.home(), frame::read_frame(&mut reader, MAX_MESSAGE_BYTES)).await else {
            return format!("silent for {} ms", lease.home().as_millis());
        };
        let message = match (result, shortcut.get()) {
            (Ok(FromHolder::Beat), _) => None,
            (Ok(message), Some(direct)) => direct.deliver(message),
            (Ok(message), None) => Some(message),
            (Err(error), _) => return error.to_string(),
        };
        if let Some(message) = message
            && events.send(Event::Link(stamp, LinkNews::Message(message))).await.is_err()
        {
            return "the deputy has ended".into();
        }
    }
}
