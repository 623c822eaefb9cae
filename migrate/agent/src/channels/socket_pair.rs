//! Pairs of Unix sockets, of which the guest gets one end.

use std::fs;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result};
use mosix_criu::images::sockets::Replaced;
use mosix_protocol::agent::socket::Received;
use mosix_protocol::agent::{CHUNK_BYTES, MAX_PACKET_BYTES, Socket};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::socket::{AddressFamily, Shutdown, SockFlag, SockType, setsockopt, shutdown, socketpair, sockopt};
use nix::unistd::{Gid, Uid, setegid, seteuid};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::sys;

/// Bounds what the guest has not read of a stream, and a hop must carry.
const STREAM_BUFFER_BYTES: usize = 64 << 10;

/// Makes a pair: ours, and the guest's. To the guest the other end belongs to the user and group whose it is at home.
pub(crate) fn make(socket: Socket) -> Result<(OwnedFd, OwnedFd)> {
    let socket_type = SockType::try_from(socket.socket_type).context("a socket of an unknown type")?;
    let made = as_user(socket.peer, || socketpair(AddressFamily::Unix, socket_type, None, SockFlag::SOCK_CLOEXEC))?;
    let (ours, theirs) = made.context("cannot create a pair of sockets")?;
    bound(&ours, socket)?;
    Ok((ours, theirs))
}

/// Does something as another user and group: the kernel notes who makes a connection, and tells whoever asks (`SO_PEERCRED`). There is one thread, and it has
/// nothing else to do meanwhile.
pub(crate) fn as_user<T>((user, group): (u32, u32), act: impl FnOnce() -> T) -> Result<T> {
    setegid(Gid::from_raw(group)).and_then(|()| seteuid(Uid::from_raw(user))).context("cannot switch to another user's credentials")?;
    let result = act();
    seteuid(Uid::from_raw(0)).and_then(|()| setegid(Gid::from_raw(0))).context("cannot restore root credentials")?;
    // Forgotten with each change of the user.
    set_pdeathsig(Signal::SIGKILL)?;
    Ok(result)
}

/// Bounds what may wait in the guest's end of a connection.
pub(crate) fn bound(ours: &OwnedFd, socket: Socket) -> Result<()> {
    if socket.has_packets() {
        setsockopt(ours, sockopt::SndBufForce, &(2 * MAX_PACKET_BYTES))?;
    } else {
        setsockopt(ours, sockopt::SndBuf, &STREAM_BUFFER_BYTES)?;
    }
    Ok(())
}

/// Gives a socket of the guest the properties of the one that it replaces.
pub(crate) fn set_mode(theirs: &OwnedFd, replaced: &Replaced) -> Result<()> {
    let flags = OFlag::from_bits_truncate(replaced.flags) & OFlag::O_NONBLOCK;
    fcntl(theirs, FcntlArg::F_SETFL(flags))?;
    if replaced.wrote_all {
        shutdown(theirs.as_raw_fd(), Shutdown::Write)?;
    }
    Ok(())
}

/// All that has not been read of a socket, and stays there.
pub(crate) fn look(kind: Socket, socket: BorrowedFd<'_>) -> Result<Vec<Vec<u8>>> {
    sys::look_from(socket, Some(0)).context("cannot peek at the data queued on a socket")?;
    let mut found = Vec::new();
    while let Received::Bytes(bytes) = kind.look(socket, CHUNK_BYTES) {
        found.push(bytes);
    }
    sys::look_from(socket, None)?;
    Ok(found)
}

/// Whether one of these processes has a file open for writing, by the text of its link in `/proc`.
pub(crate) fn is_written_by(pids: &[i32], link: &str) -> bool {
    // The mode of the link shows the access mode.
    let writes = |entry: fs::DirEntry| {
        fs::read_link(entry.path()).is_ok_and(|found| found.as_os_str() == link)
            && entry.metadata().is_ok_and(|found| !found.permissions().readonly())
    };
    pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten().any(writes)
}

/// A copy of a descriptor that one of these processes has, by the text of its link in `/proc`.
pub(crate) fn end_of(pids: &[i32], link: &str) -> Option<OwnedFd> {
    let leads_there = |path: &Path| fs::read_link(path).is_ok_and(|found| found.as_os_str() == link);
    pids.iter().find_map(|pid| {
        let entry = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().find(|entry| leads_there(&entry.path()))?;
        let number = entry.file_name().to_str()?.parse().ok()?;
        let process = pidfd_open(Pid::from_raw(*pid)?, PidfdFlags::empty()).ok()?;
        pidfd_getfd(process, number, PidfdGetfdFlags::empty()).ok()
    })
}
