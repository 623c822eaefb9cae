//! Connections of the guest to home's [name services](mosix_protocol::agent::name_services).
//!
//! The supervisor connects the guest's socket to init instead, and writes the ID of the service first. Init asks home for a connection to that
//! service. The two are then a channel like any other.

use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_protocol::agent::name_services::NameService;
use mosix_protocol::local::MoveError;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::net::{SendFlags, SocketAddrUnix, connect, send};

use crate::workshop;

const DIRECTORY: &str = "lookups";
/// Time for the supervisor to write the ID.
const TIMEOUT: Duration = Duration::from_secs(5);

fn address() -> PathBuf {
    workshop::path(DIRECTORY).join("socket")
}

/// For the supervisor.
pub(crate) fn redirect(socket: &OwnedFd, service: NameService) -> io::Result<()> {
    connect(socket, &SocketAddrUnix::new(address())?)?;
    Ok(send(socket, &service.listener().to_ne_bytes(), SendFlags::NOSIGNAL).map(drop)?)
}

/// Init's part.
#[derive(Default)]
pub(crate) struct Lookups {
    listener: Option<UnixListener>,
    /// The connection for which home has been asked. Others wait in the backlog.
    asked: Option<UnixStream>,
}

impl Lookups {
    pub(crate) fn listen(&mut self) -> Result<()> {
        let listener = workshop::create(&workshop::path(DIRECTORY)).and_then(|()| UnixListener::bind(address()));
        self.listener = Some(listener.context("cannot create the socket for name lookups")?);
        Ok(())
    }

    pub(crate) fn interest(&self) -> Option<BorrowedFd<'_>> {
        self.listener.as_ref().filter(|_| self.asked.is_none()).map(AsFd::as_fd)
    }

    /// The listener is readable. Returns the service for which home must be asked.
    pub(crate) fn accept(&mut self) -> Option<NameService> {
        let (mut connection, mut id) = (self.listener.as_ref()?.accept().ok()?.0, [0; 2]);
        connection.set_read_timeout(Some(TIMEOUT)).and_then(|()| connection.read_exact(&mut id)).ok()?;
        connection.set_nonblocking(true).ok()?;
        NameService::of_listener(u16::from_ne_bytes(id)).inspect(|_| self.asked = Some(connection))
    }

    /// Home has answered.
    pub(crate) fn take(&mut self) -> Option<OwnedFd> {
        self.asked.take().map(OwnedFd::from)
    }

    /// A connection can move only when it has become a channel.
    pub(crate) fn check(&self) -> Result<()> {
        let has_backlog = |listener| poll(&mut [PollFd::new(listener, PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1);
        let waits = self.asked.is_some() || self.interest().is_some_and(has_backlog);
        ensure!(!waits, MoveError::transient("the process is looking up a name; try again in a moment"));
        Ok(())
    }
}
