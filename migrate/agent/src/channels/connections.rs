//! Connections from home to the guest's listening Unix sockets.
//!
//! CRIU cannot dump a connection that the guest has not accepted yet. The destination creates it again, with the data already sent on it.

use std::os::fd::OwnedFd;

use anyhow::{Context, Result, bail};
use mosix_eligibility::facts::connections;
use mosix_protocol::agent::{FromAgent, Socket};
use mosix_protocol::local::MoveError;
use nix::errno::Errno;

use super::channel::Channel;
use super::{Channels, OutputSink};
use crate::network::listener::{Listener, Listeners};

impl Channels {
    /// Creates channel `id` by connecting to one of the guest's listeners. Returns false if the listener is closed or full.
    pub(super) fn connect(
        &mut self,
        listeners: &mut Listeners,
        listener: u16,
        id: u16,
        socket: Socket,
        shim: &mut impl OutputSink,
    ) -> Result<bool> {
        let Some(known) = listeners.iter().find(|known| known.id == listener) else {
            return shim.send(FromAgent::Eof { id }).map(|()| false);
        };
        let channel = match known.connect(socket).and_then(|ours| Channel::connected(id, socket, ours)) {
            Ok(channel) => channel,
            Err(error) => {
                shim.send(FromAgent::Eof { id })?;
                if !matches!(error.downcast_ref(), Some(Errno::EAGAIN | Errno::EMFILE)) {
                    listeners.retain(|known| known.id != listener);
                    shim.send(FromAgent::Eof { id: listener })?;
                }
                return Ok(false);
            }
        };
        self.add_connection(channel);
        Ok(true)
    }

    pub(super) fn add_connection(&mut self, channel: Channel) {
        self.all.retain(|old| old.id() != channel.id() && !old.is_past());
        self.all.push(channel);
    }

    /// Inodes of init's ends of the connections whose other end is not known yet.
    fn unpaired(&self) -> Vec<u32> {
        self.all.iter().filter_map(Channel::unknown_partner).collect()
    }

    /// Finds the guest's end of each connection that it has accepted.
    pub(crate) fn find_partners(&mut self, listeners: &mut Listeners) -> Result<()> {
        let unpaired = self.unpaired();
        let inodes: Vec<u32> = unpaired.iter().copied().chain(listeners.iter().map(|listener| listener.inode)).collect();
        if inodes.is_empty() {
            return Ok(());
        }
        let found = connections(&inodes).context("cannot list the guest's sockets")?;
        // CRIU would wait for them for ever.
        if found.values().flat_map(|socket| &socket.waiting).any(|waiting| !unpaired.contains(waiting)) {
            bail!(MoveError::transient("a Unix connection within the group is not accepted yet; try again in a moment"));
        }
        // A socket that was bound and then connected is no listener.
        listeners.retain(|listener| found.get(&listener.inode).is_none_or(|socket| socket.partner.is_none()));
        for channel in &mut self.all {
            if let Some(theirs) = channel.unknown_partner().and_then(|ours| found.get(&ours)?.partner) {
                channel.set_partner(theirs);
            }
        }
        Ok(())
    }

    /// Removes the connections that the frozen processes `pids` have not accepted from their queues, and creates them again in case the guest
    /// resumes here. Returns the listener ID and channel ID of each.
    pub(crate) fn renew_unaccepted(&mut self, listeners: &mut Listeners, pids: &[i32]) -> Result<Vec<(u16, u16)>> {
        if self.unpaired().is_empty() {
            return Ok(Vec::new());
        }
        // Fails before any connection is removed that could not be put back.
        self.find_partners(listeners)?;
        let unpaired = self.unpaired();
        let waiting: Vec<(&Listener, OwnedFd)> = listeners
            .iter()
            .flat_map(|listener| listener.take_callers(pids).into_iter().map(move |accepted| (listener, accepted)))
            .collect();
        let partners = connections(&unpaired)?;
        let mut renewed = Vec::new();
        for (listener, accepted) in waiting {
            let inode = u32::try_from(nix::sys::stat::fstat(&accepted)?.st_ino)?;
            let is_partner = |ours: u32| partners.get(&ours).is_some_and(|socket| socket.partner == Some(inode));
            let channel = self.all.iter_mut().find(|channel| channel.unknown_partner().is_some_and(is_partner));
            let channel = channel.context("a connection from an unknown client is waiting to be accepted")?;
            let socket = channel.socket().context("a connection without a socket")?;
            channel.renew(&accepted, listener.connect(socket)?)?;
            renewed.push((listener.id, channel.id()));
        }
        Ok(renewed)
    }
}
