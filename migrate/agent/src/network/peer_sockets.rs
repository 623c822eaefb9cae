//! Sockets that stand in for those at home with which the guest exchanges datagrams. Each has the name of one: so the guest sees who sends, and what it sends there comes
//! here.
//!
//! An abstract name is free, since the guest has a network of its own. At a path the guest finds the stand-in instead of what this node has there ([`super::mount_point`]).

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use mosix_protocol::agent::Socket;
use mosix_protocol::agent::letter::path_of;
use nix::mount::{MntFlags, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use super::mount_point::Place;
use super::unix_address::Address;
use crate::channels::socket_pair;

/// Those beyond are forgotten, first the ones that were used longest ago.
const MOST: usize = 128;

/// All that the guest knows.
pub(super) struct StandIns {
    /// The last used one is the last.
    known: Vec<StandIn>,
    /// User and group with whose rights files are made.
    user: (u32, u32),
    /// The guest's folder, to which paths may be relative, once it has one.
    pub(super) folder: PathBuf,
}

pub(super) struct StandIn {
    pub(super) name: Vec<u8>,
    socket: OwnedFd,
    /// `None` if it has no name.
    address: Option<Address>,
    /// Where the guest finds it, if it was put there.
    shown: Option<PathBuf>,
    /// The file, if one was missing there.
    place: Option<Place>,
    /// A socket of the guest is connected to it.
    is_kept: bool,
}

impl StandIns {
    pub(super) fn new(user: (u32, u32)) -> Self {
        Self { known: Vec::new(), user, folder: PathBuf::new() }
    }

    /// The one with this name, which is made if there is none. If home has somebody there (`is_found`), the guest finds it, too.
    pub(super) fn of(&mut self, name: &[u8], is_found: bool) -> Result<&StandIn> {
        let known = self.known.iter().position(|known| known.name == name);
        let mut found = known.map_or_else(|| StandIn::new(name), |index| Ok(self.known.remove(index)))?;
        if let Some(path) = path_of(name).filter(|_| is_found) {
            found.show(&self.folder.join(path), self.user);
        }
        if self.known.len() >= MOST {
            let first = self.known.iter().position(|known| !known.is_kept).unwrap_or(0);
            self.known.remove(first);
        }
        self.known.push(found);
        Ok(&self.known[self.known.len() - 1])
    }

    /// Connects a socket of the guest to the one with this name, which is then kept.
    pub(super) fn connect(&mut self, socket: &OwnedFd, name: &[u8]) -> Result<()> {
        self.of(name, false)?;
        let Some(StandIn { is_kept, address: Some(address), .. }) = self.known.last_mut() else { return Ok(()) };
        *is_kept = true;
        Ok(address.connect(socket)?)
    }

    /// One to which the guest has sent something.
    pub(super) fn with_output(&self) -> Option<&StandIn> {
        if self.known.is_empty() {
            return None;
        }
        let mut fds: Vec<PollFd<'_>> = self.known.iter().map(|known| PollFd::new(known.as_fd(), PollFlags::POLLIN)).collect();
        poll(&mut fds, PollTimeout::ZERO).ok().filter(|count| *count > 0)?;
        let index = fds.iter().position(|fd| fd.any() == Some(true))?;
        self.known.get(index)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &StandIn> {
        self.known.iter()
    }
}

impl StandIn {
    fn new(name: &[u8]) -> Result<Self> {
        let socket = socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        socket_pair::bound(&socket, Socket { socket_type: libc::SOCK_DGRAM, peer: (0, 0) })?;
        let address = if name.is_empty() { None } else { Some(Address::bind(&socket, name)?) };
        Ok(Self { name: name.to_owned(), socket, address, shown: None, place: None, is_kept: false })
    }

    /// Makes sure that the guest finds it there. If that cannot be, it still sees who sends.
    fn show(&mut self, path: &Path, user: (u32, u32)) {
        if path.is_relative() || self.is_at(path) {
            return;
        }
        self.hide();
        // What is no socket is not for us to hide.
        let has_socket = path.metadata().is_ok_and(|found| found.file_type().is_socket());
        if !has_socket {
            self.place = Place::take(path, user).ok();
        }
        let can_be_shown = has_socket || self.place.is_some();
        if can_be_shown && self.address.as_ref().is_some_and(|address| address.show(path).is_ok()) {
            self.shown = Some(path.to_owned());
        }
    }

    fn hide(&mut self) {
        if let Some(path) = self.shown.take().filter(|path| self.is_at(path)) {
            let _ = umount2(&path, MntFlags::MNT_DETACH);
        }
        self.place = None;
    }

    fn is_at(&self, path: &Path) -> bool {
        self.address.as_ref().is_some_and(|address| address.is_at(path))
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.hide();
    }
}
