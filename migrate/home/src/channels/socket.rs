//! Home's end of a guest's Unix socket: the real socket, through a duplicate of the process's descriptor.
//!
//! Unlike a pipe, a socket cannot be reopened, so it shares its file status flags with the process, which may have to continue with it.
//! Therefore no flags are changed, and nothing is read before the home body is a stub.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::stored::layout::Descriptor;
use mosix_protocol::agent::letter::name_in;
use mosix_protocol::agent::name_services::NameService;
use mosix_protocol::agent::socket::{Received, send};
use mosix_protocol::agent::{ListenerSpec, Socket as Kind};
use mosix_protocol::local::MoveError;
use mosix_runtime::sys;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, Backlog, Shutdown, SockFlag, SockType, UnixAddr, UnixCredentials, connect, getsockname, getsockopt, listen, shutdown,
    socket, sockopt,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::unix_datagrams::UnixDatagrams;

/// User and group `nobody`, for an unknown owner.
const NOBODY: u32 = 65534;

/// Interval between attempts to write to a full socket while there is no descriptor to watch it with.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(10);

/// The real socket.
pub(crate) struct Socket {
    /// Watched for input only: a Unix socket reports space for output each time that its peer reads.
    file: AsyncFd<File>,
    kind: Kind,
    /// Credentials that the other end sees for the sender, if it asks.
    owner: UnixCredentials,
    destination: Destination,
}

/// Destination of written data.
enum Destination {
    /// The connected peer.
    Connection,
    /// The same, if that is a name service.
    NameService,
    /// Whichever socket is bound to this path.
    Place(UnixAddr),
    /// Any socket, addressed by name in each datagram.
    UnixDatagrams(UnixDatagrams),
}

fn known(id: u32) -> u32 {
    if id == u32::MAX { NOBODY } else { id }
}

impl Socket {
    /// Duplicates the socket `end`; `owner` is its process (pid, user, group).
    pub(super) fn take(end: Descriptor, socket_type: i32, owner: (i32, u32, u32)) -> Result<Self> {
        Self::new(take_socket(end)?, socket_type, owner)
    }

    /// Like [`Self::take`], for a datagram socket that addresses others by name.
    pub(super) fn take_datagrams(end: Descriptor, owner: (i32, u32, u32)) -> Result<Self> {
        let socket = take_socket(end)?;
        let datagrams = UnixDatagrams::new(&socket, owner)?;
        Ok(Self { destination: Destination::UnixDatagrams(datagrams), ..Self::new(socket, libc::SOCK_DGRAM, owner)? })
    }

    /// Creates a socket that sends to whichever socket is bound to this path. The path must be accessible to all users; otherwise the guest
    /// could write where its user has no permission.
    pub(super) fn to_place(place: &Path, owner: (i32, u32, u32)) -> Result<Self> {
        if !is_open_to_all(place)? {
            bail!("{} is not world-writable", place.display());
        }
        let address = UnixAddr::new(place)?;
        let ours = socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        connect(ours.as_raw_fd(), &address)?;
        Ok(Self { destination: Destination::Place(address), ..Self::new(ours, libc::SOCK_DGRAM, owner)? })
    }

    /// Connects to a name service as the owner. If that fails, the socket is one whose peer has closed.
    pub(super) fn to_name_service(service: NameService, owner: (i32, u32, u32)) -> Result<Self> {
        let attempt = || {
            let ours = socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None).ok()?;
            connect(ours.as_raw_fd(), &UnixAddr::new(service.path()?).ok()?).ok().map(|()| ours)
        };
        let ours = match mosix_sys::user::run_as((owner.1, owner.2), &[], attempt) {
            Ok(Some(ours)) => ours,
            _ => std::os::unix::net::UnixStream::pair()?.0.into(),
        };
        Ok(Self { destination: Destination::NameService, ..Self::new(ours, libc::SOCK_STREAM, owner)? })
    }

    fn new(socket: OwnedFd, socket_type: i32, owner: (i32, u32, u32)) -> Result<Self> {
        let peer = getsockopt(&socket, sockopt::PeerCredentials).context("cannot read the peer credentials of a socket")?;
        let kind = Kind { socket_type, peer: (known(peer.uid()), known(peer.gid())) };
        let owner = UnixCredentials::from(libc::ucred { pid: owner.0, uid: owner.1, gid: owner.2 });
        Ok(Self { file: sys::watch_for(File::from(socket), Interest::READABLE)?, kind, owner, destination: Destination::Connection })
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    /// The address that it is bound to; empty if unbound.
    pub(super) fn name(&self) -> Vec<u8> {
        name_of(self.file.get_ref()).unwrap_or_default()
    }

    pub(super) fn owner(&self) -> &UnixCredentials {
        &self.owner
    }

    /// User and group of the owner.
    pub(super) fn user(&self) -> (u32, u32) {
        (self.owner.uid(), self.owner.gid())
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.get_ref().as_fd()
    }

    /// Whether it exchanges datagrams with any socket, by name.
    pub(super) fn is_for_datagrams(&self) -> bool {
        matches!(self.destination, Destination::UnixDatagrams(_))
    }

    /// Waits until there may be input.
    pub(super) async fn readable(&self) -> io::Result<()> {
        self.file.readable().await.map(drop)
    }

    /// `None`: file descriptors are queued on a connection.
    pub(super) fn receive(&self, most: usize) -> Option<Received> {
        let socket = self.file.get_ref().as_fd();
        let received = match &self.destination {
            Destination::UnixDatagrams(datagrams) => datagrams.receive(self.kind, socket),
            Destination::Connection | Destination::Place(_) => self.kind.receive_plain(socket, most)?,
            // nscd offers a descriptor of its cache. Without it, the C library sends a request for each lookup.
            Destination::NameService => self.kind.receive_plain(socket, most).unwrap_or(Received::End),
        };
        if received == Received::Nothing {
            // Clears tokio's readiness.
            let _ = self.file.try_io(Interest::READABLE, |_| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
        Some(received)
    }

    /// Writes as much as the connected peer accepts at once.
    pub(super) fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.destination {
            Destination::Connection | Destination::NameService => send(self.as_fd(), bytes, Some(&self.owner)),
            Destination::Place(_) | Destination::UnixDatagrams(_) => Ok(0),
        }
    }

    /// Writes all of `bytes`; as one packet if the socket preserves message boundaries.
    pub(super) async fn write(&self, bytes: &[u8]) -> io::Result<()> {
        if let Destination::UnixDatagrams(datagrams) = &self.destination {
            datagrams.post(self.file.get_ref(), bytes, &self.owner).await;
            return Ok(());
        }
        let result = self.write_all(bytes).await;
        let (Destination::Place(place), true) = (&self.destination, result.is_err()) else { return result };
        // A restarted service has a new socket at this path. If there is none, the datagram is lost, as for a sender at home.
        if connect(self.file.get_ref().as_raw_fd(), place).is_ok() {
            let _ = self.write_all(bytes).await;
        }
        Ok(())
    }

    async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let count = match send(self.as_fd(), bytes, Some(&self.owner)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    writable(self.as_fd()).await;
                    continue;
                }
                sent => sent?,
            };
            bytes = bytes.get(count..).unwrap_or_default();
            if bytes.is_empty() {
                return Ok(());
            }
        }
    }

    /// Whether the other end is closed, and not just shut down for writing.
    pub(super) fn has_hung_up(&self) -> bool {
        shows(self.file.get_ref(), PollFlags::POLLHUP)
    }

    /// Shuts the socket down for writing, as the process has done.
    pub(super) fn end_output(&self) {
        let _ = shutdown(self.file.get_ref().as_raw_fd(), Shutdown::Write);
    }
}

/// Waits until there may be space for output.
pub(super) async fn writable(socket: BorrowedFd<'_>) {
    match socket.try_clone_to_owned().and_then(|socket| sys::watch_for(socket.into(), Interest::WRITABLE)) {
        Ok(file) => drop(file.writable().await),
        Err(_) => tokio::time::sleep(SHORTAGE_PAUSE).await,
    }
}

fn is_open_to_all(place: &Path) -> io::Result<bool> {
    /// Permissions of others: to write to a file, and to search a directory.
    const WRITE: u32 = 0o002;
    const PASS: u32 = 0o001;
    let place = place.canonicalize()?;
    let allows = |path: &Path, what: u32| path.metadata().is_ok_and(|found| found.mode() & what != 0);
    Ok(allows(&place, WRITE) && place.ancestors().skip(1).all(|folder| allows(folder, PASS)))
}

fn take_socket(end: Descriptor) -> Result<OwnedFd> {
    let socket = mosix_sys::sys::fd_of(end.pid, end.fd).context("cannot share a socket with the process")?;
    if getsockopt(&socket, sockopt::PassCred)? {
        bail!(
            "descriptor {} is a Unix socket that requests sender credentials (SO_PASSCRED): this version cannot provide them on another node",
            end.fd
        );
    }
    Ok(socket)
}

/// A path, or an abstract name with a leading zero byte.
fn name_of(socket: &impl AsRawFd) -> Option<Vec<u8>> {
    let address: UnixAddr = getsockname(socket.as_raw_fd()).ok()?;
    Some(name_in(&address)).filter(|name| !name.is_empty())
}

fn shows(socket: &File, what: PollFlags) -> bool {
    let mut fds = [PollFd::new(socket.as_fd(), what)];
    let _ = poll(&mut fds, PollTimeout::ZERO);
    fds[0].revents().is_some_and(|events| events.contains(what))
}

/// The real listening socket at home.
pub(crate) struct Listener {
    file: File,
    socket_type: i32,
    owner: (i32, u32, u32),
    name: Vec<u8>,
}

impl Listener {
    /// As [`Socket::take`].
    pub(super) fn take(end: Descriptor, socket_type: i32, owner: (i32, u32, u32)) -> Result<Self> {
        let socket = take_socket(end)?;
        let name = name_of(&socket);
        let name = name.with_context(|| {
            MoveError::transient(format!("descriptor {} is a Unix socket that has just lost its name: try again", end.fd))
        })?;
        Ok(Self { file: File::from(socket), socket_type, owner, name })
    }

    pub(super) fn spec(&self, id: u16) -> ListenerSpec {
        ListenerSpec { id, socket_type: self.socket_type, name: self.name.clone() }
    }

    /// Whether clients can connect.
    pub(super) fn listens(&self) -> bool {
        getsockopt(&self.file, sockopt::AcceptConn).unwrap_or(false)
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(super) fn listen(&self) {
        if let Err(error) = listen(&self.file, Backlog::MAXCONN) {
            tracing::warn!("clients cannot connect to a socket of a process that is away: {error}");
        }
    }

    /// Waits for a connection. Registers the socket anew on each call: the event loop treats a socket that was not listening at first as
    /// closed for ever.
    pub(super) async fn readable(&self) -> io::Result<()> {
        sys::watch(self.file.try_clone()?)?.readable().await.map(drop)
    }

    /// Accepts a connection, if there is one. Never blocks, because nobody else accepts here.
    pub(super) fn accept(&self) -> Option<Socket> {
        if !shows(&self.file, PollFlags::POLLIN) {
            return None;
        }
        let socket = rustix::net::accept_with(&self.file, rustix::net::SocketFlags::CLOEXEC).ok()?;
        Socket::new(socket, self.socket_type, self.owner).ok()
    }
}
