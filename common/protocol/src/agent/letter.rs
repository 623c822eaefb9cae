//! Datagrams of Unix sockets by name, on their way between home and the guest: each with whom it is from, or to.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sys::socket::UnixAddr;
use serde::{Deserialize, Serialize};

/// A datagram.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Letter {
    /// Name of the socket at home that sends it, or is to get it: a path, or an abstract name with a zero in front. Empty: it has none, or it is the one to which
    /// the guest's is connected.
    pub name: Vec<u8>,
    /// Who gets it can answer: the sender's name leads to it.
    pub can_be_answered: bool,
    /// What is in it.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

impl Letter {
    /// As it travels.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).unwrap_or_default()
    }

    /// `None` if it is no letter.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// The name in an address, as in [`Letter::name`].
#[must_use]
pub fn name_in(address: &UnixAddr) -> Vec<u8> {
    let path = address.path().map(|path| path.as_os_str().as_bytes().to_vec());
    path.or_else(|| address.as_abstract().map(|name| [&[0], name].concat())).unwrap_or_default()
}

/// The path that a name is, if it is one.
#[must_use]
pub fn path_of(name: &[u8]) -> Option<&Path> {
    name.first().filter(|first| **first != 0).map(|_| Path::new(OsStr::from_bytes(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_arrive_as_they_were() {
        for bytes in [vec![], vec![0; 3]] {
            let letter = Letter { name: b"\0x\0".to_vec(), can_be_answered: true, bytes };
            assert_eq!(Letter::decode(&letter.encode()), Some(letter));
        }
        assert_eq!(Letter::decode(&[9]), None);
    }

    #[test]
    fn names_are_paths_or_abstract() {
        let (path, name) = (UnixAddr::new("/run/x").unwrap(), UnixAddr::new_abstract(b"a\0").unwrap());
        assert_eq!((name_in(&path).as_slice(), name_in(&name).as_slice()), (&b"/run/x"[..], &b"\0a\0"[..]));
        assert_eq!((path_of(b"/run/x"), path_of(b"\0a"), path_of(b"")), (Some(Path::new("/run/x")), None, None));
        assert!(name_in(&UnixAddr::new_unnamed()).is_empty());
    }
}
