//! Stands in for the Unix sockets that a guest binds in a served directory.
//!
//! The guest's socket exists only in the kernel of its holder, so a socket of home listens at the same path. A connection to it recalls the guest,
//! whose restore replaces the file. The connection is then relayed to the new socket, with the descriptors that are sent.

use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread::Builder;
use std::time::{Duration, Instant};

use mosix_sys::descriptors::{receive_message, send_message};
use nix::poll::{PollFd, PollFlags, poll};
use rustix::fs::{AtFlags, Mode, OFlags, fchmod, fstat, openat, statat};
use rustix::io::{Errno, Result};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with};

use super::service::Held;
use super::syscalls::link;

/// Maximum number of sockets and relayed connections of a shim. Each has its threads.
const MAX_SOCKETS: usize = 1024;
/// Interval at which a socket checks whether it still has its name.
const CHECK_MS: u16 = 1000;
/// The same while a connection waits.
const WAITING_CHECK: Duration = Duration::from_millis(20);
/// Maximum wait of a connection: enough to fetch a large process over a slow link.
const LONGEST_DELAY: Duration = Duration::from_secs(300);
static SOCKETS: AtomicUsize = AtomicUsize::new(0);

/// One of the [`MAX_SOCKETS`].
struct Slot(());

impl Slot {
    fn take() -> Option<Self> {
        let slot = Self(());
        (SOCKETS.fetch_add(1, Ordering::Relaxed) < MAX_SOCKETS).then_some(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        SOCKETS.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Place {
    directory: OwnedFd,
    name: Vec<u8>,
    /// `O_PATH`, so that the inode number is not reused.
    file: OwnedFd,
    held: Weak<Held>,
}

/// Creates the socket. The calling thread must have the user's IDs, which the new threads inherit, and a working directory of its own.
pub(super) fn create(directory: BorrowedFd<'_>, name: &[u8], mode: u32, held: &Arc<Held>) -> Result<()> {
    let slot = Slot::take().ok_or(Errno::NOBUFS)?;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    fchmod(&socket, Mode::from_raw_mode(mode))?;
    // The whole path may be too long for an address.
    rustix::process::fchdir(directory)?;
    let bound = SocketAddrUnix::new(name).and_then(|address| bind(&socket, &address));
    rustix::process::chdir("/")?;
    bound.map_err(|error| if error == Errno::ADDRINUSE { Errno::EXIST } else { error })?;
    listen(&socket, libc::SOMAXCONN)?;
    let file = openat(directory, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let place = Place { directory: rustix::io::fcntl_dupfd_cloexec(directory, 0)?, name: name.to_vec(), file, held: Arc::downgrade(held) };
    Builder::new()
        .name("listener".into())
        .spawn(move || accept_all(&socket.into(), &Arc::new(place), slot))
        .map(drop)
        .map_err(|_| Errno::NOMEM)
}

fn accept_all(listener: &UnixListener, place: &Arc<Place>, _slot: Slot) {
    loop {
        let is_needed = place.has_own_file() && place.held.strong_count() > 0;
        match poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], if is_needed { CHECK_MS } else { 0 }) {
            Ok(0) if !is_needed => return,
            Ok(1) => {
                let (Ok((client, _)), Some(slot)) = (listener.accept(), Slot::take()) else { continue };
                let place = place.clone();
                // After an error the client sees the end of its connection.
                let _ = Builder::new().spawn(move || place.await_guest().map(|server| relay(&client, &server, slot)));
            }
            _ => {}
        }
    }
}

impl Place {
    fn has_own_file(&self) -> bool {
        let found = statat(&self.directory, &self.name[..], AtFlags::SYMLINK_NOFOLLOW);
        found.ok().zip(fstat(&self.file).ok()).is_some_and(|(found, own)| found.st_ino == own.st_ino)
    }

    fn await_guest(&self) -> Option<UnixStream> {
        let started = Instant::now();
        while started.elapsed() < LONGEST_DELAY {
            let held = self.held.upgrade();
            if self.has_own_file() {
                held?.guards.fetch(format!("another process's connect(2) to {}", String::from_utf8_lossy(&self.name)));
            } else {
                let file = openat(&self.directory, &self.name[..], OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
                match file.map_err(io::Error::from).and_then(|file| UnixStream::connect(link(&file))) {
                    Ok(server) => return Some(server),
                    // The restore removes the file some time before it binds the socket.
                    Err(_) if held.is_some_and(|held| held.is_returning()) => {}
                    Err(_) => return None,
                }
            }
            std::thread::sleep(WAITING_CHECK);
        }
        None
    }
}

fn relay(client: &UnixStream, server: &UnixStream, _slot: Slot) {
    let pump = |from: &UnixStream, to: &UnixStream| {
        while matches!(pass_message(from, to), Ok(1..)) {}
        let _ = (to.shutdown(Shutdown::Write), from.shutdown(Shutdown::Read));
    };
    std::thread::scope(|scope| Builder::new().spawn_scoped(scope, || pump(client, server)).into_iter().for_each(|_| pump(server, client)));
}

/// Returns the number of bytes.
fn pass_message(from: &UnixStream, to: &UnixStream) -> std::io::Result<usize> {
    let mut bytes = [0; 16 << 10];
    let received = receive_message(from.as_fd(), &mut bytes, RecvFlags::empty())?;
    let (count, mut fds) = (received.bytes, received.descriptors.iter().map(AsFd::as_fd).collect::<Vec<_>>());
    let mut rest = &bytes[..count];
    while !rest.is_empty() {
        rest = &rest[send_message(to.as_fd(), rest, &std::mem::take(&mut fds), SendFlags::empty())?..];
    }
    Ok(count)
}
