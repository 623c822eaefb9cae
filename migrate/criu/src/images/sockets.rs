//! Unix sockets of `files.img`: those whose other ends stay at home are to be replaced by new ones that the restoring side has made.
//!
//! CRIU takes an inherited descriptor for a socket by the inode number in its record. By itself it would also look for the old partner, wait
//! for it, and remove and bind anew the path that the socket has. So the record of each such socket is made one of a lone socket without a
//! name, whose number is chosen by us and therefore known before anything is dumped.

use std::collections::BTreeMap;
use std::path::Path;

use super::{ImageError, Records};

/// Numbers of replaced sockets begin here. A kernel would have to make as many inodes to have one of its own there.
const FIRST_NUMBER: u32 = 0xffff_0000;
/// `SOCK_STREAM` and `SOCK_DGRAM`.
const STREAM: u32 = 1;
const DATAGRAM: u32 = 2;
/// `TCP_CLOSE`, `TCP_LISTEN` and `TCP_ESTABLISHED`.
const CLOSED: u32 = 7;
const LISTENING: u32 = 10;
const CONNECTED: u32 = 1;
/// A bit of `sk_shutdown`: it writes no more.
const SHUT_WRITE: i32 = 2;

/// The key by which a restore inherits the socket with this number of ours.
#[must_use]
pub fn inherit_key(number: u16) -> String {
    format!("socket:[{}]", FIRST_NUMBER | u32::from(number))
}

/// Whom a socket is connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// Another one that is replaced, by our number.
    Replaced(u16),
    /// One that is not in the images, by its name: a path, or an abstract name with a zero in front.
    Outside(Vec<u8>),
}

/// What a replaced socket was like, which its replacement must be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replaced {
    /// Our number.
    pub number: u16,
    /// `O_*` flags of its description.
    pub flags: i32,
    /// Its owner has shut it down for writing.
    pub wrote_all: bool,
    /// It waited for connections.
    pub listens: bool,
    /// `None` also if that has ended, or never had a name.
    pub peer: Option<Peer>,
}

/// Whether a socket with this path is in the private directory of Python's `multiprocessing`.
#[must_use]
pub fn is_pythons(path: &[u8]) -> bool {
    path.starts_with(b"/")
        && path
            .rsplit(|byte| *byte == b'/')
            .nth(1)
            .is_some_and(|directory| directory.starts_with(mosix_sys::programs::PYTHON_SOCKETS.as_bytes()))
}

/// Has the restore from `dir` inherit the sockets in `replaced` (our number, and the inode that it had) by [`inherit_key`]. Those that are not in
/// the images are left out. Accepted connections that CRIU carries lose the path of their listener, which CRIU would remove.
///
/// # Errors
/// The image cannot be read or written.
pub fn replace(dir: &Path, replaced: &[(u16, u32)]) -> Result<Vec<Replaced>, ImageError> {
    let numbers: BTreeMap<u32, u16> = replaced.iter().map(|(number, inode)| (*inode, *number)).collect();
    let mut files = Records::files(dir)?;
    let mut found = Vec::new();
    let mut names = BTreeMap::new();
    for socket in files.edit().iter_mut().filter_map(|file| file.usk.as_deref_mut()) {
        // A path is written with the zero behind it.
        let name = socket.name.strip_suffix(&[0]).filter(|path| path.first().is_some_and(|first| *first != 0)).unwrap_or(&socket.name);
        names.insert(socket.ino, name.to_owned());
        match numbers.get(&socket.ino) {
            Some(number) => {
                let replaced = Replaced {
                    number: *number,
                    flags: i32::try_from(socket.flags).unwrap_or(0),
                    wrote_all: socket.shutdown.is_some_and(|how| how & SHUT_WRITE != 0),
                    listens: socket.state == LISTENING,
                    peer: numbers.get(&socket.peer).copied().map(Peer::Replaced),
                };
                found.push((replaced, socket.peer));
                (socket.ino, socket.r#type, socket.state, socket.peer) = (FIRST_NUMBER | u32::from(*number), STREAM, CLOSED, 0);
                (socket.name, socket.deleted) = (Vec::new(), Some(false));
            }
            None if socket.state == CONNECTED && socket.r#type != DATAGRAM && !socket.name.is_empty() => {
                (socket.name, socket.deleted) = (Vec::new(), Some(false));
            }
            // A restore that was given up has replaced its file. Python removes that only when it closes the socket.
            None if socket.state == LISTENING && socket.deleted() && is_pythons(&socket.name) => socket.deleted = Some(false),
            None => {}
        }
    }
    files.save()?;
    let name_of = |peer: u32| names.get(&peer).filter(|name| !name.is_empty()).cloned();
    let with_peer = |(replaced, peer): (Replaced, u32)| {
        let peer = replaced.peer.clone().or_else(|| name_of(peer).map(Peer::Outside));
        Replaced { peer, ..replaced }
    };
    Ok(found.into_iter().map(with_peer).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::file::{self, Kind};
    use crate::images::messages::{FdTypes, File, RegFile, UnixSk};
    use crate::images::records::regular_entry;

    fn socket(ino: u32, r#type: u32, state: u32, name: &str) -> UnixSk {
        let (flags, shutdown) = (0o4002, Some(SHUT_WRITE));
        UnixSk { id: ino, ino, r#type, state, flags, peer: ino + 1, name: name.into(), shutdown, ..UnixSk::default() }
    }

    fn records(sockets: [UnixSk; 4]) -> Vec<File> {
        let record =
            |socket: UnixSk| File { r#type: FdTypes::Unixsk.into(), id: socket.id, usk: Some(Box::new(socket)), ..File::default() };
        [regular_entry(RegFile::default())].into_iter().chain(sockets.map(record)).collect()
    }

    #[test]
    fn only_what_is_replaced_changes() {
        let dir = tempfile::tempdir().unwrap();
        let sockets = [
            socket(7, STREAM, CONNECTED, ""),
            socket(8, DATAGRAM, CLOSED, "/run/log"),
            socket(9, STREAM, CONNECTED, "/run/server"),
            socket(10, STREAM, CLOSED, "/run/other"),
        ];
        file::write(&dir.path().join("files.img"), Kind::Files, &records(sockets.clone())).unwrap();
        let found = replace(dir.path(), &[(3, 8), (4, 99)]).unwrap();
        let peer = Some(Peer::Outside(b"/run/server".into()));
        assert_eq!(found, [Replaced { number: 3, flags: 0o4002, wrote_all: true, listens: false, peer }]);
        let [first, replaced, accepted, last] = sockets;
        let nameless = |socket| UnixSk { name: Vec::new(), deleted: Some(false), ..socket };
        let lone = UnixSk { ino: 0xffff_0003, r#type: STREAM, state: CLOSED, peer: 0, ..nameless(replaced) };
        assert_eq!(Records::files(dir.path()).unwrap()[..], records([first, lone, nameless(accepted), last]));
        assert_eq!(inherit_key(3), format!("socket:[{}]", 0xffff_0003_u32));
    }
}
