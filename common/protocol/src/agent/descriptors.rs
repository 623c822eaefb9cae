//! Messages with file descriptors (`SCM_RIGHTS`) on a relayed Unix connection.
//!
//! A relay leaves such a message queued ([`Socket::receive_plain`]). When the guest is at home, its deputy moves the message between the real
//! socket and the agent's ([`Socket::take_messages`]), after all earlier data.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use nix::sys::socket::{ControlMessage, MsgFlags, UnixCredentials};
use rustix::net::RecvFlags;
use serde::{Deserialize, Serialize};

use super::socket::{Received, again, failed};
use super::{CHUNK_BYTES, MAX_PACKET_BYTES, Socket, read_with};

/// The reason in [`Received::Uncarried`] for such a message.
pub const UNCARRIED: &str = "open files";

/// Maximum number of bytes that one call takes from a stream one by one.
const MAX_SINGLE_BYTES: usize = 4 << 10;

/// The agent's end of a connection of a guest that is at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentEnd {
    /// The agent's init, by its PID on the node.
    pub pid: i32,
    /// Its file descriptor.
    pub fd: i32,
    /// Inode of the socket: the descriptor may have been closed since.
    pub inode: u64,
}

/// A packet, or bytes of a stream, with the descriptors that belong to the first byte.
#[derive(Debug, Default)]
pub struct Message {
    /// The data.
    pub bytes: Vec<u8>,
    /// May be empty.
    pub descriptors: Vec<OwnedFd>,
}

impl Message {
    /// Sends as much as fits, and keeps the rest. Returns whether that was all. `sender` is whom it is from, should the other end ask.
    ///
    /// # Errors
    /// `WouldBlock`; the other end is closed.
    pub fn send(&mut self, socket: BorrowedFd<'_>, sender: Option<&UnixCredentials>) -> io::Result<bool> {
        let numbers: Vec<i32> = self.descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let send = |sender: Option<&UnixCredentials>| {
            let rights = (!numbers.is_empty()).then_some(ControlMessage::ScmRights(&numbers));
            let control: Vec<_> = rights.into_iter().chain(sender.map(ControlMessage::ScmCredentials)).collect();
            let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
            again(|| nix::sys::socket::sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&self.bytes)], &control, flags, None))
        };
        let count = match send(sender) {
            // The sender has just exited.
            Err(nix::errno::Errno::ESRCH) => send(None),
            sent => sent,
        }?;
        self.descriptors.clear();
        self.bytes.drain(..count);
        Ok(self.bytes.is_empty())
    }
}

impl Socket {
    /// As [`Self::receive`], but takes nothing and returns `None` if descriptors are queued.
    pub fn receive_plain(&self, socket: BorrowedFd<'_>, most: usize) -> Option<Received> {
        match peek(socket, if self.has_packets() { 0 } else { most.min(CHUNK_BYTES) }) {
            Ok((_, true)) => None,
            Ok((0, false)) if !self.has_packets() => Some(Received::End),
            // Later bytes may have descriptors.
            Ok((length, false)) => Some(self.receive(socket, length)),
            Err(errno) => Some(failed(errno)),
        }
    }

    /// Takes the queued data up to the next descriptors, and then their message. Of a long stream it may take only a part before them. Empty if
    /// no descriptors are queued.
    ///
    /// # Errors
    /// The message is too long, or this process has too many open files. The message is then lost.
    pub fn take_messages(&self, socket: BorrowedFd<'_>) -> io::Result<Vec<Message>> {
        let Ok((length, true)) = peek(socket, CHUNK_BYTES) else { return Ok(Vec::new()) };
        if self.has_packets() {
            return Ok(vec![take(socket, MAX_PACKET_BYTES)?]);
        }
        // A longer read would join earlier data to the message, and its reader would drop the descriptors. A peek shows only where the message ends.
        let mut plain = Message::default();
        while plain.bytes.len() < length.min(MAX_SINGLE_BYTES) {
            let mut next = take(socket, 1)?;
            if next.bytes.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if next.descriptors.is_empty() {
                plain.bytes.extend(next.bytes);
                continue;
            }
            let rest = length - plain.bytes.len() - 1;
            if rest > 0 {
                next.bytes.extend(take(socket, rest)?.bytes);
            }
            return Ok([plain, next].into_iter().filter(|message| !message.bytes.is_empty()).collect());
        }
        Ok(vec![plain])
    }
}

/// The length of a read of at most `most` bytes, and whether descriptors are queued with these bytes or behind them.
fn peek(socket: BorrowedFd<'_>, most: usize) -> nix::Result<(usize, bool)> {
    let mut found = (0, false);
    read_with(most, |room| {
        let mut parts = [IoSliceMut::new(room)];
        again(|| {
            let got = nix::sys::socket::recvmsg::<()>(socket.as_raw_fd(), &mut parts, None, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT)?;
            found = (got.bytes, got.flags.contains(MsgFlags::MSG_CTRUNC));
            Ok(0)
        })
    })?;
    Ok(found)
}

fn take(socket: BorrowedFd<'_>, most: usize) -> io::Result<Message> {
    let mut bytes = vec![0; most];
    let got = mosix_sys::descriptors::receive_message(socket, &mut bytes, RecvFlags::DONTWAIT)?;
    if got.is_truncated {
        return Err(io::Error::other("the message was truncated"));
    }
    bytes.truncate(got.bytes);
    Ok(Message { bytes, descriptors: got.descriptors })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

    use super::*;

    #[test]
    fn descriptors_stay_queued_and_keep_their_place_in_the_data() {
        for socket_type in [libc::SOCK_STREAM, libc::SOCK_SEQPACKET, libc::SOCK_DGRAM] {
            let (one, other) = socketpair(AddressFamily::Unix, SockType::try_from(socket_type).unwrap(), None, SockFlag::empty()).unwrap();
            let socket = Socket { socket_type, peer: (0, 0) };
            let sent = [("head", 0), ("first", 2), ("x", 1), ("tail", 0)].map(|(text, count)| (text.as_bytes().to_vec(), count));
            for (bytes, count) in sent.clone() {
                let descriptors = (0..count).map(|_| std::fs::File::open("/dev/null").unwrap().into()).collect();
                assert!(Message { bytes, descriptors }.send(one.as_fd(), None).unwrap());
            }
            let mut got = Vec::new();
            loop {
                match socket.receive_plain(other.as_fd(), 100) {
                    None => got.extend(socket.take_messages(other.as_fd()).unwrap().into_iter().map(|it| (it.bytes, it.descriptors.len()))),
                    Some(Received::Bytes(bytes)) => got.push((bytes, 0)),
                    Some(end) => break assert_eq!(end, Received::Nothing),
                }
            }
            assert_eq!(got, sent, "type {socket_type}");
        }
    }
}
