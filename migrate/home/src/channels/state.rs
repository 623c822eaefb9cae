//! The state of a group's channels. The list of the channels is part of the group's plan.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, Result};
use mosix_eligibility::eligible::{Channel, ChannelKind, Plan};
use mosix_protocol::agent::{ChannelSpec, Direction, ToAgent};
use mosix_runtime::shortcut::Shortcut;
use tokio::sync::{mpsc, oneshot};

use super::data_path::{DataPath, Direct};
use super::descriptors::Flow;
use super::input::Input;
use super::peer_channel::{PeerChannels, PeerMessage};
use super::split_channels::SplitChannel;
use super::stdio::{FIRST_PLACE, Stdio, TERMINAL};
use crate::Event;
use crate::order::{Downlink, Stubs};

/// Maximum number of channels of a group. Further clients wait.
const MAX_CHANNELS: usize = 1024;

/// Events of the channels.
pub enum ChannelEvent {
    /// Home has input on this channel.
    InputReady(u16),
    /// The result of reading this channel needs handling by the deputy: it is not plain data for the guest.
    Input(u16, Input),
    /// Output that took this much of the guest's credit has reached its reader.
    Written(u16, usize),
    /// This output has no reader any more.
    Broken(u16),
    /// A client connects to this socket of the process.
    ClientWaiting(u16),
    /// Message about a peer channel.
    Peer(PeerMessage),
    /// A pause for file descriptors has ended. False: they are lost, so the connection must end.
    Resumed(u16, Flow, bool),
    /// Asks to forward all signals so far. The sender is dropped then.
    Collect(oneshot::Sender<()>),
}

pub(crate) struct Channels {
    /// Set from the first move until the group has ended.
    stdio: Option<Stdio>,
    shortcut: Rc<DataPath>,
    pub(super) peers: PeerChannels,
    /// CRIU keys of the channels at the present holder.
    keys: Vec<(u16, String)>,
    /// The terminal has input that the guest has not asked for yet.
    terminal_pending: bool,
    /// Listening sockets with clients that wait until the guest has arrived.
    waiting_listeners: BTreeSet<u16>,
    /// Last ID given to a channel that was added while the process was remote.
    last_id: u16,
}

impl Channels {
    pub(crate) fn new(keys: Vec<(u16, String)>, events: mpsc::Sender<Event>) -> Self {
        Self {
            stdio: None,
            shortcut: Shortcut::new(events),
            peers: PeerChannels::default(),
            keys,
            terminal_pending: false,
            waiting_listeners: BTreeSet::new(),
            last_id: 0,
        }
    }

    /// See [`Stdio::open`].
    pub(crate) fn open(&mut self, plan: &Plan, places: &[PathBuf], events: mpsc::Sender<Event>) -> Result<()> {
        self.stdio = Some(Stdio::open(plan, places, events, self.shortcut.clone())?);
        Ok(())
    }

    pub(crate) fn close(&mut self) {
        self.stdio = None;
    }

    pub(crate) fn stdio(&self) -> Option<&Stdio> {
        self.stdio.as_ref()
    }

    pub(crate) fn stdio_mut(&mut self) -> Option<&mut Stdio> {
        self.stdio.as_mut()
    }

    pub(crate) fn shortcut(&self) -> Rc<DataPath> {
        self.shortcut.clone()
    }

    /// The data path to `holder`. `None` while a peer channel opens, which must happen between two messages.
    pub(crate) fn direct(&self, holder: Rc<Downlink>, stubs: Stubs) -> Option<Direct> {
        self.stdio.as_ref().filter(|_| !self.peers.are_opening()).map(|stdio| stdio.data_path(holder, stubs))
    }

    /// CRIU's name of a channel at the present holder.
    pub(crate) fn key(&self, channel: &Channel) -> String {
        self.keys.iter().find(|(id, _)| *id == channel.id).map_or(&channel.key, |(_, key)| key).clone()
    }

    /// CRIU's names of the terminal at the present holder.
    pub(crate) fn terminal_keys(&self) -> Vec<String> {
        self.keys.iter().filter(|(id, _)| *id == TERMINAL).map(|(_, key)| key.clone()).collect()
    }

    /// Describes a pipe or socket for a holder.
    pub(crate) fn spec(&self, channel: &Channel) -> ChannelSpec {
        let direction = match self.stdio().and_then(|stdio| stdio.socket(channel.id)) {
            Some(socket) => Direction::Both(socket),
            None if channel.kind == ChannelKind::PipeIn => Direction::Input,
            None => Direction::Output,
        };
        ChannelSpec { id: channel.id, direction, key: self.key(channel), place: None }
    }

    /// The guest has a new holder, which has these keys, and knows neither the terminal nor the peer channels.
    pub(crate) fn holder_changed(&mut self, keys: Vec<(u16, String)>) {
        self.keys = keys;
        if let Some(stdio) = &mut self.stdio {
            stdio.forget_window();
            stdio.flow_control.forget_room();
            self.peers.forget();
        }
    }

    /// Messages that a new holder needs again: the terminal has input, and which pipes are closed at home.
    pub(crate) fn reminders(&self, channels: &[Channel]) -> Vec<ToAgent> {
        let closed = |&Channel { id, kind, .. }: &Channel| match kind {
            ChannelKind::PipeIn if !self.stdio()?.has_input(id) => Some(ToAgent::EndOfInput { id }),
            ChannelKind::PipeOut { .. } if !self.stdio()?.writers.writes(id) => Some(ToAgent::Closed { id }),
            _ => None,
        };
        self.terminal_pending.then_some(ToAgent::Pending).into_iter().chain(channels.iter().filter_map(closed)).collect()
    }

    pub(super) fn set_terminal_pending(&mut self, is_pending: bool) {
        self.terminal_pending = is_pending;
    }

    /// Returns an ID that is not in use and was not used lately: messages about the old channel may still be in transit.
    fn free_id(&mut self, channels: &[Channel]) -> u16 {
        loop {
            self.last_id = (self.last_id + 1) % FIRST_PLACE;
            if channels.iter().all(|channel| channel.id != self.last_id) {
                return self.last_id;
            }
        }
    }

    /// Adds a client of `listener` to `channels`, and returns the message for the guest. During a move clients wait, as they would for a busy
    /// server, because the channels that the next holder prepares for must not change.
    pub(super) fn accept(&mut self, listener: u16, channels: &mut Vec<Channel>, is_moving: bool) -> Option<ToAgent> {
        if is_moving || channels.len() >= MAX_CHANNELS {
            self.waiting_listeners.insert(listener);
            return None;
        }
        let id = self.free_id(channels);
        let stdio = self.stdio.as_mut()?;
        let accepted = stdio.accept(listener, id);
        stdio.watch_listener(listener);
        let socket = accepted?;
        channels.push(Channel { id, kind: ChannelKind::Socket(socket.socket_type), key: String::new(), external: None, fds: Vec::new() });
        Some(ToAgent::Connect { listener, id, socket })
    }

    pub(super) fn take_waiting_listeners(&mut self) -> BTreeSet<u16> {
        std::mem::take(&mut self.waiting_listeners)
    }

    /// Adds the remaining group's end of a connection with a split-off process to `plan`.
    pub(crate) fn connect_split(&mut self, plan: &mut Plan, end: SplitChannel) -> Result<ChannelSpec> {
        let id = self.free_id(&plan.channels);
        let mut channel = end.channel(id)?;
        let stdio = self.stdio.as_mut().context("the group has no channels")?;
        stdio.connect(&channel, (plan.root.pid, plan.root.uid, plan.root.gid))?;
        stdio.set_peer(id, end.peer);
        // The descriptor number will be reused.
        channel.fds.clear();
        // The ID may have been used before.
        self.keys.retain(|(other, _)| *other != id);
        self.keys.push((id, end.key));
        let spec = self.spec(&channel);
        plan.channels.push(channel);
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn channels() -> Channels {
        Channels::new(Vec::new(), mpsc::channel(1).0)
    }

    fn pipe(id: u16) -> Channel {
        Channel { id, kind: ChannelKind::PipeIn, key: "at home".into(), external: None, fds: Vec::new() }
    }

    #[test]
    fn a_new_id_is_neither_in_use_nor_recent_nor_reserved() {
        let (mut channels, used) = (channels(), [pipe(0), pipe(2)]);
        assert_eq!([channels.free_id(&used), channels.free_id(&used)], [1, 3]);
        channels.last_id = FIRST_PLACE - 1;
        assert_eq!(channels.free_id(&used), 1);
    }

    #[test]
    fn clients_wait_during_a_move_and_at_the_limit() {
        let (mut channels, mut all) = (channels(), vec![pipe(0); MAX_CHANNELS]);
        channels.accept(1, &mut Vec::new(), true);
        channels.accept(2, &mut all, false);
        channels.accept(3, &mut Vec::new(), false);
        assert_eq!([channels.take_waiting_listeners(), channels.take_waiting_listeners()], [[1, 2].into(), BTreeSet::new()]);
    }

    #[test]
    fn a_hop_uses_the_keys_of_the_present_holder() {
        let mut channels = channels();
        channels.holder_changed(vec![(1, "away".into()), (TERMINAL, "tty".into())]);
        assert_eq!([1, 2].map(|id| channels.spec(&pipe(id)).key), ["away", "at home"]);
        assert_eq!(channels.terminal_keys(), ["tty"]);
    }
}
