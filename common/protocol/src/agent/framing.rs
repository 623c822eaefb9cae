//! Messages on their way: postcard with the length in front.

use std::io::{self, Read, Write};

use serde::{Serialize, de::DeserializeOwned};

use crate::agent::MAX_MESSAGE_BYTES;

/// Why a message could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    /// The socket ended or broke.
    #[error("the connection between mosix-shim and its agent broke: {0}")]
    Io(io::Error),
    /// Longer than [`MAX_MESSAGE_BYTES`].
    #[error("a message of {0} bytes exceeds the limit of {MAX_MESSAGE_BYTES}")]
    TooLong(usize),
    /// Not ours.
    #[error("malformed message: {0}")]
    Malformed(postcard::Error),
}

// With `#[from]` the error chain would repeat the cause, which the message contains.
impl From<io::Error> for ProtocolError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<postcard::Error> for ProtocolError {
    fn from(error: postcard::Error) -> Self {
        Self::Malformed(error)
    }
}

/// Encodes a message with its length in front.
///
/// # Errors
/// Only if it is longer than [`MAX_MESSAGE_BYTES`].
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, ProtocolError> {
    let mut bytes = postcard::to_extend(message, vec![0; 4])?;
    let length = bytes.len() - 4;
    if length > MAX_MESSAGE_BYTES {
        return Err(ProtocolError::TooLong(length));
    }
    bytes[..4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(bytes)
}

/// Writes one message; blocks until it is written.
///
/// # Errors
/// See [`ProtocolError`].
pub fn send<T: Serialize>(to: &mut impl Write, message: &T) -> Result<(), ProtocolError> {
    Ok(to.write_all(&encode(message)?)?)
}

/// Reads one message; blocks until it is there.
///
/// # Errors
/// See [`ProtocolError`]; an end of stream is `Io(UnexpectedEof)`.
pub fn receive<T: DeserializeOwned>(from: &mut impl Read) -> Result<T, ProtocolError> {
    receive_within(from, MAX_MESSAGE_BYTES)
}

/// As [`receive`], for a stream whose messages have at most `max_bytes`.
///
/// # Errors
/// As [`receive`].
pub fn receive_within<T: DeserializeOwned>(from: &mut impl Read, max_bytes: usize) -> Result<T, ProtocolError> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = checked_length(length)?;
    if length > max_bytes {
        return Err(ProtocolError::TooLong(length));
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(postcard::from_bytes(&bytes)?)
}

/// Length of the message that follows this prefix.
///
/// # Errors
/// [`ProtocolError::TooLong`].
pub fn checked_length(prefix: [u8; 4]) -> Result<usize, ProtocolError> {
    let length = u32::from_le_bytes(prefix) as usize;
    if length > MAX_MESSAGE_BYTES { Err(ProtocolError::TooLong(length)) } else { Ok(length) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::{FromAgent, ToAgent};

    #[test]
    fn messages_survive_the_wire() {
        let message = ToAgent::Data { id: 3, bytes: vec![1; 1000] };
        let mut bytes = Vec::new();
        send(&mut bytes, &message).unwrap();
        assert_eq!(receive::<ToAgent>(&mut bytes.as_slice()).unwrap(), message);
    }

    #[test]
    fn a_hostile_length_is_refused_before_memory_is_taken() {
        let bytes = [0xff_u8; 8];
        assert!(matches!(receive::<ToAgent>(&mut bytes.as_slice()), Err(ProtocolError::TooLong(_))));
    }

    #[test]
    fn a_cut_message_is_an_error() {
        let mut bytes = encode(&FromAgent::Failed { error: crate::local::MoveError::failed("x".repeat(100)), never_ran: false }).unwrap();
        bytes.truncate(50);
        assert!(matches!(receive::<FromAgent>(&mut bytes.as_slice()), Err(ProtocolError::Io(_))));
    }
}
