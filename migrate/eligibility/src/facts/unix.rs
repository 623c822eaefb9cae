//! Unix sockets: who is at their other ends. The kernel tells by `sock_diag`.
//!
//! What is in flight in a queue (descriptors that were sent and not yet received) cannot be seen; if it is a socket whose partner is ours,
//! that partner seems to be outside, and the process stays.

use std::collections::HashMap;
use std::fs::DirEntry;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, FileTypeExt};
use std::path::Path;

use mosix_sys::sock_diag;
use netlink_packet_core::Emitable;
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::unix::nlas::{Nla, UnixDiagName};
use netlink_packet_sock_diag::unix::{ShowFlags, StateFlags, UnixRequest, UnixResponse};
use serde::{Deserialize, Serialize};

use super::{FactsError, Fd, Proc};
use mosix_sys::path_text::text_of;

/// State of a listening socket in the kernel's table.
const LISTENING: u8 = 10;

/// State of a connected one.
const CONNECTED: u8 = 1;

/// In a folder with more names a renamed socket may be overlooked.
const MAX_NAMES: usize = 10_000;

/// What is known of a Unix socket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnixSocket {
    /// `SOCK_STREAM` or another.
    pub socket_type: i32,
    /// The name that it is bound to, `@` in front of an abstract one.
    pub name: Option<String>,
    /// Others may find it by that name: it is abstract, relative, or a path that exists.
    pub can_be_found: bool,
    /// It waits for connections.
    pub listens: bool,
    /// It is one side of a connection, so that its name is (if it has one) that of the socket that accepted it.
    pub was_accepted: bool,
    /// It waits to be accepted.
    pub waits: bool,
    /// Inode of the socket that it is connected to.
    pub peer: Option<u64>,
    /// That one has a name.
    pub peer_has_name: bool,
    /// Inodes of the sockets that it is connected to, of those connected to it, and of those that wait to be accepted.
    pub partners: Vec<u64>,
    /// One of them is in another network namespace, where CRIU does not look.
    pub leads_abroad: bool,
}

/// Fills in `Fd::unix` for all Unix sockets. Sockets of other network namespaces are not found. Those that have been
/// closed meanwhile are removed.
pub(super) fn read(proc: &Proc, fds: &mut Vec<Fd>) -> Result<(), FactsError> {
    let is_unix = |fd: &Fd| fd.socket.as_deref().is_some_and(|protocol| protocol.starts_with("UNIX"));
    if !fds.iter().any(is_unix) {
        return Ok(());
    }
    let inodes: Vec<u64> = fds.iter().filter(|fd| is_unix(fd)).map(|fd| fd.inode).collect();
    let found = look_up(proc, &inodes)?;
    for fd in fds.iter_mut().filter(|fd| is_unix(fd)) {
        fd.unix = found.get(&fd.inode).cloned();
    }
    fds.retain(|fd| !is_unix(fd) || fd.unix.is_some() || proc.link(&format!("fd/{}", fd.fd)).is_ok_and(|link| link == fd.link));
    Ok(())
}

/// What the kernel says of these sockets of a process.
pub(super) fn look_up(proc: &Proc, inodes: &[u64]) -> Result<HashMap<u64, UnixSocket>, FactsError> {
    let all = table().map_err(|source| proc.io("Unix sockets (sock_diag)", source))?;
    Ok(of_table(&all, inodes, &format!("/proc/{}/cwd", proc.pid)))
}

/// What a socket is connected to, by inodes.
#[derive(Debug, Clone, Default)]
pub struct Connections {
    /// Its other end. One that has not been accepted yet is no socket, and is left out.
    pub partner: Option<u32>,
    /// Those that wait to be accepted by it.
    pub waiting: Vec<u32>,
    /// Those that are connected to it.
    pub callers: Vec<u32>,
}

/// The connections of these sockets.
///
/// # Errors
/// The kernel does not tell.
pub fn connections(inodes: &[u32]) -> std::io::Result<HashMap<u32, Connections>> {
    let table = table()?;
    let callers = |inode: u32| table.iter().filter(move |other| other.peer() == Some(inode)).map(|other| other.header.inode);
    let of = |socket: &UnixResponse| Connections {
        partner: socket.peer().filter(|peer| *peer != 0),
        waiting: socket.pending_connections().into_iter().flatten().copied().collect(),
        callers: callers(socket.header.inode).collect(),
    };
    Ok(table.iter().filter(|socket| inodes.contains(&socket.header.inode)).map(|socket| (socket.header.inode, of(socket))).collect())
}

/// Names of the sockets for datagrams of our network namespace, the newest first: paths, and abstract names with a zero in front.
///
/// # Errors
/// The kernel does not tell.
pub fn datagram_names() -> std::io::Result<Vec<Vec<u8>>> {
    let mut named = table()?;
    named.retain(|socket| i32::from(socket.header.kind) == libc::SOCK_DGRAM);
    named.sort_by_key(|socket| std::cmp::Reverse(socket.header.inode));
    let name = |socket: &UnixResponse| match socket.name()? {
        UnixDiagName::Abstract(name) => Some([&[0], name.as_slice()].concat()),
        UnixDiagName::Pathname(path) => Some(path.as_bytes().to_vec()),
    };
    Ok(named.iter().filter_map(name).collect())
}

fn of_table(all: &[UnixResponse], inodes: &[u64], cwd: &str) -> HashMap<u64, UnixSocket> {
    let mut found: HashMap<u64, UnixSocket> = HashMap::new();
    for socket in all {
        let inode = u64::from(socket.header.inode);
        let peer = socket.peer().map(u64::from).filter(|peer| *peer != 0);
        // An outside socket that is connected to ours: a datagram socket's peer need not be connected back.
        if let Some(peer) = peer.filter(|peer| inodes.contains(peer)) {
            found.entry(peer).or_default().partners.push(inode);
        }
        if !inodes.contains(&inode) {
            continue;
        }
        let own = found.entry(inode).or_default();
        own.partners.extend(peer);
        own.peer = peer;
        let other = peer.and_then(|peer| all.iter().find(|other| u64::from(other.header.inode) == peer));
        own.peer_has_name = other.is_some_and(|other| other.name().is_some());
        own.leads_abroad = peer.is_some() && other.is_none();
        own.partners.extend(socket.pending_connections().into_iter().flatten().map(|pending| u64::from(*pending)));
        own.socket_type = i32::from(socket.header.kind);
        own.listens = socket.header.state == LISTENING;
        own.was_accepted = socket.header.state == CONNECTED && own.socket_type != libc::SOCK_DGRAM;
        own.waits = own.was_accepted && peer.is_none() && all.iter().any(|other| waits_at(other, inode));
        (own.name, own.can_be_found) = name_of(socket, cwd);
    }
    // A partner of inode 0 has been closed, or has not been accepted yet and belongs to the socket itself.
    found.values_mut().for_each(|socket| {
        socket.partners.retain(|partner| *partner != 0);
        socket.partners.sort_unstable();
        socket.partners.dedup();
    });
    found
}

/// Whether a socket waits to be accepted by another.
fn waits_at(listener: &UnixResponse, inode: u64) -> bool {
    listener.pending_connections().into_iter().flatten().any(|pending| u64::from(*pending) == inode)
}

/// Its name, and whether that still leads somewhere.
fn name_of(socket: &UnixResponse, cwd: &str) -> (Option<String>, bool) {
    match socket.name() {
        None => (None, false),
        Some(UnixDiagName::Abstract(name)) => {
            let name = name.iter().rposition(|byte| *byte != 0).map_or(&name[..0], |last| &name[..=last]);
            (Some(format!("@{}", text_of(name.to_vec()))), true)
        }
        Some(UnixDiagName::Pathname(path)) => {
            // A relative one was meant from where the process was then; where it is now is the best guess. That something else may have
            // the path by now is not looked into.
            let meant = Path::new(cwd).join(Path::new(path));
            let leads = std::fs::symlink_metadata(&meant).is_ok() || was_renamed(socket, &meant);
            (Some(text_of(path.as_bytes().to_vec())), leads || !path.as_bytes().starts_with(b"/"))
        }
    }
}

/// Whether its file is still in the folder where it was made: some programs (Java) rename it to tell that they listen.
fn was_renamed(socket: &UnixResponse, path: &Path) -> bool {
    let Some(file) = socket.nlas.iter().find_map(|nla| if let Nla::Vfs(file) = nla { Some(file) } else { None }) else { return false };
    // Its fields are private: the lower half of the inode number, and the device.
    let mut fields = [0; 8];
    file.emit(&mut fields);
    let is_it = |entry: &DirEntry| entry.ino().to_ne_bytes()[..4] == fields[..4] && entry.file_type().is_ok_and(|kind| kind.is_socket());
    let folder = path.parent().and_then(|folder| std::fs::read_dir(folder).ok());
    folder.into_iter().flatten().flatten().take(MAX_NAMES).any(|entry| is_it(&entry))
}

/// All Unix sockets of our network namespace.
fn table() -> std::io::Result<Vec<UnixResponse>> {
    let request = UnixRequest {
        state_flags: StateFlags::from_bits_retain(u32::MAX),
        inode: 0,
        show_flags: ShowFlags::NAME | ShowFlags::VFS | ShowFlags::PEER | ShowFlags::ICONS,
        cookie: [0xff; 8],
    };
    let mut found = Vec::new();
    sock_diag::dump(SockDiagMessage::UnixRequest(request), &mut |answer| {
        if let SockDiagMessage::UnixResponse(response) = answer {
            found.push(*response);
        }
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

    fn inode(socket: &impl AsRawFd) -> u64 {
        nix::sys::stat::stat(format!("/proc/self/fd/{}", socket.as_raw_fd()).as_str()).unwrap().st_ino
    }

    fn look(inodes: &[u64]) -> HashMap<u64, UnixSocket> {
        look_up(&Proc { pid: i32::try_from(std::process::id()).unwrap() }, inodes).unwrap()
    }

    #[test]
    fn the_kernel_tells_who_is_at_the_other_end() {
        let (one, other) = UnixStream::pair().unwrap();
        let (ours, theirs) = (inode(&one), inode(&other));
        let found = look(&[ours]);
        let expected = UnixSocket {
            socket_type: libc::SOCK_STREAM,
            was_accepted: true,
            peer: Some(theirs),
            partners: vec![theirs],
            ..UnixSocket::default()
        };
        assert_eq!(found[&ours], expected);
        drop(other);
        assert!(look(&[ours])[&ours].partners.is_empty());
    }

    #[test]
    fn a_name_counts_as_long_as_it_leads_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let own = inode(&listener);
        let found = look(&[own]).remove(&own).unwrap();
        assert!(found.can_be_found && found.listens && found.partners.is_empty(), "{found:?}");
        let client = UnixStream::connect(&path).unwrap();
        assert_eq!(look(&[own])[&own].partners, [inode(&client)]);
        let other = dir.path().join("renamed");
        std::fs::rename(&path, &other).unwrap();
        assert!(look(&[own])[&own].can_be_found);
        std::fs::remove_file(&other).unwrap();
        assert!(!look(&[own])[&own].can_be_found);
    }

    #[test]
    fn a_datagram_socket_knows_who_is_connected_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let (server, client) = (UnixDatagram::bind(&path).unwrap(), UnixDatagram::unbound().unwrap());
        client.connect(&path).unwrap();
        let own = inode(&server);
        assert_eq!(look(&[own])[&own].partners, [inode(&client)]);
        let theirs = look(&[inode(&client)]).remove(&inode(&client)).unwrap();
        assert!(theirs.peer == Some(own) && theirs.peer_has_name, "{theirs:?}");
        assert!(datagram_names().unwrap().contains(&path.into_os_string().into_encoded_bytes()));
    }
}
