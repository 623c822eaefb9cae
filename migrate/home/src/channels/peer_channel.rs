//! Peer channels: guests that hold the two ends of a pipe or Unix socket exchange data directly, not through home (`mosix_holder::peer_channel`). This
//! module finds such guests, and ensures that no data is reordered, lost or duplicated ([`mosix_runtime::reliable_pipe`]).
//!
//! When a guest has settled on a node, its deputy tells the other deputies which ends it has. For each matching direction the writer's
//! deputy sends `Join`. The holder answers `Joined` after the last byte that goes through home. When that byte is in home's pipe or socket,
//! and the reader's deputy has read everything from there, the latter sends `Open`. This also hands over the reader's receive window;
//! `Parted` returns it. The holders may close a peer channel at any time. Both report how much it delivered, and after a pause home lets
//! them try again.

use std::collections::BTreeMap;
use std::time::Duration;

use mosix_eligibility::eligible::{Channel, ChannelKind};
use mosix_eligibility::facts::connections;
use mosix_model::NodeId;
use mosix_protocol::agent::FromAgent;
use mosix_protocol::peer::{Inlet, ToHolder};
use mosix_runtime::reliable_pipe::Outlet;
use serde_bytes::ByteBuf;
use tokio::sync::{mpsc, oneshot};

use crate::deputy::{DeputyTask, Event};

/// Pause between the end of a peer channel and the next attempt.
const PAUSE: Duration = Duration::from_secs(20);

/// One end of a pipe or socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    id: u16,
    /// CRIU's name of this end.
    key: String,
    /// CRIU's name of the other end. Both ends of a pipe have the same name.
    partner: String,
    reads: bool,
    writes: bool,
}

/// Messages between deputies, and from a deputy to itself for later.
pub enum PeerMessage {
    /// A group has settled on a node, and announces its ends.
    Here {
        /// The announcing group.
        group: u64,
        /// Its holder.
        node: NodeId,
        /// Its ends of pipes and sockets.
        ends: Vec<End>,
        /// Event queue of its deputy.
        events: mpsc::Sender<Event>,
    },
    /// Another guest reads what this guest writes to a channel.
    Join {
        /// The writer's channel.
        id: u16,
        /// The reading guest.
        reader: Reader,
    },
    /// All data that went through home is in the pipe or socket from which this channel reads.
    Follow {
        /// The reader's channel.
        id: u16,
        /// The peer channel to open once that data is read.
        follower: Follower,
    },
    /// A peer channel from this guest has ended.
    Given {
        /// The writer's channel.
        id: u16,
        /// Attempt number of the peer channel.
        number: u32,
        /// Number of chunks delivered to the reader.
        given: u64,
    },
    /// Retries a peer channel, unless there has been a later attempt.
    Again {
        /// The writer's channel.
        id: u16,
        /// Number of the attempt that has ended.
        number: u32,
    },
}

/// The reader of a guest's output.
#[derive(Clone)]
pub struct Reader {
    to: Inlet,
    events: mpsc::Sender<Event>,
}

/// A peer channel, as the reader's deputy sees it.
pub struct Follower {
    number: u32,
    /// Node of the writer.
    node: NodeId,
    /// Gets the number of delivered chunks when the peer channel ends. If dropped: none were delivered, or there is no reader left.
    given: oneshot::Sender<u64>,
}

/// State of the peer channels, by channel number.
#[derive(Default)]
pub(crate) struct PeerChannels {
    /// Channels that the guest writes to, each with its reader.
    outlets: BTreeMap<u16, (Outlet, Reader)>,
    /// Channels that the guest reads from, while home still has data for them.
    following: BTreeMap<u16, Follower>,
    /// Channels that the guest reads from, after the holder was told that home has no more data for them.
    open: BTreeMap<u16, Follower>,
}

impl PeerChannels {
    /// Whether home still has data for a channel that will then be read from another guest.
    pub(crate) fn are_opening(&self) -> bool {
        !self.following.is_empty()
    }

    /// Another node has the guest. The reports on the old peer channels may still be outstanding.
    pub(crate) fn forget(&mut self) {
        self.following.clear();
        self.open.clear();
        for (outlet, _) in self.outlets.values_mut() {
            outlet.begin();
        }
    }
}

/// Sends without blocking: deputies must not wait for each other.
fn post(to: &mpsc::Sender<Event>, message: PeerMessage) {
    let to = to.clone();
    tokio::task::spawn_local(async move { drop(to.send(Event::Peer(message)).await) });
}

/// The ends of pipes and sockets that only this group has.
fn ends(channels: &[Channel]) -> Vec<End> {
    let inode = |channel: &Channel| channel.key.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u32>().ok();
    let is_socket = |channel: &&Channel| matches!(channel.kind, ChannelKind::Socket(_));
    let sockets: Vec<u32> = channels.iter().filter(is_socket).filter_map(inode).collect();
    let found = if sockets.is_empty() { None } else { connections(&sockets).ok() }.unwrap_or_default();
    let end = |channel: &Channel| {
        let (partner, reads, writes) = match channel.kind {
            ChannelKind::PipeIn => (channel.key.clone(), true, false),
            ChannelKind::PipeOut { alone: true } => (channel.key.clone(), false, true),
            ChannelKind::Socket(_) => (format!("socket:[{}]", found.get(&inode(channel)?)?.partner?), true, true),
            _ => return None,
        };
        Some(End { id: channel.id, key: channel.key.clone(), partner, reads, writes })
    };
    channels.iter().filter_map(end).collect()
}

impl DeputyTask {
    /// The group's ends, with the directions that are still open; none unless the group has settled.
    fn own_ends(&self) -> Vec<End> {
        let has_settled = self.body.is_none() && self.machine.at_rest() && self.holder.is_some();
        let Some(stdio) = self.stdio.as_ref().filter(|_| has_settled) else { return Vec::new() };
        let open = |end: End| End { reads: end.reads && stdio.reads(end.id), writes: end.writes && stdio.writes(end.id), ..end };
        ends(&self.plan.channels).into_iter().map(open).collect()
    }

    /// The guest has settled: announces its ends to the other remote groups.
    pub(crate) fn announce_ends(&self) {
        let ends = self.own_ends();
        let (own, node) = (self.machine.stamp().group, self.info.borrow().node);
        let mut others = BTreeMap::new();
        for deputy in self.home.deputies.borrow().values().filter(|_| !ends.is_empty()) {
            let info = deputy.info.borrow();
            if info.is_stub && info.group != own {
                others.insert(info.group, deputy.events.clone());
            }
        }
        for to in others.values() {
            post(to, PeerMessage::Here { group: own, node, ends: ends.clone(), events: self.events.clone() });
        }
    }

    pub(crate) async fn peer_message(&mut self, message: PeerMessage) {
        match message {
            PeerMessage::Here { group, node, ends, events } => self.match_ends((group, node), &ends, &events).await,
            PeerMessage::Join { id, reader } => self.join(id, reader).await,
            PeerMessage::Follow { id, follower } => {
                self.peer_channels.following.insert(id, follower);
                self.open_peer_channel(id).await;
            }
            PeerMessage::Given { id, number, given } => {
                self.peer_channels.outlets.get_mut(&id).iter_mut().for_each(|(outlet, _)| outlet.given(number, given));
                self.resume_output(id).await;
            }
            PeerMessage::Again { id, number } => {
                let outlet =
                    self.peer_channels.outlets.get(&id).filter(|(outlet, reader)| outlet.is_last(number) && !reader.events.is_closed());
                if let Some((_, reader)) = outlet {
                    self.join(id, reader.clone()).await;
                }
            }
        }
    }

    /// Matches another group's ends with those of this one. A group that has not settled announces itself later.
    async fn match_ends(&mut self, (group, node): (u64, NodeId), theirs: &[End], events: &mpsc::Sender<Event>) {
        // Cheap check first: `own_ends` takes longer.
        if !self.plan.channels.iter().any(|own| theirs.iter().any(|other| other.partner == own.key)) {
            return;
        }
        for own in self.own_ends() {
            for other in theirs.iter().filter(|other| other.partner == own.key) {
                if own.writes && other.reads {
                    let to = Inlet { node, group, channel: other.id };
                    self.join(own.id, Reader { to, events: events.clone() }).await;
                }
                if own.reads && other.writes {
                    let to = Inlet { node: self.info.borrow().node, group: self.machine.stamp().group, channel: own.id };
                    post(events, PeerMessage::Join { id: other.id, reader: Reader { to, events: self.events.clone() } });
                }
            }
        }
    }

    async fn join(&mut self, id: u16, reader: Reader) {
        if !self.own_ends().iter().any(|end| end.id == id && end.writes) {
            return;
        }
        let to = reader.to;
        let (outlet, last_reader) = self.peer_channels.outlets.entry(id).or_insert_with(|| (Outlet::default(), reader.clone()));
        *last_reader = reader;
        let number = outlet.begin();
        self.tell_holder(ToHolder::Join { id, number, to: Some(to) });
    }

    /// From now on other groups write to this pipe, too, so the output is merged at home.
    pub(crate) fn write_with_others(&mut self, id: u16) {
        for channel in self.plan.channels.iter_mut().filter(|channel| channel.id == id) {
            if let ChannelKind::PipeOut { alone } = &mut channel.kind {
                *alone = false;
            }
        }
        let number = self.peer_channels.outlets.get_mut(&id).map(|(outlet, _)| outlet.begin());
        number.into_iter().for_each(|number| self.tell_holder(ToHolder::Join { id, number, to: None }));
    }

    /// For this attempt no more data comes through home.
    pub(crate) fn joined(&mut self, id: u16, number: u32) {
        if let Some((outlet, _)) = self.peer_channels.outlets.get_mut(&id) {
            outlet.joined(number);
            self.follow(id);
        }
    }

    /// The reader can switch when all data that came through home is in home's pipe.
    pub(crate) fn follow(&mut self, id: u16) {
        let is_written = self.stdio.as_ref().is_some_and(|stdio| stdio.is_written(id));
        let Some((outlet, reader)) = self.peer_channels.outlets.get_mut(&id).filter(|_| is_written) else { return };
        let Some(number) = outlet.follow() else { return };
        let (given, answer) = oneshot::channel();
        let follower = Follower { number, node: self.info.borrow().node, given };
        post(&reader.events, PeerMessage::Follow { id: reader.to.channel, follower });
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            let given = answer.await.unwrap_or(0);
            let _ = events.send(Event::Peer(PeerMessage::Given { id, number, given })).await;
        });
    }

    /// Opens the peer channel for reading once home has no more data for this channel.
    pub(crate) async fn open_peer_channel(&mut self, id: u16) {
        if self.is_frozen() || !self.stdio.as_ref().is_some_and(|stdio| stdio.reads(id)) {
            // The holder has closed the peer channel, or nobody reads there any more.
            self.peer_channels.following.remove(&id);
            return;
        }
        let Some(stdio) = self.stdio.as_mut().filter(|stdio| self.peer_channels.following.contains_key(&id) && stdio.is_drained(id)) else {
            return;
        };
        let room = stdio.flow_control.take_room(id);
        self.peer_channels.open.extend(self.peer_channels.following.remove_entry(&id));
        self.make_room(id, u32::try_from(room).unwrap_or(u32::MAX)).await;
    }

    /// The guest's receive window grows by `room`.
    pub(crate) async fn make_room(&mut self, id: u16, room: u32) {
        if let Some(Follower { number, node, .. }) = self.peer_channels.open.get(&id) {
            return self.tell_holder(ToHolder::Open { id, number: *number, node: *node, room });
        }
        let Some(stdio) = &mut self.stdio else { return };
        stdio.flow_control.open(id, room as usize);
        // Until the body is a stub, the process may still have to read this input here.
        if self.body.is_none() {
            stdio.watch_input(id);
        }
    }

    /// The reader's holder has closed the peer channel: input comes through home again.
    pub(crate) async fn peer_input_closed(&mut self, id: u16, number: u32, room: u32, given: u64) {
        if self.peer_channels.open.get(&id).is_some_and(|follower| follower.number == number)
            && let Some(follower) = self.peer_channels.open.remove(&id)
        {
            // Fails if the writer has ended, which is harmless.
            let _ = follower.given.send(given);
        }
        self.make_room(id, room).await;
    }

    /// The writer's holder has closed the peer channel: output comes through home again, starting with the chunks that may not have reached
    /// the reader.
    pub(crate) async fn peer_output_closed(&mut self, id: u16, number: u32, given: u64, parts: Vec<ByteBuf>) {
        let outlet = self.peer_channels.outlets.get_mut(&id);
        if outlet.is_some_and(|(outlet, _)| outlet.returned(number, given)) {
            self.stdio.iter_mut().for_each(|stdio| stdio.hold(id, parts.len()));
        }
        for part in parts {
            self.guest_news(FromAgent::Data { id, bytes: part.into_vec() }).await;
        }
        self.resume_output(id).await;
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(PAUSE).await;
            let _ = events.send(Event::Peer(PeerMessage::Again { id, number })).await;
        });
    }

    /// When both holders have reported how much the peer channel delivered, it is certain what the reader still lacks.
    async fn resume_output(&mut self, id: u16) {
        let overlap = self.peer_channels.outlets.get_mut(&id).and_then(|(outlet, _)| outlet.overlap());
        if let (Some(overlap), Some(stdio)) = (overlap, &mut self.stdio) {
            let bytes = stdio.resume(id, overlap);
            self.written(id, bytes);
        }
    }
}
