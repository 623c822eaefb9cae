//! Those who connect to the guest's sockets from home, and at a hop those whom it has not accepted yet: their connections are made again at the next node, with
//! what has been sent on them.

use std::os::fd::OwnedFd;

use mosix_eligibility::facts::connections;
use mosix_protocol::agent::{ChannelSpec, Socket};

use super::*;

impl Agent {
    /// Somebody at home has connected to one of the guest's sockets.
    pub(super) fn connect(&mut self, listener: u16, id: u16, socket: Socket) -> Result<()> {
        if self.channels.iter().any(|old| old.id() == id && old.is_lent()) {
            self.recall_outputs()?;
        }
        let Some(index) = self.listeners.iter().position(|known| known.id == listener) else { return self.tell(&FromAgent::Eof { id }) };
        match self.listeners[index].connect(socket).and_then(|ours| Channel::connected(id, socket, ours)) {
            Ok(channel) => {
                self.channels.retain(|old| old.id() != id && !old.is_past());
                self.channels.push(channel);
                self.ask_for_more(id)
            }
            Err(_) => {
                self.listeners.remove(index);
                self.tell(&FromAgent::Eof { id })?;
                self.tell(&FromAgent::Eof { id: listener })
            }
        }
    }

    /// What a process that has gone on by itself had in common with the others leads to home from now on.
    pub(super) fn take_ends(&mut self, pid: i32, members: &[i32], ends: Vec<ChannelSpec>) -> Result<()> {
        for spec in ends {
            let id = spec.id;
            match Channel::left(spec, members) {
                Ok(channel) => {
                    self.channels.retain(|old| old.id() != id);
                    self.channels.push(channel);
                    self.ask_for_more(id)?;
                }
                Err(_) => self.tell(&FromAgent::Eof { id })?,
            }
        }
        self.tell(&FromAgent::Took { pid })
    }

    /// Home's sockets wait for connections when the guest's do.
    pub(super) fn tell_listeners(&mut self) -> Result<()> {
        let begun: Vec<u16> = self.listeners.iter_mut().filter_map(|listener| listener.has_begun().then_some(listener.id)).collect();
        begun.into_iter().try_for_each(|id| self.tell(&FromAgent::Listens { id }))
    }

    /// At the next node.
    pub(super) fn connect_callers(&mut self, callers: &[(u16, u16)]) -> Result<()> {
        for (listener, id) in callers {
            let channel = self.channels.iter().find(|channel| channel.id() == *id);
            if let Some(socket) = channel.and_then(Channel::socket) {
                self.connect(*listener, *id, socket)?;
            }
        }
        Ok(())
    }

    /// Finds out which of the guest's sockets are those that others have connected to.
    pub(super) fn find_partners(&mut self) -> Result<()> {
        let unknown: Vec<u32> = self.channels.iter().filter_map(Channel::unknown_partner).collect();
        if unknown.is_empty() && self.listeners.is_empty() {
            return Ok(());
        }
        let listeners = self.listeners.iter().map(|listener| listener.inode);
        let found = connections(&unknown.iter().copied().chain(listeners).collect::<Vec<_>>()).context("cannot see its sockets")?;
        // CRIU would wait for them for ever.
        if found.values().flat_map(|socket| &socket.waiting).any(|waiting| !unknown.contains(waiting)) {
            bail!("one of its own processes waits to be accepted by it: try again in a moment");
        }
        // Bound, and then connected to another: it is no listener.
        self.listeners.retain(|listener| found.get(&listener.inode).is_none_or(|socket| socket.partner.is_none()));
        for channel in &mut self.channels {
            let ours = channel.unknown_partner();
            if let Some(theirs) = ours.and_then(|ours| found.get(&ours)?.partner) {
                channel.set_partner(theirs);
            }
        }
        Ok(())
    }

    /// Takes the connections that the frozen guest, the processes `pids`, has not accepted out of its queues, and makes them again, for the way back. Returns
    /// the listener and the channel of each.
    pub(super) fn renew_callers(&mut self, pids: &[i32]) -> Result<Vec<(u16, u16)>> {
        if self.channels.iter().all(|channel| channel.unknown_partner().is_none()) {
            return Ok(Vec::new());
        }
        // Nothing is taken that cannot be put back.
        self.find_partners()?;
        let unknown: Vec<u32> = self.channels.iter().filter_map(Channel::unknown_partner).collect();
        let waiting: Vec<(usize, OwnedFd)> = self
            .listeners
            .iter()
            .enumerate()
            .flat_map(|(index, listener)| listener.take_callers(pids).into_iter().map(move |accepted| (index, accepted)))
            .collect();
        let partners = connections(&unknown)?;
        let mut callers = Vec::new();
        for (index, accepted) in waiting {
            let inode = u32::try_from(nix::sys::stat::fstat(&accepted)?.st_ino)?;
            let is_its = |ours: u32| partners.get(&ours).is_some_and(|socket| socket.partner == Some(inode));
            let channel = self.channels.iter_mut().find(|channel| channel.unknown_partner().is_some_and(is_its));
            let channel = channel.context("a connection that nobody made waits to be accepted")?;
            let socket = channel.socket().context("a connection without a socket")?;
            channel.renew(&accepted, self.listeners[index].connect(socket)?)?;
            callers.push((self.listeners[index].id, channel.id()));
        }
        Ok(callers)
    }
}
