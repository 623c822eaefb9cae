//! Sockets of the guest that others connect to by a name. The real one with that name is at home, where connections come in; for each, init makes one to the
//! guest's own socket, which has the same name and is found by nobody.

use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, Result};
use mosix_criu::images::sockets::{Replaced, inherit_key};
use mosix_protocol::agent::{ListenerSpec, Socket};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, getsockopt, listen, socket, sockopt};
use rustix::net::{SocketFlags, accept_with};

use super::unix_address::Address;
use crate::channels::socket_pair;
use crate::files::Replacements;

/// The guest's named sockets that accept connections, or may do so later.
#[derive(Default)]
pub(crate) struct Listeners(Vec<Listener>);

impl Listeners {
    /// Creates the sockets, and adds the guest's descriptors to `guest_ends`.
    pub(crate) fn open(specs: &[ListenerSpec], guest_ends: &mut Replacements) -> Result<Self> {
        let mut listeners = Vec::new();
        for spec in specs {
            let (listener, guest_end) = Listener::open(spec)?;
            listeners.push(listener);
            guest_ends.push(guest_end);
        }
        Ok(Self(listeners))
    }

    /// Gives the sockets the modes of the dumped ones.
    pub(crate) fn settle(&mut self, replaced: &[Replaced]) -> Result<()> {
        self.0.iter_mut().try_for_each(|listener| listener.settle(replaced.iter().find(|socket| socket.number == listener.id)))
    }

    /// IDs of the sockets on which the guest has called listen(2) since the last call.
    pub(crate) fn take_listening(&mut self) -> Vec<u16> {
        self.0.iter_mut().filter_map(|listener| listener.has_begun().then_some(listener.id)).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Listener> {
        self.0.iter()
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&Listener) -> bool) {
        self.0.retain(keep);
    }
}

/// Init's view of such a socket.
pub(crate) struct Listener {
    pub(crate) id: u16,
    pub(crate) inode: u32,
    socket_type: i32,
    /// The guest's socket, until it is restored and waits for connections.
    theirs: Option<OwnedFd>,
    address: Address,
}

impl Listener {
    /// Makes the socket; returns also the guest's descriptor, with the CRIU key that it replaces.
    fn open(spec: &ListenerSpec) -> Result<(Self, (String, OwnedFd))> {
        let ListenerSpec { id, socket_type, ref name } = *spec;
        let kind = SockType::try_from(socket_type).context("a socket of an unknown type")?;
        let theirs = socket(AddressFamily::Unix, kind, SockFlag::SOCK_CLOEXEC, None)?;
        let address = Address::bind(&theirs, name)?;
        let inode = u32::try_from(nix::sys::stat::fstat(&theirs)?.st_ino)?;
        let kept = Some(theirs.try_clone()?);
        Ok((Self { id, inode, socket_type, theirs: kept, address }, (inherit_key(id), theirs)))
    }

    /// Gives it the mode of the one that it replaces.
    fn settle(&mut self, replaced: Option<&Replaced>) -> Result<()> {
        let Some(replaced) = replaced else {
            self.theirs = None;
            return Ok(());
        };
        let Some(theirs) = &self.theirs else { return Ok(()) };
        socket_pair::set_mode(theirs, replaced)?;
        if replaced.listens { Ok(listen(theirs, Backlog::MAXCONN)?) } else { Ok(()) }
    }

    /// Whether the guest waits for connections there, once if so: then our copy of its socket goes.
    fn has_begun(&mut self) -> bool {
        let Some(theirs) = self.theirs.take_if(|theirs| getsockopt(theirs, sockopt::AcceptConn).unwrap_or(false)) else { return false };
        // Home accepts at once, so clients that would block in connect(2) there wait in this backlog.
        let _ = listen(&theirs, Backlog::MAXCONN);
        true
    }

    /// Accepts what waits at the guest's socket, in the place of the guest: the frozen processes `pids`.
    pub(crate) fn take_callers(&self, pids: &[i32]) -> Vec<OwnedFd> {
        let Some(theirs) = socket_pair::end_of(pids, &format!("socket:[{}]", self.inode)) else { return Vec::new() };
        let waits = || {
            let mut fds = [PollFd::new(theirs.as_fd(), PollFlags::POLLIN)];
            poll(&mut fds, PollTimeout::ZERO).is_ok_and(|count| count > 0)
        };
        std::iter::from_fn(|| waits().then(|| accept_with(&theirs, SocketFlags::CLOEXEC).ok()).flatten()).collect()
    }

    /// Connects to it as the user that `socket` names.
    ///
    /// # Errors
    /// The guest has closed it, or its backlog is full (`EAGAIN`).
    pub(crate) fn connect(&self, from: Socket) -> Result<OwnedFd> {
        let kind = SockType::try_from(self.socket_type).context("a socket of an unknown type")?;
        socket_pair::as_user(from.peer, || {
            let ours = socket(AddressFamily::Unix, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
            self.address.connect(&ours)?;
            nix::Result::Ok(ours)
        })?
        .context("the guest no longer accepts connections at that address")
    }
}
