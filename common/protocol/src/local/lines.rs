//! One message a line.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedReadHalf;

/// Longest line: the facts of one move, or the files that a process needs.
pub const MAX_LINE_BYTES: usize = 4 << 20;

/// Writes one message.
///
/// # Errors
/// The connection failed.
pub async fn send(writer: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

/// Reads messages.
#[derive(Debug)]
pub struct Receiver {
    reader: BufReader<OwnedReadHalf>,
    line: Vec<u8>,
}

impl Receiver {
    /// Of this connection.
    pub fn new(reader: OwnedReadHalf) -> Self {
        Self { reader: BufReader::new(reader), line: Vec::new() }
    }

    /// The next message that is understood. Others are of a newer version, and skipped.
    ///
    /// # Errors
    /// The connection has ended, failed, or brings a line that is too long.
    pub async fn next<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        loop {
            self.line.clear();
            let mut bounded = (&mut self.reader).take(MAX_LINE_BYTES as u64);
            if bounded.read_until(b'\n', &mut self.line).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if self.line.last() != Some(&b'\n') {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a line is cut off or too long"));
            }
            if let Some(message) = parse(&self.line) {
                return Ok(message);
            }
        }
    }
}

/// One line; `None` if it is not understood.
pub fn parse<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    serde_json::from_slice(line).ok()
}
