//! Lets the processes of a PyTorch training share memory on the holder.
//!
//! A worker of a `DataLoader` creates a file in `/dev/shm` for each batch, and passes its descriptor through a socket in a private directory of
//! Python's `multiprocessing`. That is right while both ends are in this guest, so the guest cannot be split afterwards. Home recalls it if another
//! process opens such a file, or connects to such a socket.

use std::collections::VecDeque;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use antidote::Mutex;
use mosix_sys::procfs;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::net::sockopt::{socket_acceptconn, socket_type};
use rustix::net::{SocketAddrUnix, SocketType, connect, getsockname};

use super::examine::{self, Keeper};
use super::notifier::Held;
use super::terms;
use crate::{sys, workshop};

/// A symbolic link in the workshop, whose target is whichever has happened first.
const CHOICE: &str = "whole-or-split";
/// Maximum number of remembered listeners, and of connections to them.
const MAX_REMEMBERED: usize = 64;

/// Process and descriptor of the listeners that were found last.
static LISTENERS: Mutex<VecDeque<(i32, i32)>> = Mutex::new(VecDeque::new());
/// Inodes of the sockets that [`connect_within`] has connected last.
static CONNECTED: Mutex<VecDeque<u64>> = Mutex::new(VecDeque::new());

fn choose(wanted: &str) -> bool {
    let link = workshop::path(CHOICE);
    std::os::unix::fs::symlink(wanted, &link).is_ok() || fs::read_link(link).is_ok_and(|chosen| chosen == Path::new(wanted))
}

/// Whether the guest may share memory. If so, it stays whole from now on.
pub(super) fn may_share() -> bool {
    terms::published().is_training && choose("whole")
}

/// Whether a process may be split off. If so, the guest shares no memory from now on.
pub(crate) fn may_split() -> bool {
    choose("split")
}

fn remember<T>(list: &Mutex<VecDeque<T>>, item: T) {
    let mut list = list.lock();
    list.push_front(item);
    list.truncate(MAX_REMEMBERED);
}

fn is_private(path: &Path) -> bool {
    mosix_criu::images::sockets::is_pythons(path.as_os_str().as_bytes())
}

/// bind(2) to a path. Only in a served directory does home learn of the socket.
pub(super) fn may_bind(call: &Held, path: &Path) -> bool {
    let is_stream =
        || examine::duplicate(call.tid, call.arguments[0] as i32).is_ok_and(|socket| socket_type(socket) == Ok(SocketType::STREAM));
    is_private(path) && path.parent().and_then(Keeper::of) == Some(Keeper::Fuse) && is_stream() && may_share()
}

/// Connects the socket of a held connect(2) if a process of the guest listens at this path. The path itself leads to a socket of home.
pub(super) fn connect_within(call: &Held, path: &Path) -> bool {
    let connected = || {
        let file = sys::file_of_socket(listener_at(path)?.as_fd()).ok()?;
        let socket = examine::duplicate(call.tid, call.arguments[0] as i32).ok().filter(|_| may_share())?;
        let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
        // The supervisor must not wait for room in the backlog.
        let flags = rustix::fs::fcntl_getfl(&socket).ok()?;
        rustix::fs::fcntl_setfl(&socket, flags | rustix::fs::OFlags::NONBLOCK).ok()?;
        let result = connect(&socket, &address);
        rustix::fs::fcntl_setfl(&socket, flags).and(result).ok()?;
        rustix::fs::fstat(&socket).ok().map(|found| remember(&CONNECTED, found.st_ino))
    };
    is_private(path) && terms::published().is_training && connected().is_some()
}

fn listener_at(path: &Path) -> Option<OwnedFd> {
    let take = |(pid, fd): (i32, i32)| {
        // Closing a duplicate of a served file would be a call to home.
        fs::read_link(examine::link(pid, fd)).ok().filter(|link| link.as_os_str().as_bytes().starts_with(b"socket:"))?;
        let socket = mosix_sys::sys::fd_of(pid, fd).ok().filter(|socket| socket_acceptconn(socket) == Ok(true))?;
        let name = SocketAddrUnix::try_from(getsockname(&socket).ok()?).ok()?;
        (name.path_bytes() == Some(path.as_os_str().as_bytes())).then_some(socket)
    };
    let known = LISTENERS.lock().iter().copied().find_map(take);
    known.or_else(|| {
        let members = procfs::pids().ok()?.into_iter().filter(|pid| is_member(*pid));
        let mut all = members.flat_map(|pid| procfs::fds(pid).unwrap_or_default().into_iter().map(move |fd| (pid, fd)));
        all.find_map(|place| take(place).inspect(|_| remember(&LISTENERS, place)))
    })
}

/// The agent's own processes have no filter.
fn is_member(pid: i32) -> bool {
    procfs::status(pid).is_ok_and(|status| status.seccomp)
}

/// sendmsg(2) with descriptors. Init is the other end of each connection that leads home.
pub(super) fn may_pass_descriptors(call: &Held) -> bool {
    let stays_inside = |socket: OwnedFd| {
        let is_ours = |inode| CONNECTED.lock().contains(&inode);
        // The supervisor is the peer of a connection that it has made.
        let is_inside = |pid: i32| pid == std::process::id().cast_signed() || is_member(pid);
        socket_type(&socket) == Ok(SocketType::STREAM)
            && (getsockopt(&socket, PeerCredentials).is_ok_and(|peer| is_inside(peer.pid()))
                || rustix::fs::fstat(&socket).is_ok_and(|found| is_ours(found.st_ino)))
    };
    terms::published().is_training && examine::duplicate(call.tid, call.arguments[0] as i32).is_ok_and(stays_inside) && may_share()
}
