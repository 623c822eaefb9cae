//! Reading and writing a Unix socket at either end of a channel. Never waits, whatever mode its description is in: that belongs to the process that has it.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrLike, UnixAddr, UnixCredentials, recv, recvmsg, sendmsg};

use super::{CHUNK_BYTES, MAX_PACKET_BYTES, Socket, read_with};

/// What reading gave.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// Part of a stream, or one packet.
    Bytes(Vec<u8>),
    /// The other end writes no more.
    End,
    /// Not now.
    Nothing,
    /// Something that cannot be carried; why.
    Uncarried(&'static str),
}

impl Socket {
    /// Reads at most `most` bytes of a stream, or the next packet whatever its length.
    pub fn receive(&self, socket: BorrowedFd<'_>, most: usize) -> Received {
        self.receive_from(socket, most).0
    }

    /// The same, but what it gives can still be read.
    pub fn look(&self, socket: BorrowedFd<'_>, most: usize) -> Received {
        self.get(socket, most, MsgFlags::MSG_PEEK).0
    }

    /// As [`Self::receive`], with the address of the sender, if it has one.
    pub fn receive_from(&self, socket: BorrowedFd<'_>, most: usize) -> (Received, Option<UnixAddr>) {
        self.get(socket, most, MsgFlags::empty())
    }

    fn get(&self, socket: BorrowedFd<'_>, most: usize, how: MsgFlags) -> (Received, Option<UnixAddr>) {
        let length = if self.has_packets() {
            match self.next_packet(socket) {
                Ok(length) => length.min(MAX_PACKET_BYTES),
                Err(other) => return (other, None),
            }
        } else {
            most.min(CHUNK_BYTES)
        };
        let (mut flags, mut address) = (MsgFlags::empty(), None);
        let got = read_with(length, |room| {
            let mut parts = [IoSliceMut::new(room)];
            again(|| {
                let got = recvmsg::<UnixAddr>(socket.as_raw_fd(), &mut parts, None, how | MsgFlags::MSG_DONTWAIT)?;
                // Of a sender without a name nix makes an address without anything, not even a family, on which all its functions panic.
                (flags, address) = (got.flags, got.address.filter(|address| address.len() > 0));
                Ok(got.bytes)
            })
        });
        match got {
            // There is no room for them, so the kernel has closed them.
            Ok(_) if flags.contains(MsgFlags::MSG_CTRUNC) => (Received::Uncarried(super::descriptors::UNCARRIED), None),
            Ok(_) if flags.contains(MsgFlags::MSG_TRUNC) => (Received::Uncarried("a packet that is too long"), None),
            Ok(bytes) if bytes.is_empty() && !self.has_packets() => (Received::End, None),
            Ok(bytes) => (Received::Bytes(bytes), address),
            Err(errno) => (failed(errno), None),
        }
    }

    /// Length of the next packet.
    fn next_packet(&self, socket: BorrowedFd<'_>) -> Result<usize, Received> {
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_TRUNC | MsgFlags::MSG_DONTWAIT;
        match again(|| recv(socket.as_raw_fd(), &mut [], flags)) {
            // A packet may be empty. Only a connection has an end.
            Ok(0) if self.socket_type == libc::SOCK_SEQPACKET && others_have_ended(socket) => Err(Received::End),
            Ok(length) => Ok(length),
            Err(errno) => Err(failed(errno)),
        }
    }
}

/// Writes as much of a stream as fits, or one packet. `sender` is whom it is from, should the other end ask.
///
/// # Errors
/// `WouldBlock`; the other end has gone.
pub fn send(socket: BorrowedFd<'_>, bytes: &[u8], sender: Option<&UnixCredentials>) -> io::Result<usize> {
    send_to(socket, bytes, None, sender)
}

/// The same to an address, of a socket for datagrams.
///
/// # Errors
/// The same; and nobody can be reached there.
pub fn send_to(socket: BorrowedFd<'_>, bytes: &[u8], to: Option<&UnixAddr>, sender: Option<&UnixCredentials>) -> io::Result<usize> {
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let parts = [IoSlice::new(bytes)];
    let send = |control: &[ControlMessage<'_>]| again(|| sendmsg(socket.as_raw_fd(), &parts, control, flags, to));
    let sent = match sender.map(|sender| send(&[ControlMessage::ScmCredentials(sender)])) {
        // It has just ended.
        None | Some(Err(Errno::ESRCH)) => send(&[]),
        Some(sent) => sent,
    };
    Ok(sent?)
}

pub(super) fn again<T>(mut call: impl FnMut() -> nix::Result<T>) -> nix::Result<T> {
    loop {
        match call() {
            Err(Errno::EINTR) => {}
            result => return result,
        }
    }
}

pub(super) fn failed(errno: Errno) -> Received {
    if io::Error::from(errno).kind() == ErrorKind::WouldBlock { Received::Nothing } else { Received::End }
}

fn others_have_ended(socket: BorrowedFd<'_>) -> bool {
    let hung_up = PollFlags::from_bits_retain(libc::POLLRDHUP);
    let mut fds = [PollFd::new(socket, hung_up)];
    let _ = poll(&mut fds, PollTimeout::ZERO);
    // nix drops bits that it does not know.
    fds[0].any() != Some(false)
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd, OwnedFd};

    use nix::sys::socket::{AddressFamily, Shutdown, SockFlag, SockType, setsockopt, shutdown, socketpair, sockopt};

    use super::*;

    fn pair(socket_type: i32) -> (Socket, OwnedFd, OwnedFd) {
        let kind = SockType::try_from(socket_type).unwrap();
        let (one, other) = socketpair(AddressFamily::Unix, kind, None, SockFlag::empty()).unwrap();
        (Socket { socket_type, peer: (0, 0) }, one, other)
    }

    #[test]
    fn packets_stay_whole_and_streams_end() {
        for socket_type in [libc::SOCK_STREAM, libc::SOCK_SEQPACKET, libc::SOCK_DGRAM] {
            let (socket, one, other) = pair(socket_type);
            assert_eq!(socket.receive(other.as_fd(), 10), Received::Nothing);
            for bytes in [&b"ab"[..], b"c"] {
                assert_eq!(send(one.as_fd(), bytes, None).unwrap(), bytes.len());
            }
            let first = if socket.has_packets() { b"ab".to_vec() } else { b"abc".to_vec() };
            assert_eq!(socket.receive_from(other.as_fd(), 10), (Received::Bytes(first), None));
            if socket.has_packets() {
                assert_eq!(socket.receive(other.as_fd(), 0), Received::Bytes(b"c".to_vec()));
                send(one.as_fd(), b"", None).unwrap();
                assert_eq!(socket.receive(other.as_fd(), 10), Received::Bytes(vec![]));
            }
            if socket_type != libc::SOCK_DGRAM {
                shutdown(one.as_raw_fd(), Shutdown::Write).unwrap();
                assert_eq!(socket.receive(other.as_fd(), 10), Received::End);
            }
        }
    }

    #[test]
    fn descriptors_are_not_lost_in_silence() {
        let (socket, one, other) = pair(libc::SOCK_STREAM);
        let descriptors = [one.as_raw_fd()];
        let control = [ControlMessage::ScmRights(&descriptors)];
        sendmsg::<()>(one.as_raw_fd(), &[IoSlice::new(b"x")], &control, MsgFlags::empty(), None).unwrap();
        assert_eq!(socket.receive(other.as_fd(), 10), Received::Uncarried("open files"));
    }

    #[test]
    fn a_packet_that_is_too_long_is_alone_in_that() {
        let (socket, one, other) = pair(libc::SOCK_DGRAM);
        // Only root may have such queues.
        if setsockopt(&one, sockopt::SndBufForce, &(4 * MAX_PACKET_BYTES)).is_err() {
            return;
        }
        send(one.as_fd(), &vec![0; MAX_PACKET_BYTES + 1], None).unwrap();
        send(one.as_fd(), b"next", None).unwrap();
        assert_eq!(socket.receive(other.as_fd(), 0), Received::Uncarried("a packet that is too long"));
        assert_eq!(socket.receive(other.as_fd(), 0), Received::Bytes(b"next".to_vec()));
    }
}
