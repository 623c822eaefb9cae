//! Home's end of Unix datagram sockets that address others by name. The real socket stays reachable at home, and sends and receives on behalf of the
//! guest's socket.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_eligibility::facts::datagram_names;
use mosix_protocol::agent::Socket as Kind;
use mosix_protocol::agent::letter::{Letter, name_in, path_of};
use mosix_protocol::agent::socket::{Received, send, send_to};
use mosix_sys::{fd_table, patience, procfs};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, UnixCredentials, getpeername, socket};
use nix::unistd::{self, Uid, setfsgid, setfsuid};
use rustix::fs::{Mode, OFlags, open, openat};
use rustix::process::{Gid, getgroups};
use rustix::thread::set_thread_groups;

/// How long a datagram waits for a receiver with a full queue if the process's socket is non-blocking. For a blocking socket it waits for
/// ever, as the process would.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of other sockets at home whose names a guest gets when it arrives at a node.
const MAX_NAMES: usize = 100;

/// State of such a socket, apart from its descriptor.
pub(super) struct UnixDatagrams {
    /// Sends for the guest's unbound sockets.
    unbound: OwnedFd,
    waits: bool,
    /// Working directory of the process, to which paths may be relative.
    folder: PathBuf,
    /// User and group whose permissions apply when sending.
    user: (u32, u32),
    groups: Vec<Gid>,
}

impl UnixDatagrams {
    pub(super) fn new(socket_of_process: &OwnedFd, (pid, user, group): (i32, u32, u32)) -> Result<Self> {
        let flags = OFlag::from_bits_retain(fcntl(socket_of_process, FcntlArg::F_GETFL)?);
        Ok(Self {
            unbound: socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?,
            waits: !flags.contains(OFlag::O_NONBLOCK),
            folder: PathBuf::from(format!("/proc/{pid}/cwd")),
            user: (user, group),
            groups: groups_of(pid)?,
        })
    }

    /// Reads the next datagram.
    pub(super) fn receive(&self, kind: Kind, socket: BorrowedFd<'_>) -> Received {
        let received = match kind.receive_from(socket, 0) {
            // A pending error from a peer that has gone. The kernel reports it only once.
            (Received::End, _) => kind.receive_from(socket, 0),
            other => other,
        };
        match received {
            (Received::Bytes(bytes), from) => {
                let name = from.map(|address| name_in(&address)).unwrap_or_default();
                let can_be_answered = path_of(&name).map(|path| self.folder.join(path)).is_none_or(|path| {
                    patience::within(&format!("senders to {}", self.folder.display()), || self.user.0, move || Ok(is_socket(&path)))
                        .unwrap_or(true)
                });
                Received::Bytes(Letter { name, can_be_answered, bytes }.encode())
            }
            (Received::End, _) => Received::Nothing,
            (other, _) => other,
        }
    }

    /// Sends a datagram of the guest. If it cannot be delivered it is lost: a process at home would get an error, but the guest has already
    /// continued.
    pub(super) async fn post(&self, socket: &File, letter: &[u8], sender: &UnixCredentials) {
        let Some(letter) = Letter::decode(letter) else { return };
        let (started, mut pause) = (Instant::now(), Duration::from_millis(1));
        // The kernel does not notify when the receiver has room again.
        while let Err(error) = self.send(socket.as_fd(), &letter, sender) {
            if error.kind() != ErrorKind::WouldBlock || !self.waits && started.elapsed() > SEND_TIMEOUT {
                let to = String::from_utf8_lossy(&letter.name).replace('\0', "@");
                return tracing::debug!("a datagram to {to} was lost: {error}");
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    fn send(&self, socket: BorrowedFd<'_>, letter: &Letter, sender: &UnixCredentials) -> io::Result<()> {
        let from = if letter.can_be_answered { socket } else { self.unbound.as_fd() };
        let is_peer = || getpeername(from.as_raw_fd()).is_ok_and(|peer: UnixAddr| name_in(&peer) == letter.name);
        match (letter.name.strip_prefix(&[0]), path_of(&letter.name)) {
            _ if is_peer() => send(from, &letter.bytes, Some(sender)),
            (Some(name), _) => send_to(from, &letter.bytes, Some(&UnixAddr::new_abstract(name)?), Some(sender)),
            (None, Some(path)) => {
                let place = self.open_socket(path)?;
                let address = UnixAddr::new(fd_table::link(place.as_raw_fd()).as_str())?;
                with_credentials(self.user, &self.groups, || send_to(from, &letter.bytes, Some(&address), Some(sender)))
            }
            (None, None) => send(from, &letter.bytes, Some(sender)),
        }
        .map(drop)
    }

    /// Looks a path up as the process would. Fails with `WouldBlock` while its file server is silent.
    fn open_socket(&self, path: &Path) -> io::Result<OwnedFd> {
        const FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
        let (folder, name, user, groups) = (self.folder.clone(), path.to_owned(), self.user, self.groups.clone());
        let look_up = move || {
            let folder = open(&folder, FLAGS, Mode::empty())?;
            with_credentials(user, &groups, || Ok(openat(&folder, name, FLAGS, Mode::empty())?))
        };
        let found = patience::within(&path.to_string_lossy(), || user.0, look_up);
        found.map_err(|error| if error.kind() == ErrorKind::TimedOut { ErrorKind::WouldBlock.into() } else { error })
    }
}

/// Runs `act` with a process's permissions, so that the kernel checks whether it may send there. Affects only the calling thread.
fn with_credentials<T>((uid, gid): (u32, u32), groups: &[Gid], act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let own_groups = getgroups()?;
    set_thread_groups(groups)?;
    let before = (setfsgid(unistd::Gid::from_raw(gid)), setfsuid(Uid::from_raw(uid)));
    let result = act();
    setfsuid(before.1);
    setfsgid(before.0);
    set_thread_groups(&own_groups)?;
    result
}

fn groups_of(pid: i32) -> io::Result<Vec<Gid>> {
    let status = procfs::text(pid, "status")?;
    Ok(procfs::list(procfs::field(&status, "Groups").unwrap_or_default()).map(Gid::from_raw).collect())
}

fn is_socket(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.file_type().is_socket())
}

/// Names to which a guest may want to send. It may have received from them or sent to them before, which the kernel does not record. Newest
/// first.
pub(super) fn others() -> Vec<Vec<u8>> {
    let mut names = datagram_names().unwrap_or_default();
    names.retain(|name| path_of(name).is_none_or(Path::is_absolute));
    let mut existing = names.clone();
    let check = move || {
        existing.retain(|name| path_of(name).is_none_or(is_socket));
        Ok(existing)
    };
    // Any user can have bound a socket on a silent file server.
    let mut names = patience::within("datagram sockets", || 0, check).unwrap_or(names);
    names.truncate(MAX_NAMES);
    names
}
