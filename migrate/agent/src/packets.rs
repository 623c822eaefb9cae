//! Short messages between init and the supervisor, one in each packet of a socket pair.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Size of the largest packet, with room to spare.
const MAX_BYTES: usize = 64;

pub(crate) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

pub(crate) fn transmit(socket: impl AsFd, message: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_stdvec(message).map_err(io::Error::other)?;
    Ok(rustix::io::retry_on_intr(|| send(&socket, &bytes, SendFlags::NOSIGNAL)).map(drop)?)
}

pub(crate) fn receive<T: DeserializeOwned>(socket: impl AsFd, flags: RecvFlags) -> Option<T> {
    let mut packet = [0; MAX_BYTES];
    let (length, _) = rustix::io::retry_on_intr(|| recv(&socket, &mut packet[..], flags)).ok()?;
    postcard::from_bytes(packet.get(..length)?).ok()
}
