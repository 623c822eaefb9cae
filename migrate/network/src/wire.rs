//! What travels through the tunnel: frames, and between them notes of the two ends to each other, in order.
//!
//! Each begins with a word: its length, and above that whether it is a note.

use std::io;

use serde::{Deserialize, Serialize};

use crate::{Flow, Place, outlook::Surroundings, tap::MAX_FRAME_BYTES};

/// Length of the word.
pub(crate) const HEADER_BYTES: usize = 4;
/// Nothing is longer.
pub(crate) const MAX_BYTES: usize = HEADER_BYTES + MAX_FRAME_BYTES;
const NOTE: u32 = 1 << 24;

/// So many are told of at most: a flow is up to 50 bytes long.
pub(crate) const MAX_FLOWS: usize = 1000;

/// What the ends tell each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Note {
    /// The sender takes no frames from its device any more. All that it took before has been sent.
    Shut {
        /// Which time it is.
        mark: u32,
    },
    /// The guest has bound a socket. One for all IPv6 addresses mostly takes IPv4, too: it counts as both.
    Bound {
        /// Where.
        flow: Flow,
    },
    /// Nothing is left of it.
    Closed {
        /// As it was bound.
        flow: Flow,
    },
    /// Home's processes have these ports, and no others: the guest cannot bind them.
    Taken {
        /// Not more than fit a message ([`MAX_FLOWS`]).
        flows: Vec<Flow>,
    },
    /// Nothing is to be said, and the sender is there. On direct ways only, where nobody else would notice.
    Beat,
    /// The guest leaves this direct way: everything for it goes to its home from now on. Answered by [`Note::Shut`].
    Leave,
    /// The guest says much by this connection: is its other end another guest of yours?
    Where {
        /// As the other end sees it.
        flow: Flow,
    },
    /// Yes, there.
    There {
        /// As it was asked.
        flow: Flow,
        /// Who has the other end.
        place: Place,
    },
    /// The guest has ended; only these connections still have something to say.
    Ended {
        /// Not more than fit a message ([`MAX_FLOWS`]).
        rest: Vec<Flow>,
    },
    /// Of a fast lane beside this stream.
    Lane(Word),
    /// Home has other addresses now.
    Moved(Surroundings),
    /// The guest has begun to speak by this socket on a direct way. Answers may come by way of home some day.
    Spoke {
        /// As the guest sees it.
        flow: Flow,
    },
    /// The guest has closed the last listener of a TCP port. [`Note::Closed`] follows when its connections have ended, too.
    Released {
        /// The local port.
        port: u16,
        /// At most [`MAX_FLOWS`].
        connections: Vec<Flow>,
    },
}

/// What the ends tell each other of fast lanes. Only those that the configuration allows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Word {
    /// The sender has laid its end of a lane; the former one, if any, is gone.
    Lay {
        /// The lane's number.
        vni: u32,
    },
    /// There is none.
    Refuse {
        /// Why not.
        why: String,
    },
    /// Something has come by the lane.
    Heard,
}

/// One of both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message<'a> {
    /// A packet, with what the kernel says of it.
    Frame(&'a [u8]),
    /// A note.
    Note(Note),
}

/// The word before a frame of so many bytes.
pub(crate) fn frame_header(bytes: usize) -> [u8; HEADER_BYTES] {
    (bytes as u32).to_le_bytes()
}

/// Appends a note.
pub(crate) fn put(note: &Note, to: &mut Vec<u8>) {
    // Cannot fail: notes are plain data, and a vector takes them all.
    if let Ok(content) = postcard::to_stdvec(note) {
        to.extend((NOTE | content.len() as u32).to_le_bytes());
        to.extend(content);
    }
}

/// The first message of `bytes` and its length there; none if it is not complete.
pub(crate) fn split(bytes: &[u8]) -> io::Result<Option<(Message<'_>, usize)>> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let header = u32::from_le_bytes(*header);
    let length = (header & (NOTE - 1)) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(invalid("a frame is too long"));
    }
    let Some(content) = rest.get(..length) else { return Ok(None) };
    let message = match header & !(NOTE - 1) {
        0 => Message::Frame(content),
        NOTE => Message::Note(postcard::from_bytes(content).map_err(|_| invalid("malformed control message"))?),
        _ => return Err(invalid("neither a frame nor a control message")),
    };
    Ok(Some((message, HEADER_BYTES + length)))
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the tunnel's peer sent invalid data: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Protocol;

    #[test]
    fn messages_come_out_as_they_went_in() {
        let flow = Flow { protocol: Protocol::Udp, local: "[::1]:53".parse().unwrap(), remote: None };
        let notes = [Note::Shut { mark: 3 }, Note::Bound { flow }, Note::Closed { flow }, Note::Ended { rest: vec![flow; MAX_FLOWS] }];
        let mut bytes = frame_header(3).to_vec();
        bytes.extend([1, 2, 3]);
        notes.iter().for_each(|note| put(note, &mut bytes));
        let expected = [Message::Frame(&[1, 2, 3])].into_iter().chain(notes.map(Message::Note));
        let mut rest = &bytes[..];
        for message in expected {
            // Every beginning is incomplete, and nothing else.
            let length = split(rest).unwrap().unwrap().1;
            assert!((0..length.min(100)).all(|part| split(&rest[..part]).unwrap().is_none()));
            assert_eq!(split(rest).unwrap().unwrap().0, message);
            rest = &rest[length..];
        }
        assert!(rest.is_empty());
    }

    #[test]
    fn nonsense_is_an_error() {
        assert!(split(&[0xff; 64]).is_err());
        assert!(split(&(NOTE | 1).to_le_bytes().iter().copied().chain([9]).collect::<Vec<_>>()).is_err());
        assert!(split(&frame_header(MAX_FRAME_BYTES + 1)).is_err());
    }
}
