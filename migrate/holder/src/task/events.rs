//! Events of a guest task, from home, from the agent and from this node, and their dispatch to the components.

use mosix_model::{NodeId, Request};
use mosix_protocol::agent::{FromAgent, ProcessNews, ToAgent};
use mosix_protocol::clock::Reading;
use mosix_protocol::peer::{FromHolder, ToHolder};
use mosix_wire::tls::Stream;
use tokio::sync::oneshot;

use super::GuestTask;
use crate::channels::peer_channel::PeerChannelEvent;
use crate::channels::peer_connection::connect;
use crate::migration::arrival::ArrivalEvent;
use crate::migration::body::BodyEvent;
use crate::migration::hop::HopEvent;
use crate::migration::hop_state::HopOrder;
use crate::migration::recall;
use crate::network::direct::Caller;
use crate::processes::origin::Whole;
use crate::processes::orphans::request_root;
use crate::processes::placeholder::PlaceholderEvent;
use crate::processes::proxies::Replies;

/// Events of a guest task.
pub enum Event {
    /// Message from home.
    Home(ToHolder),
    /// The connection to home is lost, with the reason.
    LinkLost(String),
    /// Message from the agent; `None`: it has ended.
    Agent(Option<FromAgent>),
    /// The guest accepts more input on this channel, in addition to what its agent asks for.
    HasRoom {
        /// The channel.
        id: u16,
        /// Additional credit.
        bytes: u32,
    },
    /// Event of the move to this node.
    Arrival(ArrivalEvent),
    /// Event of a move from this node.
    Hop(HopEvent),
    /// Connection for home's packets.
    Tunnel(Box<Stream>),
    /// Event of a peer channel.
    PeerChannel(PeerChannelEvent),
    /// Direct connection from another guest of the same home, for packets.
    Caller(Box<Caller>),
    /// This node's policy wants the guest on another node.
    Wish {
        /// Number of the target node.
        target: u32,
        /// Admission request for the target.
        request: Request,
    },
    /// This node's policy wants one of the guest's processes on another node.
    WishPart {
        /// Policy key of the process.
        key: u64,
        /// Its pid at home.
        pid: i32,
        /// Number of the target node.
        target: u32,
        /// Admission request for the target.
        request: Request,
    },
    /// This node evicts the guest.
    Evict {
        /// Reason for users.
        why: String,
    },
    /// One of the guest's processes is to be split off.
    Whole(oneshot::Sender<Whole>),
    /// Event of a split or of its placeholders.
    Placeholders(PlaceholderEvent),
    /// Home reports changes among its other processes.
    Processes(ProcessNews, Replies),
    /// Statistics for home.
    Figures {
        /// Total work: CPU seconds times speed.
        work_s: f64,
        /// Work of its tracer on this node, if that is known.
        traced_s: Option<f64>,
        /// Resident memory.
        rss_bytes: u64,
        /// Lag behind its fair share, in CPU seconds at speed 1.
        lag_s: f64,
    },
    /// The guest waits in a call that needs its home, and cannot go there.
    RecallFailed,
    /// See [`ToAgent::OverdueRecall`].
    OverdueRecall(bool),
}

impl From<ArrivalEvent> for Event {
    fn from(event: ArrivalEvent) -> Self {
        Self::Arrival(event)
    }
}

impl From<BodyEvent> for Event {
    fn from(event: BodyEvent) -> Self {
        Self::Arrival(ArrivalEvent::Body(event))
    }
}

impl From<HopEvent> for Event {
    fn from(event: HopEvent) -> Self {
        Self::Hop(event)
    }
}

impl From<PeerChannelEvent> for Event {
    fn from(event: PeerChannelEvent) -> Self {
        Self::PeerChannel(event)
    }
}

impl From<PlaceholderEvent> for Event {
    fn from(event: PlaceholderEvent) -> Self {
        Self::Placeholders(event)
    }
}

impl GuestTask {
    pub(super) async fn dispatch(&mut self, event: Event) {
        let links = &self.links;
        match event {
            Event::Home(message) => self.on_home_message(message).await,
            // Home has released the group, and closes the link. The body must still become a placeholder.
            Event::LinkLost(_) if self.hop_state.release_waits() => {}
            Event::LinkLost(why) => self.home_lost(&why).await,
            Event::Agent(Some(message)) => self.on_agent_message(message).await,
            Event::Agent(None) => self.agent_gone().await,
            Event::Arrival(event) => self.on_arrival(event).await,
            Event::Hop(event) => self.on_hop(event).await,
            Event::HasRoom { id, bytes } => self.channels.peers().pass_on(FromAgent::Wants { id, bytes }, links).await,
            Event::PeerChannel(event) => self.channels.peers().on(event, links).await,
            Event::Tunnel(stream) => {
                if let Some(network) = &mut self.network {
                    network.connect(*stream, self.group.node().links.to(&self.group.home));
                }
            }
            Event::Caller(caller) => {
                if let Some(network) = &mut self.network {
                    network.admit(*caller);
                }
            }
            Event::Whole(reply) => {
                if let Some(init) = links.init().filter(|_| self.hop_state.is_filled() && self.hop.is_none()) {
                    let _ = reply.send(Whole::new(&self.group, init, self.channels.keys(), self.events.clone(), self.placeholders.hold()));
                }
            }
            Event::Placeholders(event) => self.on_placeholder_event(event).await,
            Event::Processes(news, replies) => {
                self.replies = Some(replies);
                links.tell_agent(ToAgent::Processes(news)).await;
            }
            Event::Wish { target, request } => {
                self.requests.add(None);
                links.tell_home(FromHolder::Wish { target, request }).await;
            }
            Event::WishPart { key, pid, target, request } => {
                self.requests.add(Some(key));
                links.tell_home(FromHolder::WishPart { key, pid, target, request }).await;
            }
            Event::Evict { why } => links.tell_home(FromHolder::Evict { why }).await,
            Event::Figures { work_s, traced_s, rss_bytes, lag_s } => {
                let (needs, clocks) = (self.group.measure_needs(), Reading::of_guest(self.group.clocks));
                links.tell_home(FromHolder::Figures { work_s, traced_s, rss_bytes, lag_s, needs, clocks }).await;
            }
            Event::OverdueRecall(begins) => links.tell_agent(ToAgent::OverdueRecall(begins)).await,
            Event::RecallFailed => links.tell_agent(ToAgent::Stays).await,
        }
    }

    async fn on_home_message(&mut self, message: ToHolder) {
        let (links, is_filled) = (&self.links, self.hop_state.is_filled());
        match message {
            ToHolder::Commit => self.on_arrival(ArrivalEvent::Commit).await,
            ToHolder::Abort { why } => self.on_arrival(ArrivalEvent::Abort { why }).await,
            ToHolder::Dump { stamp, target, takes, needs, cpu } => {
                self.on_hop(HopEvent::Ordered(HopOrder { stamp, target, takes, needs, cpu })).await
            }
            ToHolder::KeepsNew => self.on_hop(HopEvent::ConnectionsHeld).await,
            ToHolder::Quiet => self.on_hop(HopEvent::Quiet).await,
            ToHolder::KeepsPackets { mark } => self.on_hop(HopEvent::PacketsHeld { mark }).await,
            ToHolder::Thaw => self.on_hop(HopEvent::Thaw).await,
            ToHolder::Release => self.on_hop(HopEvent::Release).await,
            ToHolder::WishDone { key, target, mut error } => {
                let (node, target) = (self.group.node(), NodeId(target));
                error.record.take().into_iter().for_each(|record| node.scheduler.heard(*record));
                self.requests.remove(key);
                node.scheduler.wish_is_declined(key.unwrap_or(self.group.id()), target, key.is_some(), error);
            }
            ToHolder::Join { id, number, to } => {
                let connection = to.map(|to| connect(self.group.host.clone(), self.group.home.clone(), to, number));
                self.channels.peers().join(id, number, connection, links).await;
            }
            ToHolder::Open { id, number, node, room } => self.channels.peers().open(id, number, node, room, links).await,
            ToHolder::Left { ends } => {
                if let Some(origin) = &mut self.origin {
                    origin.set_ends(ends);
                }
            }
            ToHolder::PartStopped { pid, signal } => self.placeholders.process_stopped(pid, signal, is_filled, links).await,
            ToHolder::PartEnded { pid, end } => self.placeholders.await_exit(pid, end, links).await,
            ToHolder::Beat => {}
            ToHolder::Agent(order @ ToAgent::Root { pid, pgid }) => {
                self.group.replace_root(pid, pgid);
                self.deliver_or_queue(order).await;
            }
            ToHolder::Agent(answer @ ToAgent::Echo(_)) => links.tell_agent(answer).await,
            ToHolder::Agent(order) if order.is_daily() => self.deliver_or_queue(order).await,
            ToHolder::Agent(order) => tracing::warn!("home may not order {order:?} directly"),
        }
    }

    async fn on_agent_message(&mut self, message: FromAgent) {
        match message {
            FromAgent::Ready { keys } => self.on_arrival(ArrivalEvent::AgentReady { keys }).await,
            FromAgent::Memory(answer) => self.on_arrival(ArrivalEvent::MemoryAnswer(answer)).await,
            FromAgent::Prepared => self.on_arrival(ArrivalEvent::Restored).await,
            FromAgent::Running { inputs } => self.on_arrival(ArrivalEvent::Running { inputs }).await,
            FromAgent::Failed { error, never_ran } => self.on_arrival(ArrivalEvent::Failed { error, never_ran }).await,
            FromAgent::Step(_) | FromAgent::Dumped | FromAgent::DumpFailed { .. } => self.on_hop(HopEvent::Progress(message)).await,
            FromAgent::Exited { pid, .. } => {
                if pid == self.group.process.pid {
                    self.group.info.borrow_mut().running = false;
                    request_root(&self.group, self.events.clone());
                    // Home orders the exit only after output that passes through it.
                    self.channels.peers().end_all_outputs(&self.links).await;
                }
                self.links.tell_home(FromHolder::Agent(message)).await;
            }
            FromAgent::Usage(here) => {
                let earlier = self.group.attributes.take_earlier_usage(&self.group.freezer.members());
                self.links.tell_home(FromHolder::Agent(FromAgent::Usage(here + earlier))).await;
            }
            FromAgent::Held(call) => {
                let group = &self.group;
                tokio::task::spawn_local(recall::run(group.node().clone(), group.home.clone(), group.stamp, call, self.events.clone()));
            }
            FromAgent::Sent(signal) => self.replies.iter().for_each(|replies| replies.send(signal)),
            FromAgent::Kill(kill) => self.kills.forward(kill, &self.group, &self.links),
            FromAgent::Took { pid } => {
                self.placeholders.ends_are_taken(pid, self.hop_state.is_filled(), &self.links).await;
                self.hop_if_complete().await;
            }
            FromAgent::ExitIsDue { pid, end } => {
                self.placeholders.process_ended(pid, end, self.hop_state.is_filled()).await;
                self.hop_if_complete().await;
            }
            other => self.channels.on_agent_message(other, &self.links).await,
        }
    }

    async fn on_placeholder_event(&mut self, event: PlaceholderEvent) {
        let (links, is_filled) = (&self.links, self.hop_state.is_filled());
        match event {
            PlaceholderEvent::Created(left) => {
                // Home must order this output with what the process writes from its new node, so it goes through home.
                self.channels.peers().end_outputs(left.outputs(), links).await;
                return self.placeholders.add(left, links).await;
            }
            PlaceholderEvent::SplitEnded => {}
            PlaceholderEvent::Reattached { pid, outer, signal_queue } => {
                self.placeholders.watch(vec![(pid, outer)], signal_queue, is_filled, links).await;
            }
            PlaceholderEvent::Stub { pid, event } => self.placeholders.on_stub_event(pid, event, links).await,
        }
        self.hop_if_complete().await;
    }
}
