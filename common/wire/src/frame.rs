//! Frames: typed messages over a byte stream.
//!
//! A frame is its length (`u32`, little-endian) and that many bytes: one postcard value. Before the first frame both sides send
//! a [hello](exchange_hello) of 9 bytes: magic, protocol version, and whether the sender accepts the other side.
//!
//! The reader states the largest frame that it accepts. Memory grows only as bytes really arrive and never beyond that
//! bound, so a lying length costs nothing. After any error but [`FrameError::Oversize`] on *writing* the stream is out
//! of step and must be dropped.
//!
//! # Cancellation
//! All functions must run to their end: dropped in the middle (by `select!` or a timeout) they leave a part of a frame behind, and
//! the stream must be dropped too.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The number of all that nodes exchange about processes and load. Raise it with each change of those messages.
pub const PROTOCOL_VERSION: u16 = 5;
/// Stands for it on the connections about membership and saved jobs, which work between any numbers. Their messages are JSON, and only grow.
pub const UNNUMBERED: u16 = 0;

/// No frame is larger, whatever the reader would accept: 64 MiB.
pub const MAX_FRAME_BYTES: usize = 64 << 20;

const MAGIC: &[u8; 6] = b"\x93MOSIX";
const HELLO_BYTES: usize = 9;
const HEADER_BYTES: usize = 4;
/// Most messages fit into this, and so need one allocation.
const SMALL_FRAME_BYTES: usize = 64;
/// A frame's buffer starts with at most this and then grows with what arrives.
const FIRST_ALLOCATION_BYTES: usize = 64 << 10;

fn in_words(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::UnexpectedEof { "was cut".to_owned() } else { format!("failed: {error}") }
}

/// What can go wrong with a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The stream failed.
    #[error("the connection {}", in_words(.0))]
    Io(io::Error),
    /// The other side closed the stream between two frames: the orderly end.
    #[error("the peer closed the connection")]
    Closed,
    /// The other side closed the stream within a frame.
    #[error("the connection ended in the middle of a frame ({have_bytes} of {want_bytes} bytes)")]
    Truncated {
        /// Bytes that came.
        have_bytes: usize,
        /// Bytes that were announced.
        want_bytes: usize,
    },
    /// The frame is larger than allowed. On reading, nothing of it was read; on writing, nothing was sent.
    #[error("a frame of {len_bytes} bytes exceeds the limit of {max_bytes} bytes")]
    Oversize {
        /// Length of the frame.
        len_bytes: usize,
        /// The bound.
        max_bytes: usize,
    },
    /// The frame is not the expected message.
    #[error("a frame of {len_bytes} bytes does not contain the expected message: {why}")]
    Malformed {
        /// Length of the frame.
        len_bytes: usize,
        /// In words.
        why: String,
    },
    /// The other side does not speak this protocol.
    #[error("the peer does not use the MOSIX protocol. Check the address and the port")]
    NotMosix,
    /// The other side speaks another version.
    #[error("the peer uses protocol version {theirs}, and this node version {ours}. Install the same release on both nodes")]
    Version {
        /// Version in its hello.
        theirs: u16,
        /// [`PROTOCOL_VERSION`].
        ours: u16,
    },
    /// The other side refused us in its hello.
    #[error(
        "the peer does not know this node as a member. All nodes know a new member within a minute; a removed member can join again: mosixctl join"
    )]
    Refused,
}

// With `#[from]` the error chain would repeat the cause, which the message contains.
impl From<io::Error> for FrameError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Sends our hello and reads the other side's.
///
/// `protocol` is [`PROTOCOL_VERSION`] or [`UNNUMBERED`]. `accept` is what we tell it: false means "I do not know you", after which both sides should drop the stream.
/// Not safe to cancel.
///
/// # Errors
/// [`FrameError::NotMosix`], [`FrameError::Version`], [`FrameError::Refused`] if the other side says so, or what the
/// stream gives.
pub async fn exchange_hello<S>(stream: &mut S, protocol: u16, accept: bool) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut ours = [0_u8; HELLO_BYTES];
    let (magic, rest) = ours.split_at_mut(MAGIC.len());
    magic.copy_from_slice(MAGIC);
    let [low, high] = protocol.to_le_bytes();
    rest.copy_from_slice(&[low, high, u8::from(accept)]);
    stream.write_all(&ours).await?;
    stream.flush().await?;

    let mut theirs = [0_u8; HELLO_BYTES];
    if let Err(e) = stream.read_exact(&mut theirs).await {
        return Err(if e.kind() == io::ErrorKind::UnexpectedEof { FrameError::Closed } else { e.into() });
    }
    let [m0, m1, m2, m3, m4, m5, low, high, accepted] = theirs;
    if [m0, m1, m2, m3, m4, m5] != *MAGIC {
        return Err(FrameError::NotMosix);
    }
    let version = u16::from_le_bytes([low, high]);
    if version != protocol {
        return Err(FrameError::Version { theirs: version, ours: PROTOCOL_VERSION });
    }
    if accepted == 1 { Ok(()) } else { Err(FrameError::Refused) }
}

/// Encodes one message as a frame.
///
/// # Errors
/// [`FrameError::Oversize`] or [`FrameError::Malformed`] (the value cannot be serialised).
pub fn encode<T: Serialize + ?Sized>(message: &T) -> Result<Vec<u8>, FrameError> {
    let mut frame = Vec::with_capacity(SMALL_FRAME_BYTES);
    frame.resize(HEADER_BYTES, 0);
    let mut frame = postcard::to_extend(message, frame).map_err(|e| FrameError::Malformed { len_bytes: 0, why: e.to_string() })?;
    let header = header(frame.len() - HEADER_BYTES)?;
    if let Some(place) = frame.first_chunk_mut::<HEADER_BYTES>() {
        *place = header;
    }
    Ok(frame)
}

/// Sends one message as a frame and flushes. Not safe to cancel.
///
/// # Errors
/// Those of [`encode`], before anything is sent; [`FrameError::Io`].
pub async fn write_frame<W, T>(writer: &mut W, message: &T) -> Result<(), FrameError>
where
    W: AsyncWrite + Unpin,
    T: Serialize + ?Sized,
{
    writer.write_all(&encode(message)?).await?;
    writer.flush().await?;
    Ok(())
}

/// Reads one message of at most `max_bytes`. Not safe to cancel.
///
/// # Errors
/// [`FrameError::Closed`] at the orderly end; any other [`FrameError`] but those of the hello.
pub async fn read_frame<T>(reader: &mut (impl AsyncRead + Unpin), max_bytes: usize) -> Result<T, FrameError>
where
    T: DeserializeOwned,
{
    let mut header = Vec::with_capacity(HEADER_BYTES);
    if let Err(have_bytes) = fill_to(reader, &mut header, HEADER_BYTES).await? {
        return Err(match have_bytes {
            0 => FrameError::Closed,
            _ => FrameError::Truncated { have_bytes, want_bytes: HEADER_BYTES },
        });
    }
    let len_bytes = header.first_chunk().map_or(0, |h| u32::from_le_bytes(*h) as usize);
    let max_bytes = max_bytes.min(MAX_FRAME_BYTES);
    if len_bytes > max_bytes {
        return Err(FrameError::Oversize { len_bytes, max_bytes });
    }
    let mut body = Vec::new();
    if let Err(have_bytes) = fill_to(reader, &mut body, len_bytes).await? {
        return Err(FrameError::Truncated { have_bytes, want_bytes: len_bytes });
    }
    decode(&body).map_err(|why| FrameError::Malformed { len_bytes, why })
}

/// Sends one message as JSON in a frame. Not safe to cancel.
///
/// # Errors
/// As [`write_frame`].
pub async fn write_json(writer: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<(), FrameError> {
    let text = serde_json::to_string(message).map_err(|error| FrameError::Malformed { len_bytes: 0, why: error.to_string() })?;
    write_frame(writer, &text).await
}

/// Reads a message of [`write_json`]. Not safe to cancel.
///
/// # Errors
/// As [`read_frame`].
pub async fn read_json<T: DeserializeOwned>(reader: &mut (impl AsyncRead + Unpin), max_bytes: usize) -> Result<T, FrameError> {
    let text: String = read_frame(reader, max_bytes).await?;
    serde_json::from_str(&text).map_err(|error| FrameError::Malformed { len_bytes: text.len(), why: error.to_string() })
}

/// Reads until `buffer` holds `want_bytes`; `Err(have)` if the stream ends before.
async fn fill_to<R>(reader: &mut R, buffer: &mut Vec<u8>, want_bytes: usize) -> Result<Result<(), usize>, io::Error>
where
    R: AsyncRead + Unpin,
{
    while buffer.len() < want_bytes {
        let missing = want_bytes - buffer.len();
        if buffer.capacity() == buffer.len() {
            // Doubling, but never beyond the frame.
            buffer.reserve_exact(missing.min(buffer.len().max(FIRST_ALLOCATION_BYTES)));
        }
        let mut rest = (&mut *reader).take(missing as u64);
        if rest.read_buf(buffer).await? == 0 {
            return Ok(Err(buffer.len()));
        }
    }
    Ok(Ok(()))
}

fn header(len_bytes: usize) -> Result<[u8; HEADER_BYTES], FrameError> {
    match u32::try_from(len_bytes) {
        Ok(len) if len_bytes <= MAX_FRAME_BYTES => Ok(len.to_le_bytes()),
        _ => Err(FrameError::Oversize { len_bytes, max_bytes: MAX_FRAME_BYTES }),
    }
}

/// The whole of `bytes` must be one value: left-overs mean that the two sides disagree about the type.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(format!("{} bytes are left over", rest.len())),
        Err(e) => Err(e.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn memory_grows_only_with_what_arrives() {
        let (mut reader, mut buffer) = (&[7_u8; 100][..], Vec::new());
        assert!(matches!(fill_to(&mut reader, &mut buffer, 32 << 20).await, Ok(Err(100))));
        assert!(buffer.capacity() <= FIRST_ALLOCATION_BYTES, "{}", buffer.capacity());
    }
}
