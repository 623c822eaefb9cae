//! Routes data between the shim and the terminal, the channels and the datagram sockets, which share one space of IDs.

use std::os::fd::OwnedFd;

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{ChannelSpec, End, FromAgent, Socket};

use super::channel::Channel;
use super::credit::Credit;
use super::terminal::TerminalChannel;
use super::{Channels, OutputSink, request_input};
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listeners;

/// Borrows both sides for one operation.
pub(crate) struct Relay<'a, S> {
    pub(crate) terminal: &'a mut TerminalChannel,
    pub(crate) channels: &'a mut Channels,
    pub(crate) listeners: &'a mut Listeners,
    pub(crate) datagrams: &'a mut Datagrams,
    pub(crate) freezer: &'a Freezer,
    /// Input is requested only for a running guest.
    pub(crate) is_running: bool,
    pub(crate) shim: S,
}

impl<S: OutputSink> Relay<'_, S> {
    /// Moves data after poll(2). `ready` has the indices of the channels with events.
    pub(crate) fn transfer(&mut self, terminal_ready: bool, ready: &[usize]) -> Result<()> {
        if terminal_ready {
            self.terminal.drain(&mut self.shim)?;
        }
        self.channels.transfer(ready, self.freezer, &mut self.shim)?;
        self.drain_datagrams()?;
        self.datagrams.flush(&|| self.freezer.members());
        self.request_datagrams()?;
        self.request_terminal_input()
    }

    /// Delivers input from home.
    pub(crate) fn input(&mut self, id: u16, bytes: Vec<u8>) -> Result<()> {
        self.deliver(id, bytes)?;
        self.request_more(id)
    }

    /// Delivers input that has migrated with the guest.
    pub(crate) fn restore_unread(&mut self, unread: Vec<(u16, Vec<u8>)>) -> Result<()> {
        for (id, bytes) in unread {
            match self.channels.get(id) {
                Some(channel) => channel.bring(bytes),
                None => self.deliver(id, bytes)?,
            }
        }
        Ok(())
    }

    fn deliver(&mut self, id: u16, bytes: Vec<u8>) -> Result<()> {
        if self.terminal.has_id(id) {
            self.terminal.write(&bytes)?;
        } else if let Some(channel) = self.channels.get(id) {
            channel.deliver(bytes);
        } else if self.datagrams.deliver(id, &bytes) {
            self.datagrams.flush(&|| self.freezer.members());
        }
        Ok(())
    }

    pub(crate) fn close_input(&mut self, id: u16) -> Result<()> {
        if self.terminal.has_id(id) { self.terminal.write_eof() } else { self.channels.close_input(id, &mut self.shim) }
    }

    /// Requests input at once if there is room, because no event may wake init for a while.
    fn request_more(&mut self, id: u16) -> Result<()> {
        if !self.is_running {
            return Ok(());
        }
        self.channels.get(id).map_or(Ok(()), |channel| request_input(channel, &mut self.shim))?;
        self.request_datagrams()
    }

    fn request_datagrams(&mut self) -> Result<()> {
        // Every datagram costs more than one byte, so home sends exactly one.
        self.datagrams.ask().into_iter().try_for_each(|id| self.shim.send(FromAgent::Wants { id, bytes: 1 }))
    }

    pub(crate) fn request_terminal_input(&mut self) -> Result<()> {
        if self.is_running { self.terminal.request_input(self.freezer, &mut self.shim) } else { Ok(()) }
    }

    /// Home has consumed `bytes` of an output.
    pub(crate) fn grant(&mut self, id: u16, bytes: usize) {
        if self.terminal.has_id(id) {
            self.terminal.credit().grant(bytes);
        }
        self.channels.grant(id, bytes);
        self.datagrams.grant(id, bytes);
    }

    /// A process at home has connected to one of the guest's listeners.
    pub(crate) fn connect(&mut self, listener: u16, id: u16, socket: Socket) -> Result<()> {
        self.shim.expect_output();
        if self.channels.connect(self.listeners, listener, id, socket, &mut self.shim)? { self.request_more(id) } else { Ok(()) }
    }

    /// Makes channel `id` of init's end of a connection from the guest, or else closes it.
    pub(crate) fn adopt(&mut self, id: u16, socket: Socket, connection: Option<OwnedFd>) -> Result<()> {
        let Some(Ok(channel)) = connection.map(|ours| Channel::connected(id, socket, ours)) else {
            return self.shim.send(FromAgent::Eof { id });
        };
        self.channels.add_connection(channel);
        self.request_more(id)
    }

    /// Creates the connections that the guest had not accepted when it was dumped.
    pub(crate) fn restore_unaccepted(&mut self, unaccepted: &[(u16, u16)]) -> Result<()> {
        for (listener, id) in unaccepted.iter().copied() {
            if let Some(socket) = self.channels.get(id).and_then(|channel| channel.socket()) {
                self.connect(listener, id, socket)?;
            }
        }
        Ok(())
    }

    /// Process `pid` was split off with `members`. The `ends` that it shared with the guest now lead to home.
    pub(crate) fn split_off(&mut self, pid: i32, members: &[i32], ends: Vec<ChannelSpec>, outputs: &[u16]) -> Result<()> {
        self.shim.expect_output();
        for spec in ends {
            let id = spec.id;
            if self.channels.adopt(spec, members) { self.request_more(id) } else { self.shim.send(FromAgent::Eof { id }) }?;
        }
        // Home holds back the process's later output to the terminal until it has written this.
        self.with_overdraft(|relay| relay.terminal.drain(&mut relay.shim))?;
        self.shim.send(FromAgent::Took { pid })?;
        self.channels.await_output_of(pid, outputs, &mut self.shim)
    }

    /// The split-off process `pid` has exited.
    pub(crate) fn await_exit(&mut self, pid: i32, end: End) -> Result<()> {
        self.channels.await_exit(pid, end, &mut self.shim)
    }

    /// Sends all available output. Returns false if home must grant credit first.
    pub(crate) fn drain(&mut self) -> Result<bool> {
        self.terminal.drain(&mut self.shim)?;
        self.channels.drain(&mut self.shim)?;
        self.drain_datagrams()?;
        Ok(!(self.channels.waits_for_credit() || self.datagrams.waits_for_credit() || self.terminal.waits_for_credit()))
    }

    fn drain_datagrams(&mut self) -> Result<()> {
        if self.datagrams.interest().next().is_some() {
            self.shim.expect_output();
        }
        while let Some(datagram) = self.datagrams.take_output() {
            self.shim.send_output(datagram)?;
        }
        Ok(())
    }

    /// Sends all output of a guest that is frozen or has exited, beyond home's credit. Returns false if it exceeds the overdraft, too.
    pub(crate) fn drain_with_overdraft(&mut self) -> Result<bool> {
        self.with_overdraft(Self::drain)
    }

    /// Sends the present contents of the output pipes, beyond home's credit. Running processes may be refilling them.
    pub(crate) fn drain_pipes_once(&mut self) -> Result<()> {
        self.with_overdraft(|relay| relay.channels.drain_pipes_once(&mut relay.shim))
    }

    fn with_overdraft<T>(&mut self, send: impl FnOnce(&mut Self) -> T) -> T {
        self.credits().for_each(Credit::overdraw);
        let result = send(self);
        self.credits().for_each(Credit::repay);
        result
    }

    fn credits(&mut self) -> impl Iterator<Item = &mut Credit> {
        self.channels.credits().chain([self.terminal.credit()])
    }

    /// The input that the frozen processes `pids` have not read. `leads`: init leads the terminal's session.
    pub(crate) fn unread(&mut self, pids: &[i32], leads: bool) -> Result<Vec<(u16, Vec<u8>)>> {
        let mut unread = self.channels.unread(pids)?;
        unread.extend(self.datagrams.unread(pids));
        unread.extend(self.terminal.take_unread(leads)?);
        Ok(unread)
    }
}
