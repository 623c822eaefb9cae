//! The deputy's part in opening and closing peer channels; [`super::peer_channel`] describes the sequence.

use std::collections::BTreeMap;
use std::time::Duration;

use mosix_eligibility::eligible::ChannelKind;
use mosix_model::NodeId;
use mosix_protocol::agent::FromAgent;
use mosix_protocol::peer::Inlet;
use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use super::ChannelEvent;
use super::descriptors::Flow;
use super::peer_channel::{End, PeerMessage, Reader, ends, post};
use crate::Event;
use crate::deputy::DeputyTask;

/// Pause between the end of a peer channel and the next attempt.
const PAUSE: Duration = Duration::from_secs(20);

impl DeputyTask {
    /// The group's ends, with the directions that are still open; none unless the group has settled.
    fn own_ends(&self) -> Vec<End> {
        let has_settled = self.body.is_none() && self.machine.at_rest() && self.holder.is_connected();
        let Some(stdio) = self.channels.stdio().filter(|_| has_settled) else { return Vec::new() };
        let open = |end: End| End { reads: end.reads && stdio.reads(end.id), writes: end.writes && stdio.writers.writes(end.id), ..end };
        ends(&self.plan.channels).into_iter().map(open).collect()
    }

    /// The guest has settled: announces its ends to the other remote groups.
    pub(crate) fn announce_ends(&self) {
        let ends = self.own_ends();
        let (own, node) = (self.machine.migration_id().group, self.info.borrow().node);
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

    pub(super) fn peer_message(&mut self, message: PeerMessage) {
        match message {
            PeerMessage::Here { group, node, ends, events } => self.match_ends((group, node), &ends, &events),
            PeerMessage::Join { id, reader } => self.join(id, reader),
            PeerMessage::Follow { id, follower } => {
                self.channels.peers.expect_input(id, follower);
                self.open_peer_channel(id);
            }
            PeerMessage::Given { id, number, given } => {
                self.channels.peers.given(id, number, given);
                self.resume_output(id);
            }
            PeerMessage::Again { id, number } => {
                if let Some(reader) = self.channels.peers.reader_to_retry(id, number) {
                    self.join(id, reader);
                }
            }
        }
    }

    /// Matches another group's ends with those of this one. A group that has not settled announces itself later.
    fn match_ends(&mut self, (group, node): (u64, NodeId), theirs: &[End], events: &mpsc::Sender<Event>) {
        // Cheap check first: `own_ends` takes longer.
        if !self.plan.channels.iter().any(|own| theirs.iter().any(|other| other.partner == own.key)) {
            return;
        }
        for own in self.own_ends() {
            for other in theirs.iter().filter(|other| other.partner == own.key) {
                if own.writes && other.reads {
                    let to = Inlet { node, group, channel: other.id };
                    self.join(own.id, Reader { to, events: events.clone() });
                }
                if own.reads && other.writes {
                    let to = Inlet { node: self.info.borrow().node, group: self.machine.migration_id().group, channel: own.id };
                    post(events, PeerMessage::Join { id: other.id, reader: Reader { to, events: self.events.clone() } });
                }
            }
        }
    }

    fn join(&mut self, id: u16, reader: Reader) {
        if self.own_ends().iter().any(|end| end.id == id && end.writes) {
            self.holder.send(self.channels.peers.join(id, reader));
        }
    }

    /// From now on other groups write to this pipe, too, so the output is merged at home.
    pub(crate) fn write_with_others(&mut self, id: u16) {
        for channel in self.plan.channels.iter_mut().filter(|channel| channel.id == id) {
            if let ChannelKind::PipeOut { alone } = &mut channel.kind {
                *alone = false;
            }
        }
        self.channels.peers.leave(id).into_iter().for_each(|message| self.holder.send(message));
    }

    /// For this attempt no more data comes through home.
    pub(crate) fn joined(&mut self, id: u16, number: u32) {
        self.channels.peers.joined(id, number);
        self.follow(id);
    }

    /// The reader can switch when all data that came through home is in home's pipe.
    pub(super) fn follow(&mut self, id: u16) {
        if self.channels.stdio().is_some_and(|stdio| stdio.writers.is_written(id) && !stdio.pauses.has(id, Flow::Output)) {
            self.channels.peers.follow(id, self.info.borrow().node, &self.events);
        }
    }

    /// Opens the peer channel for reading once home has no more data for this channel.
    pub(super) fn open_peer_channel(&mut self, id: u16) {
        let Some(stdio) = self.channels.stdio().filter(|stdio| !self.machine.is_frozen() && stdio.reads(id)) else {
            // The holder has closed the peer channel, or nobody reads there any more.
            return self.channels.peers.abandon_input(id);
        };
        if self.channels.peers.expects_input(id) && stdio.is_drained(id) {
            let room = stdio.flow_control.take_room(id);
            self.channels.peers.open_input(id);
            self.make_room(id, u32::try_from(room).unwrap_or(u32::MAX));
        }
    }

    /// The guest's receive window grows by `room`.
    pub(super) fn make_room(&mut self, id: u16, room: u32) {
        if let Some(message) = self.channels.peers.grant(id, room) {
            return self.holder.send(message);
        }
        let Some(stdio) = self.channels.stdio_mut() else { return };
        stdio.flow_control.open(id, room as usize);
        // Until the body is a stub, the process may still have to read this input here.
        if self.body.is_none() {
            stdio.watch_input(id);
        }
    }

    /// The reader's holder has closed the peer channel: input comes through home again.
    pub(crate) fn peer_input_closed(&mut self, id: u16, number: u32, room: u32, given: u64) {
        self.channels.peers.input_closed(id, number, given);
        self.make_room(id, room);
    }

    /// The writer's holder has closed the peer channel: output comes through home again, starting with the chunks that may not have reached
    /// the reader.
    pub(crate) async fn peer_output_closed(&mut self, id: u16, number: u32, given: u64, parts: Vec<ByteBuf>) {
        if self.channels.peers.returned(id, number, given) {
            self.channels.stdio_mut().into_iter().for_each(|stdio| stdio.writers.hold(id, parts.len()));
        }
        for part in parts {
            self.guest_news(FromAgent::Data { id, bytes: part.into_vec() }).await;
        }
        self.resume_output(id);
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(PAUSE).await;
            let _ = events.send(Event::Channel(ChannelEvent::Peer(PeerMessage::Again { id, number }))).await;
        });
    }

    /// When both holders have reported how much the peer channel delivered, it is certain what the reader still lacks.
    fn resume_output(&mut self, id: u16) {
        let overlap = self.channels.peers.overlap(id);
        if let (Some(overlap), Some(stdio)) = (overlap, self.channels.stdio_mut()) {
            let bytes = stdio.writers.resume(id, overlap);
            self.written(id, bytes);
        }
    }
}
