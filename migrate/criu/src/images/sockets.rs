//! Unix sockets of `files.img`: those whose other ends stay at home are to be replaced by new ones that the restoring side has made.
//!
//! CRIU takes an inherited descriptor for a socket by the inode number in its record. By itself it would also look for the old partner, wait
//! for it, and remove and bind anew the path that the socket has. So the record of each such socket is made one of a lone socket without a
//! name, whose number is chosen by us and therefore known before anything is dumped.
//!
//! Records are changed by adding fields behind those that are there: in a protobuf message the last value of a field counts, and what this version
//! does not know stays as it is.

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message;

use super::ImageError;
use super::file::{Builder, Image, Kind};

/// Kind of a Unix socket's record (`fd_types`).
const UNIX_SOCKET: i32 = 5;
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

/// A record of `files.img`, whole if it is a Unix socket's.
#[derive(Clone, PartialEq, prost::Message)]
struct FileRecord {
    #[prost(int32, required, tag = "1")]
    kind: i32,
    #[prost(uint32, required, tag = "2")]
    id: u32,
    #[prost(bytes = "vec", optional, tag = "16")]
    unix: Option<Vec<u8>>,
}

/// A Unix socket, in part.
#[derive(Clone, PartialEq, prost::Message)]
struct UnixSocket {
    #[prost(uint32, required, tag = "2")]
    inode: u32,
    #[prost(uint32, required, tag = "3")]
    socket_type: u32,
    #[prost(uint32, required, tag = "4")]
    state: u32,
    #[prost(uint32, required, tag = "5")]
    flags: u32,
    #[prost(uint32, required, tag = "8")]
    peer: u32,
    #[prost(bytes = "vec", required, tag = "11")]
    name: Vec<u8>,
    #[prost(int32, optional, tag = "12")]
    shutdown: Option<i32>,
    #[prost(bool, optional, tag = "15")]
    deleted: Option<bool>,
}

/// What replaces fields of it.
#[derive(Clone, PartialEq, prost::Message)]
struct Lone {
    #[prost(uint32, required, tag = "2")]
    inode: u32,
    #[prost(uint32, required, tag = "3")]
    socket_type: u32,
    #[prost(uint32, required, tag = "4")]
    state: u32,
    #[prost(uint32, required, tag = "8")]
    peer: u32,
    #[prost(bytes = "vec", required, tag = "11")]
    name: Vec<u8>,
    #[prost(bool, required, tag = "15")]
    deleted: bool,
}

/// The same for one that only loses its name.
#[derive(Clone, PartialEq, prost::Message)]
struct Nameless {
    #[prost(bytes = "vec", required, tag = "11")]
    name: Vec<u8>,
    #[prost(bool, required, tag = "15")]
    deleted: bool,
}

/// Whether a socket with this path is in the private directory of Python's `multiprocessing`.
#[must_use]
pub fn is_pythons(path: &[u8]) -> bool {
    path.starts_with(b"/") && path.rsplit(|byte| *byte == b'/').nth(1).is_some_and(|directory| directory.starts_with(b"pymp-"))
}

/// Has the restore from `dir` inherit the sockets in `replaced` (our number, and the inode that it had) by [`inherit_key`]. Those that are not in
/// the images are left out. Accepted connections that CRIU carries lose the path of their listener, which CRIU would remove.
///
/// # Errors
/// The image cannot be read or written.
pub fn replace(dir: &Path, replaced: &[(u16, u32)]) -> Result<Vec<Replaced>, ImageError> {
    let numbers: BTreeMap<u32, u16> = replaced.iter().map(|(number, inode)| (*inode, *number)).collect();
    let path = dir.join("files.img");
    let mut image = Image::open(&path, Kind::Files)?;
    let mut changed = Builder::new(Kind::Files);
    let mut found = Vec::new();
    let mut names = BTreeMap::new();
    let mut is_changed = false;
    while let Some(record) = image.raw_record()? {
        let record = record.to_vec();
        let file = FileRecord::decode(record.as_slice()).map_err(|error| image.malformed(error.to_string()))?;
        let Some(unix) = file.unix.as_deref().filter(|_| file.kind == UNIX_SOCKET) else {
            changed.add_raw(&record);
            continue;
        };
        let socket = UnixSocket::decode(unix).map_err(|error| image.malformed(error.to_string()))?;
        let change = match numbers.get(&socket.inode) {
            Some(number) => {
                let replaced = Replaced {
                    number: *number,
                    flags: i32::try_from(socket.flags).unwrap_or(0),
                    wrote_all: socket.shutdown.is_some_and(|how| how & SHUT_WRITE != 0),
                    listens: socket.state == LISTENING,
                    peer: numbers.get(&socket.peer).copied().map(Peer::Replaced),
                };
                found.push((replaced, socket.peer));
                let inode = FIRST_NUMBER | u32::from(*number);
                Lone { inode, socket_type: STREAM, state: CLOSED, peer: 0, name: Vec::new(), deleted: false }.encode_to_vec()
            }
            None if socket.state == CONNECTED && socket.socket_type != DATAGRAM && !socket.name.is_empty() => {
                Nameless { name: Vec::new(), deleted: false }.encode_to_vec()
            }
            // A restore that was given up has replaced its file. Python removes that only when it closes the socket.
            None if socket.state == LISTENING && socket.deleted == Some(true) && is_pythons(&socket.name) => {
                Nameless { name: socket.name.clone(), deleted: false }.encode_to_vec()
            }
            None => Vec::new(),
        };
        // A path is written with the zero behind it.
        let name = socket.name.strip_suffix(&[0]).filter(|path| path.first().is_some_and(|first| *first != 0)).unwrap_or(&socket.name);
        names.insert(socket.inode, name.to_owned());
        is_changed |= !change.is_empty();
        changed.add(&FileRecord { unix: Some([unix, &change].concat()), ..file });
    }
    if is_changed {
        changed.write(&path)?;
    }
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

    /// Number, type, state, name, and a field that this version does not know.
    fn record(inode: u32, socket_type: u32, state: u32, name: &str) -> FileRecord {
        let socket = UnixSocket {
            inode,
            socket_type,
            state,
            flags: 0o4002,
            peer: inode + 1,
            name: name.into(),
            shutdown: Some(SHUT_WRITE),
            deleted: None,
        };
        let unknown = [0xf8, 0x07, 0x2a];
        FileRecord { kind: UNIX_SOCKET, id: inode, unix: Some([socket.encode_to_vec(), unknown.to_vec()].concat()) }
    }

    #[test]
    fn only_what_is_replaced_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("files.img");
        let records = [
            record(7, STREAM, CONNECTED, ""),
            record(8, DATAGRAM, CLOSED, "/run/log"),
            record(9, STREAM, CONNECTED, "/run/server"),
            record(10, STREAM, CLOSED, "/run/other"),
        ];
        let mut image = Builder::new(Kind::Files);
        // A regular file's, with something in field 3.
        let other = [0x08, 0x01, 0x10, 0x05, 0x1a, 0x02, 0x08, 0x05];
        image.add_raw(&other);
        records.iter().for_each(|record| image.add(record));
        image.write(&path).unwrap();
        let found = replace(dir.path(), &[(3, 8), (4, 99)]).unwrap();
        let peer = Some(Peer::Outside(b"/run/server".into()));
        assert_eq!(found, [Replaced { number: 3, flags: 0o4002, wrote_all: true, listens: false, peer }]);
        let mut image = Image::open(&path, Kind::Files).unwrap();
        assert_eq!(image.raw_record().unwrap(), Some(other.as_slice()));
        let mut next = || {
            let file: FileRecord = image.record().unwrap().unwrap();
            let unix = file.unix.unwrap();
            assert!(unix.windows(3).any(|field| field == [0xf8, 0x07, 0x2a]), "the unknown field");
            UnixSocket::decode(unix.as_slice()).unwrap()
        };
        assert_eq!(
            (next().inode, next()),
            (
                7,
                UnixSocket {
                    deleted: Some(false),
                    inode: 0xffff_0003,
                    socket_type: STREAM,
                    state: CLOSED,
                    flags: 0o4002,
                    peer: 0,
                    name: vec![],
                    shutdown: Some(SHUT_WRITE)
                }
            )
        );
        assert_eq!((next().name.len(), next().name.as_slice()), (0, b"/run/other".as_slice()));
        assert_eq!(inherit_key(3), format!("socket:[{}]", 0xffff_0003_u32));
    }
}
