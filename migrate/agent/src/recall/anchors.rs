//! Objects of home that a guest has acquired since it came home. CRIU would create them again on another node, where they are other objects; so
//! the guest stays while it holds one.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use anyhow::{Result, bail};
use mosix_eligibility::io_uring;
use mosix_sys::{procfs, sys};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::net::sockopt::{socket_domain, socket_type};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, getpeername, getsockname};

use super::examine::Keeper;

/// Kernel objects that CRIU carries exactly; for rings see [`check_rings`].
const CARRIED: [&str; 6] = ["[eventfd]", "[eventpoll]", "[timerfd]", "[signalfd]", "[pidfd]", "[io_uring]"];

/// Checks the processes of a guest. `relayed` are the inodes of the sockets that stand for those at home.
pub(crate) fn check(pids: &[i32], relayed: &BTreeSet<u64>, has_network: bool) -> Result<()> {
    for &pid in pids {
        let mut descriptors = procfs::numbers(&format!("/proc/{pid}/fd")).unwrap_or_default().into_iter();
        let open = descriptors.find_map(|fd| descriptor(pid, fd, relayed, has_network));
        if let Some(what) = open.or_else(|| procfs::maps(&procfs::text(pid, "maps").ok()?).find_map(|entry| mapping(pid, entry))) {
            bail!("process {pid} has {what}, which belongs to its home: the process can move after closing it");
        }
    }
    Ok(())
}

/// Checks the io_uring instances of a guest that is to be dumped.
pub(crate) fn check_rings(pids: &[i32]) -> Result<()> {
    for &pid in pids.iter().filter(|pid| io_uring::is_used_by(**pid)) {
        if let Some(refusal) = io_uring::refusal(pid) {
            bail!("process {pid} stays at home: {refusal}");
        }
    }
    Ok(())
}

fn descriptor(pid: i32, fd: i32, relayed: &BTreeSet<u64>, has_network: bool) -> Option<String> {
    let link = format!("/proc/{pid}/fd/{fd}");
    let (name, found) = (fs::read_link(&link).ok()?.display().to_string(), fs::metadata(&link).ok()?);
    let kind = found.file_type();
    if name == "anon_inode:[eventfd]" && procfs::fdinfo(pid, fd).is_ok_and(|info| procfs::field(&info, "eventfd-semaphore") == Some("1")) {
        return Some("an eventfd semaphore".to_owned());
    }
    if let Some(object) = name.strip_prefix("anon_inode:") {
        return (!CARRIED.contains(&object)).then(|| format!("the kernel object {object}"));
    }
    if name.starts_with("socket:") {
        return socket(pid, fd, has_network).filter(|_| !relayed.contains(&found.ino()));
    }
    let is_device = kind.is_block_device() || kind.is_char_device() && !is_everywhere(found.rdev());
    let is_named_pipe = kind.is_fifo() && name.starts_with('/') && found.nlink() > 0;
    let is_locked = || procfs::text(pid, &format!("fdinfo/{fd}")).is_ok_and(|info| info.contains("\nlock:"));
    (is_device || is_named_pipe)
        .then(|| format!("{name} open"))
        .or_else(|| (kind.is_dir() && is_locked()).then(|| format!("a lock on {name}")))
}

/// null, zero, full, random, urandom, and the guest's own terminals.
fn is_everywhere(device: u64) -> bool {
    matches!((libc::major(device), libc::minor(device)), (1, 3 | 5 | 7 | 8 | 9) | (5, 0 | 2) | (136..=143, _))
}

fn socket(pid: i32, fd: i32, has_network: bool) -> Option<String> {
    let socket = sys::fd_of(pid, fd).ok()?;
    if socket_domain(&socket).ok()? != AddressFamily::UNIX {
        return (!has_network || super::node_sockets::is_foreign(&socket)).then(|| "a network socket".to_owned());
    }
    if leads_outside(&socket) {
        return Some("a connection to a Unix socket".to_owned());
    }
    let own = SocketAddrUnix::try_from(getsockname(&socket).ok()?).ok()?;
    let name = own.path_bytes().or(own.abstract_name()).filter(|name| !name.is_empty())?;
    // A connection has the name of the socket that accepted it, and cannot be found by it.
    getpeername(&socket).is_err().then(|| format!("the Unix socket {}", String::from_utf8_lossy(name)))
}

/// Whether a connection is open, and was made with a process outside the guest's PID namespace, which has no PID here.
fn leads_outside(socket: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(socket.as_fd(), PollFlags::empty())];
    let is_open = poll(&mut fds, PollTimeout::ZERO) == Ok(0) && getpeername(socket).is_ok();
    let is_connection = socket_type(socket).is_ok_and(|kind| kind != SocketType::DGRAM);
    is_open && is_connection && getsockopt(socket, PeerCredentials).is_ok_and(|peer| peer.pid() == 0)
}

/// Looks at a line of `/proc/PID/maps`.
fn mapping(pid: i32, entry: procfs::MapEntry<'_>) -> Option<String> {
    let name = Some(entry.name).filter(|name| entry.is_shared() && name.starts_with('/'))?;
    let file = entry.link(pid);
    let has_name = || fs::metadata(&file).is_ok_and(|found| found.nlink() > 0);
    let is_on_server = || entry.is_writable() && Keeper::of(Path::new(&file)) == Some(Keeper::FileServer);
    // Elsewhere nothing would keep the mapping and home's file coherent.
    let is_served = mosix_files::is_served_file(Path::new(name));
    (is_served || name.starts_with("/SYSV") || is_on_server() && has_name()).then(|| format!("{name} mapped"))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn objects_that_others_can_find_keep_a_guest_at_home() {
        let dir = tempfile::tempdir().unwrap();
        let found = |fd: i32, has_network| descriptor(std::process::id().cast_signed(), fd, &BTreeSet::new(), has_network);
        let listener = UnixListener::bind(dir.path().join("server")).unwrap();
        assert!(found(listener.as_raw_fd(), true).unwrap().contains("server"));
        nix::unistd::mkfifo(&dir.path().join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let fifo = fs::File::options().read(true).write(true).open(dir.path().join("fifo")).unwrap();
        assert!(found(fifo.as_raw_fd(), true).unwrap().contains("fifo"));
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(found(udp.as_raw_fd(), false).is_some() && found(udp.as_raw_fd(), true).is_none());
        let (pair, pipe, null) = (UnixStream::pair().unwrap(), std::io::pipe().unwrap(), fs::File::open("/dev/null").unwrap());
        assert_eq!([pair.0.as_raw_fd(), pipe.0.as_raw_fd(), null.as_raw_fd()].map(|fd| found(fd, false)), [None, None, None]);
    }
}
