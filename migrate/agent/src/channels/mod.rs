//! The guest's pipes, Unix socket connections and terminal, which init relays to and from the shim.
//!
//! [`Channels`] owns the pipes and connections (each is a [`channel`]), and [`terminal`] owns the terminal. [`relay`] routes data between them
//! and the shim by channel ID. [`credit`] bounds the output in flight.

mod channel;
mod connections;
pub(crate) mod credit;
pub(crate) mod devpts;
pub(crate) mod ownership;
mod pending_exits;
mod pending_output;
mod pipe_fairness;
pub(crate) mod pty;
pub(crate) mod relay;
pub(crate) mod socket_pair;
pub(crate) mod terminal;
pub(crate) mod terminal_readers;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use anyhow::{Result, ensure};
use mosix_criu::freezer::Freezer;
use mosix_criu::images::sockets::Replaced;
use mosix_protocol::agent::{ChannelSpec, Direction, End, FromAgent};
use nix::poll::PollFlags;

use crate::control::Sink;
use crate::files::Replacements;
use channel::{Channel, Output};
use credit::Credit;
use pending_exits::PendingExits;
use pending_output::PendingOutput;

/// The shim, as the channels see it.
pub(crate) trait OutputSink: Sink {
    /// Precedes each read of output, and each new source of it.
    fn expect_output(&mut self);

    /// Sends output of the guest. Output may contain PIDs, so new processes are reported first.
    fn send_output(&mut self, message: FromAgent) -> Result<()>;
}

/// Init's ends of the guest's pipes and Unix socket connections.
#[derive(Default)]
pub(crate) struct Channels {
    all: Vec<Channel>,
    pending: PendingOutput,
    exits: PendingExits,
    /// Init's PID on the node, if the guest is at home and its deputy passes file descriptors.
    pub(crate) init: Option<i32>,
    has_passed_descriptors: bool,
}

impl Channels {
    /// Creates the pipes and sockets, and adds the guest's ends to `guest_ends`.
    pub(crate) fn open(specs: Vec<ChannelSpec>, guest_ends: &mut Replacements) -> Result<Self> {
        let mut all = Vec::new();
        for spec in specs {
            if spec.place.is_some() {
                all.extend(Channel::at_place(spec)?);
            } else if let Some((_, pipe)) = guest_ends.iter().find(|(key, _)| *key == spec.key) {
                all.push(Channel::of_pipe(spec, pipe.as_fd())?);
            } else {
                let (channel, guest_end) = Channel::open(spec)?;
                all.push(channel);
                guest_ends.push(guest_end);
            }
        }
        Ok(Self { all, ..Self::default() })
    }

    fn with_id(&mut self, id: u16) -> impl Iterator<Item = &mut Channel> {
        self.all.iter_mut().filter(move |channel| channel.id() == id)
    }

    fn get(&mut self, id: u16) -> Option<&mut Channel> {
        self.with_id(id).next()
    }

    /// CRIU's key of each channel at the next dump.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (u16, String)> {
        self.all.iter().map(|channel| (channel.id(), channel.key().to_owned()))
    }

    /// ID, file descriptor and inode of each end to which the shim may write directly.
    pub(crate) fn inputs(&self) -> Vec<(u16, i32, u64)> {
        self.all.iter().filter_map(Channel::input).collect()
    }

    /// ID and inode of the guest's end of each open socket.
    pub(crate) fn sockets(&self) -> impl Iterator<Item = (u16, u32)> {
        self.all.iter().filter_map(|channel| Some((channel.id(), channel.open_socket()?)))
    }

    pub(crate) fn is_input_pipe(&self, id: u16) -> bool {
        self.all.iter().any(|channel| channel.id() == id && channel.spec.direction == Direction::Input)
    }

    /// Gives the guest's sockets the properties of the dumped ones.
    pub(crate) fn settle(&mut self, replaced: &[Replaced]) -> Result<()> {
        self.all.iter_mut().try_for_each(|channel| channel.settle(replaced.iter().find(|socket| socket.number == channel.id())))
    }

    /// The events to poll for, each with its channel's index.
    pub(crate) fn interests(&self) -> impl Iterator<Item = (usize, (BorrowedFd<'_>, PollFlags))> {
        self.all.iter().enumerate().filter_map(|(index, channel)| Some((index, channel.interest()?)))
    }

    /// The ends from which output can be read now, each with its channel's ID.
    pub(crate) fn outputs(&self) -> impl Iterator<Item = (u16, BorrowedFd<'_>)> {
        self.all
            .iter()
            .filter_map(|channel| Some((channel.id(), channel.interest().filter(|(_, events)| events.contains(PollFlags::POLLIN))?.0)))
    }

    /// The time at which a paused input resumes, or an exit stops waiting for a reader.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.all.iter().filter_map(Channel::pause_end).chain(self.exits.due()).min()
    }

    fn waits_for_credit(&self) -> bool {
        self.all.iter().any(Channel::waits_for_credit)
    }

    fn credits(&mut self) -> impl Iterator<Item = &mut Credit> {
        self.all.iter_mut().map(Channel::credit)
    }

    fn grant(&mut self, id: u16, bytes: usize) {
        self.with_id(id).for_each(|channel| channel.grant(bytes));
    }

    /// Moves data through the channels with the indices `ready`, and requests input for all that have room.
    fn transfer(&mut self, ready: &[usize], freezer: &Freezer, shim: &mut impl OutputSink) -> Result<()> {
        for index in ready {
            self.forward_output(*index, shim)?;
            let Some(channel) = self.all.get_mut(*index) else { continue };
            channel.has_room(|| freezer.members());
            channel.flush();
            let id = channel.id();
            self.report_if_closed(id, shim)?;
        }
        let now = Instant::now();
        self.all.iter_mut().for_each(|channel| channel.end_pause_if_due(now));
        self.exits.advance(&mut self.all, now, shim)?;
        self.request_descriptors(shim)?;
        self.all.iter_mut().try_for_each(|channel| request_input(channel, shim))
    }

    /// Sends all output for which there is credit.
    fn drain(&mut self, shim: &mut impl OutputSink) -> Result<()> {
        for index in 0..self.all.len() {
            while self.forward_output(index, shim)?.is_some() {}
        }
        Ok(())
    }

    fn drain_pipes_once(&mut self, shim: &mut impl OutputSink) -> Result<()> {
        for index in 0..self.all.len() {
            let mut left = self.all.get(index).map_or(0, Channel::waiting_bytes);
            while left > 0
                && let Some(sent) = self.forward_output(index, shim)?
            {
                left = left.saturating_sub(sent);
            }
        }
        Ok(())
    }

    /// Sends one message. Returns the length of its data, if it had any.
    fn forward_output(&mut self, index: usize, shim: &mut impl OutputSink) -> Result<Option<usize>> {
        let Some(channel) = self.all.get_mut(index) else { return Ok(None) };
        let id = channel.id();
        shim.expect_output();
        match channel.take_output(self.init) {
            Output::Bytes(bytes) => {
                let length = bytes.len();
                shim.send_output(FromAgent::Data { id, bytes })?;
                return self.pending.advance(id, length, shim).map(|()| Some(length));
            }
            Output::WroteAll => shim.send(FromAgent::WroteAll { id })?,
            Output::Eof => {
                self.pending.advance(id, usize::MAX, shim)?;
                shim.send(FromAgent::Eof { id })?;
            }
            Output::Uncarried(what) => shim.send(FromAgent::Uncarried { id, what: what.to_owned() })?,
            Output::Descriptors(end) => {
                self.has_passed_descriptors = true;
                shim.send_output(FromAgent::HasDescriptors { id, end })?;
            }
            Output::Nothing => {}
        }
        Ok(None)
    }

    /// Home has descriptors for this channel.
    pub(crate) fn expect_descriptors(&mut self, id: u16, shim: &mut impl Sink) -> Result<()> {
        self.has_passed_descriptors = true;
        self.with_id(id).for_each(|channel| channel.awaits_descriptors = true);
        self.request_descriptors(shim)
    }

    fn request_descriptors(&mut self, shim: &mut impl Sink) -> Result<()> {
        let Some(init) = self.init else { return Ok(()) };
        let mut ready = self.all.iter_mut().filter_map(|channel| Some((channel.id(), channel.end_for_descriptors(init)?)));
        ready.try_for_each(|(id, end)| shim.send(FromAgent::TakesDescriptors { id, end }))
    }

    /// Home has taken the descriptors of this channel.
    pub(crate) fn resume_output(&mut self, id: u16) {
        self.with_id(id).for_each(|channel| channel.has_descriptors = false);
    }

    /// A passed descriptor may be of any kind, and may live on in a mapping, an epoll set or another message. A dump would copy its object.
    pub(crate) fn check_descriptors(&self) -> Result<()> {
        ensure!(!self.has_passed_descriptors, "the process has exchanged file descriptors with another process, so it must stay at home");
        Ok(())
    }

    fn close_input(&mut self, id: u16, shim: &mut impl Sink) -> Result<()> {
        self.with_id(id).for_each(Channel::finish_input);
        self.report_if_closed(id, shim)
    }

    /// Home's reader has closed an output.
    pub(crate) fn close_output(&mut self, id: u16, shim: &mut impl Sink) -> Result<()> {
        self.with_id(id).for_each(Channel::refuse_output);
        self.report_if_closed(id, shim)?;
        self.pending.advance(id, usize::MAX, shim)
    }

    /// Reports the inputs that have lost their last reader.
    pub(crate) fn report_closed(&mut self, shim: &mut impl Sink) -> Result<()> {
        let mut closed = self.all.iter_mut().filter_map(|channel| channel.was_closed().then(|| channel.id()));
        closed.try_for_each(|id| shim.send(FromAgent::Eof { id }))
    }

    fn report_if_closed(&mut self, id: u16, shim: &mut impl Sink) -> Result<()> {
        if self.with_id(id).any(Channel::was_closed) { shim.send(FromAgent::Eof { id }) } else { Ok(()) }
    }

    /// Takes over the end of a pipe or socket from `members`, which were split off. Returns false if the end is no longer open.
    fn adopt(&mut self, spec: ChannelSpec, members: &[i32]) -> bool {
        let Ok(channel) = Channel::left(spec, members) else { return false };
        self.all.retain(|old| old.id() != channel.id());
        self.all.push(channel);
        true
    }

    /// Process `pid` was split off. Home must receive its remaining output before any from its new node.
    fn await_output_of(&mut self, pid: i32, outputs: &[u16], shim: &mut impl Sink) -> Result<()> {
        for id in outputs.iter().copied() {
            let bytes = self.get(id).map_or(0, |channel| channel.waiting_bytes());
            self.pending.add(pid, id, bytes, shim)?;
        }
        Ok(())
    }

    /// The split-off process `pid` has exited: see [`pending_exits`].
    fn await_exit(&mut self, pid: i32, end: End, shim: &mut impl Sink) -> Result<()> {
        self.exits.add(pid, end, &self.all, Instant::now());
        self.exits.advance(&mut self.all, Instant::now(), shim)?;
        self.all.iter_mut().try_for_each(|channel| request_input(channel, shim))
    }

    /// Copies the input that the frozen processes `pids` have not read.
    fn unread(&mut self, pids: &[i32]) -> Result<Vec<(u16, Vec<u8>)>> {
        let (mut unread, mut pipes) = (Vec::new(), BTreeSet::new());
        for channel in &mut self.all {
            let id = channel.id();
            let is_first = channel.spec.direction != Direction::Input || pipes.insert(channel.key().to_owned());
            unread.extend(channel.unread(pids, is_first)?.into_iter().map(|bytes| (id, bytes)));
        }
        Ok(unread)
    }
}

fn request_input(channel: &mut Channel, shim: &mut impl Sink) -> Result<()> {
    channel.ask().map_or(Ok(()), |bytes| shim.send(FromAgent::Wants { id: channel.id(), bytes }))
}
