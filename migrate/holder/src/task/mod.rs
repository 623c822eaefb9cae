//! One task for each guest, from the offer to its end on this node.
//!
//! All events arrive as an [`Event`] in one queue, and [`events`] passes each to its component. Only data may bypass the queue
//! ([`crate::channels::data_path`]). Steps that involve several components are in [`crate::migration`].

mod events;

use std::rc::Rc;

pub use events::Event;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::Tree;
use mosix_protocol::clock::Clocks;
use mosix_protocol::peer::{FromHolder, Offer};
use mosix_protocol::placement::Placement;
use mosix_protocol::sender::channel;
use mosix_runtime::shared_connections::Connection;
use mosix_runtime::shortcut::Shortcut;
use mosix_transfer::span;
use tokio::sync::mpsc;
use tracing::Instrument;

use crate::channels::Channels;
use crate::channels::data_path::{DataPath, from_home};
use crate::channels::lease_timer::LeaseTimer;
use crate::channels::links::Links;
use crate::migration::arrival::{Arrival, ArrivalEvent};
use crate::migration::body::Body;
use crate::migration::hop_state::HopState;
use crate::migration::requests::Requests;
use crate::migration::source::Hop;
use crate::network::namespace::Network;
use crate::processes::group::GuestGroup;
use crate::processes::kills::Kills;
use crate::processes::origin::Origin;
use crate::processes::placeholder::Placeholders;
use crate::processes::proxies::Replies;
use crate::seat::Seat;
use crate::{Guest, Host};

/// Queue length of a guest task, in events.
const QUEUE: usize = 512;

pub(crate) struct GuestTask {
    pub(crate) group: GuestGroup,
    pub(crate) events: mpsc::Sender<Event>,
    /// Lets data bypass this task.
    pub(crate) shortcut: Rc<DataPath>,
    pub(crate) links: Links,
    pub(crate) arrival: Arrival,
    pub(crate) channels: Channels<Event>,
    /// Set while there is an agent, unless the group was split off.
    pub(crate) seat: Option<Rc<Seat>>,
    /// Home's addresses, if the guest has sockets.
    pub(crate) network: Option<Network>,
    pub(crate) hop_state: HopState,
    /// The hop under way.
    pub(crate) hop: Option<Hop>,
    pub(crate) requests: Requests,
    /// Set if the group was split off another guest and has not left yet.
    pub(crate) origin: Option<Origin>,
    pub(crate) placeholders: Placeholders<Event>,
    /// Sender for signals to home's other processes.
    replies: Option<Replies>,
    kills: Kills,
    pub(crate) is_over: bool,
}

/// Runs until the guest has ended or moved on, or was not taken. With an `origin` the group is already here.
pub(crate) async fn run(
    host: Rc<Host>,
    stream: Box<dyn Connection>,
    home: String,
    offer: Offer,
    (trees, placement): (Vec<Tree>, Option<Placement>),
    origin: Option<Origin>,
) {
    let clocks = offer.clocks.ahead_of(&Clocks::now());
    let stamp = offer.stamp;
    let span = span(stamp);
    let is_known = host.guests.borrow().get(&stamp.group).is_some_and(|guest| guest.stamp.epoch >= stamp.epoch);
    if is_known {
        return tracing::warn!(group = stamp.group, "received an offer for a group that is already on this node");
    }
    // The cgroup of a split-off group is below that of its guest, which therefore remains while the group may return.
    let parent = origin.as_ref().map_or_else(|| host.node.cgroup_for(&home), Origin::parent_cgroup);
    let freezer = Freezer::known(parent.join(format!("guest-{:x}-{}", stamp.group, stamp.epoch)));
    let (events, mut queue) = mpsc::channel(QUEUE);
    let (to_home, outgoing) = channel();
    // A group that is split off has a connection of its own.
    let pulse = if origin.is_none() { host.node.shared_connections.pulse(&home, stamp.group) } else { Default::default() };
    let (source, links) = (offer.source.clone(), Links::new(to_home, offer.lease.checked(), pulse.clone()));
    let mut task = GuestTask::new(GuestGroup::new(host, home, offer, clocks, freezer), source, (trees, placement), links, events.clone());
    // After the registration, by which the node's shim finds the cgroup if this one is killed.
    let cgroup = task.group.freezer.dir();
    if let Err(error) = if origin.is_some() { Freezer::create_child(cgroup) } else { Freezer::create(cgroup) } {
        task.group.host.unregister(stamp);
        return tracing::error!("cannot accept a guest: {error}");
    }
    // A guest at home sleeps together with its deputy.
    let timer = match (!task.group.is_at_home()).then(|| LeaseTimer::new(task.group.freezer.clone())).transpose() {
        Ok(timer) => timer,
        Err(error) => {
            task.group.freezer.remove();
            task.group.host.unregister(stamp);
            return tracing::error!("cannot accept a guest: {error}");
        }
    };
    // The cgroup of a split-off group counts in that of its guest.
    if origin.is_none() && !task.group.is_at_home() {
        let (group, state_dir) = (&task.group, &task.group.node().config.state_dir);
        if let Err(error) = mosix_sys::bookings::open_account(cgroup, group.process.uid, &group.home, state_dir) {
            tracing::warn!("`mosixctl usage` will lack the CPU time of a guest: {error}");
        }
    }
    let (reader, writer) = tokio::io::split(stream);
    let writer_task = outgoing.write_beside(writer, FromHolder::Beat, task.links.lease().beat(), pulse.beaten());
    // The loss of the stream is noticed when reading.
    let writer_task = tokio::task::spawn_local(async move { drop(writer_task.await) });
    let shortcut = task.shortcut.clone();
    let listening =
        task.links.listen(reader, (writer_task.abort_handle(), timer), events.clone(), move |message| from_home(&shortcut, message));
    let reader_task = tokio::task::spawn_local(async move {
        let why = listening.await;
        let _ = events.send(Event::LinkLost(why)).await;
    });
    match origin {
        Some(origin) => {
            if let Err(error) = task.arrive_by_split(origin) {
                tracing::warn!(group = stamp.group, "cannot move a process of a guest separately: {error:#}");
                task.is_over = true;
            }
        }
        None => task.on_arrival(ArrivalEvent::Offered).instrument(span.clone()).await,
    }
    while !task.is_over {
        task.shortcut.open(Some(task.channels.direct(&task.links)));
        let Some(event) = queue.recv().await else { break };
        task.shortcut.close();
        task.dispatch(event).instrument(span.clone()).await;
    }
    queue.close();
    while let Ok(event) = queue.try_recv() {
        // Otherwise the policy would wait for an answer forever.
        if let Event::WishPart { key, .. } = event {
            task.requests.add(Some(key));
        }
    }
    drop(queue);
    task.clean_up(writer_task).await;
    // Home must close first: closing a connection on which it still sends causes a reset, which discards data that home has not read yet.
    let _ = reader_task.await;
}

impl GuestTask {
    /// Registers the guest. `source` is the node that may send its body.
    fn new(
        group: GuestGroup,
        source: String,
        (trees, placement): (Vec<Tree>, Option<Placement>),
        links: Links,
        events: mpsc::Sender<Event>,
    ) -> Self {
        let (node, stamp) = (group.node(), group.stamp);
        let checkpoint_dir = group.host.home.saving.borrow().get(&stamp.group).map(|(_, dir)| dir.clone()).filter(|_| group.is_at_home());
        let (info, freezer, attributes) = (group.info.clone(), group.freezer.clone(), group.attributes.clone());
        group.host.register(
            Guest { stamp, source, events: events.clone(), info, freezer, attributes, pulse: links.pulse().clone() },
            checkpoint_dir.is_some(),
        );
        let body = Body::new(node.images_dir("guest", stamp.group, stamp.epoch), checkpoint_dir, node.precopy().ok());
        Self {
            shortcut: Shortcut::new(events.clone()),
            links,
            arrival: Arrival::new(stamp, body, trees, placement),
            channels: Channels::new(node.id(), events.clone()),
            seat: None,
            network: None,
            hop_state: HopState::default(),
            hop: None,
            requests: Requests::default(),
            origin: None,
            placeholders: Placeholders::new(node.watcher.clone(), group.freezer.clone(), events.clone()),
            replies: None,
            kills: Kills::default(),
            is_over: false,
            group,
            events,
        }
    }

    /// Runs `work` beside this task, and queues its result as an event.
    pub(crate) fn report_later<T: Into<Event>>(&self, work: impl Future<Output = T> + 'static) {
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            let event = work.await.into();
            let _ = events.send(event).await;
        });
    }
}
