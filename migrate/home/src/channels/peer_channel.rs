//! Peer channels: guests that hold the two ends of a pipe or Unix socket exchange data directly, not through home (`mosix_holder::channels::peer_channel`). This
//! module finds such guests, and ensures that no data is reordered, lost or duplicated ([`mosix_runtime::reliable_pipe`]).
//!
//! When a guest has settled on a node, its deputy tells the other deputies which ends it has. For each matching direction the writer's
//! deputy sends `Join`. The holder answers `Joined` after the last byte that goes through home. When that byte is in home's pipe or socket,
//! and the reader's deputy has read everything from there, the latter sends `Open`. This also hands over the reader's receive window;
//! `Parted` returns it. The holders may close a peer channel at any time. Both report how much it delivered, and after a pause home lets
//! them try again.

use std::collections::BTreeMap;

use mosix_eligibility::eligible::{Channel, ChannelKind};
use mosix_eligibility::facts::connections;
use mosix_model::NodeId;
use mosix_protocol::peer::{Inlet, ToHolder};
use mosix_runtime::reliable_pipe::Outlet;
use tokio::sync::{mpsc, oneshot};

use super::ChannelEvent;
use crate::Event;

/// One end of a pipe or socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    pub(super) id: u16,
    /// CRIU's name of this end.
    pub(super) key: String,
    /// CRIU's name of the other end. Both ends of a pipe have the same name.
    pub(super) partner: String,
    pub(super) reads: bool,
    pub(super) writes: bool,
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
    pub(super) to: Inlet,
    pub(super) events: mpsc::Sender<Event>,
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
pub(super) struct PeerChannels {
    /// Channels that the guest writes to, each with its reader.
    outlets: BTreeMap<u16, (Outlet, Reader)>,
    /// Channels that the guest reads from, while home still has data for them.
    following: BTreeMap<u16, Follower>,
    /// Channels that the guest reads from, after the holder was told that home has no more data for them.
    open: BTreeMap<u16, Follower>,
}

impl PeerChannels {
    /// Whether home still has data for a channel that will then be read from another guest.
    pub(super) fn are_opening(&self) -> bool {
        !self.following.is_empty()
    }

    /// Another node has the guest. The reports on the old peer channels may still be outstanding.
    pub(super) fn forget(&mut self) {
        self.following.clear();
        self.open.clear();
        for (outlet, _) in self.outlets.values_mut() {
            outlet.begin();
        }
    }

    /// Begins an attempt to send this output to `reader`. Returns the message for the holder.
    pub(super) fn join(&mut self, id: u16, reader: Reader) -> ToHolder {
        let to = Some(reader.to);
        let (outlet, last_reader) = self.outlets.entry(id).or_insert_with(|| (Outlet::default(), reader.clone()));
        *last_reader = reader;
        ToHolder::Join { id, number: outlet.begin(), to }
    }

    /// This output must go through home from now on. Returns the message for the holder, if the output has had a peer channel.
    pub(super) fn leave(&mut self, id: u16) -> Option<ToHolder> {
        Some(ToHolder::Join { id, number: self.outlet(id)?.begin(), to: None })
    }

    fn outlet(&mut self, id: u16) -> Option<&mut Outlet> {
        self.outlets.get_mut(&id).map(|(outlet, _)| outlet)
    }

    /// See [`Outlet::joined`].
    pub(super) fn joined(&mut self, id: u16, number: u32) {
        self.outlet(id).into_iter().for_each(|outlet| outlet.joined(number));
    }

    /// See [`Outlet::returned`].
    pub(super) fn returned(&mut self, id: u16, number: u32, given: u64) -> bool {
        self.outlet(id).is_some_and(|outlet| outlet.returned(number, given))
    }

    /// See [`Outlet::given`].
    pub(super) fn given(&mut self, id: u16, number: u32, given: u64) {
        self.outlet(id).into_iter().for_each(|outlet| outlet.given(number, given));
    }

    /// See [`Outlet::overlap`].
    pub(super) fn overlap(&mut self, id: u16) -> Option<usize> {
        self.outlet(id)?.overlap()
    }

    /// The reader of this attempt, unless there has been a later attempt or the reader's deputy has ended.
    pub(super) fn reader_to_retry(&self, id: u16, number: u32) -> Option<Reader> {
        let (outlet, reader) = self.outlets.get(&id)?;
        (outlet.is_last(number) && !reader.events.is_closed()).then(|| reader.clone())
    }

    /// All output of the guest on `node` is written: lets the reader switch, if the holder has joined. `events` gets the reader's final count.
    pub(super) fn follow(&mut self, id: u16, node: NodeId, events: &mpsc::Sender<Event>) {
        let Some((outlet, reader)) = self.outlets.get_mut(&id) else { return };
        let Some(number) = outlet.follow() else { return };
        let (given, answer) = oneshot::channel();
        post(&reader.events, PeerMessage::Follow { id: reader.to.channel, follower: Follower { number, node, given } });
        let events = events.clone();
        tokio::task::spawn_local(async move {
            let given = answer.await.unwrap_or(0);
            let _ = events.send(Event::Channel(ChannelEvent::Peer(PeerMessage::Given { id, number, given }))).await;
        });
    }

    /// This input is to be read from another guest, once home has no more data for it.
    pub(super) fn expect_input(&mut self, id: u16, follower: Follower) {
        self.following.insert(id, follower);
    }

    pub(super) fn expects_input(&self, id: u16) -> bool {
        self.following.contains_key(&id)
    }

    pub(super) fn abandon_input(&mut self, id: u16) {
        self.following.remove(&id);
    }

    pub(super) fn open_input(&mut self, id: u16) {
        self.open.extend(self.following.remove_entry(&id));
    }

    /// The message that passes `room` of the receive window to the peer channel of this input, if one is open.
    pub(super) fn grant(&self, id: u16, room: u32) -> Option<ToHolder> {
        self.open.get(&id).map(|follower| ToHolder::Open { id, number: follower.number, node: follower.node, room })
    }

    /// The reader's holder has closed this attempt after `given` chunks.
    pub(super) fn input_closed(&mut self, id: u16, number: u32, given: u64) {
        if self.open.get(&id).is_some_and(|follower| follower.number == number)
            && let Some(follower) = self.open.remove(&id)
        {
            // Fails if the writer has ended, which is harmless.
            let _ = follower.given.send(given);
        }
    }
}

/// Sends without blocking: deputies must not wait for each other.
pub(super) fn post(to: &mpsc::Sender<Event>, message: PeerMessage) {
    let to = to.clone();
    tokio::task::spawn_local(async move { drop(to.send(Event::Channel(ChannelEvent::Peer(message))).await) });
}

/// The ends of pipes and sockets that only this group has.
pub(super) fn ends(channels: &[Channel]) -> Vec<End> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_writer_gets_the_count_of_its_own_attempt() {
        let (mut peers, (given, mut count)) = (PeerChannels::default(), oneshot::channel());
        peers.expect_input(1, Follower { number: 2, node: NodeId(3), given });
        assert!(peers.are_opening() && peers.grant(1, 9).is_none());
        peers.open_input(1);
        peers.input_closed(1, 1, 4);
        assert!(!peers.are_opening() && matches!(peers.grant(1, 9), Some(ToHolder::Open { number: 2, room: 9, .. })));
        peers.input_closed(1, 2, 5);
        assert_eq!(count.try_recv(), Ok(5));
        assert!(peers.grant(1, 9).is_none());
    }

    #[test]
    fn only_the_last_attempt_is_retried_and_only_while_the_reader_lives() {
        let (mut peers, (events, queue)) = (PeerChannels::default(), mpsc::channel(1));
        let reader = Reader { to: Inlet { node: NodeId(2), group: 7, channel: 0 }, events };
        let [first, last] = [(); 2].map(|()| match peers.join(1, reader.clone()) {
            ToHolder::Join { number, .. } => number,
            other => panic!("{other:?}"),
        });
        assert!(peers.reader_to_retry(1, first).is_none() && peers.reader_to_retry(1, last).is_some());
        drop(queue);
        assert!(peers.reader_to_retry(1, last).is_none());
    }
}
