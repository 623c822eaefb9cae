//! The requests of a pager to a lender, which the disk answers in the same way.
//!
//! A *loan* has one stream for each [`Lane`], and ends with the first of them. A stream begins with an [`Opening`]. Its requests are answered
//! in order. The contents of pages follow their frame.

use anyhow::{Result, ensure};
use mosix_wire::frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::PAGE;

/// Pages of a *slab*, the unit in which memory is lent.
pub(crate) const SLAB_PAGES: u64 = 1024;
pub(crate) const SLAB_BYTES: u64 = SLAB_PAGES * PAGE as u64;
/// Maximum number of pages of one request.
pub(crate) const MAX_PAGES: usize = 512;
const MAX_FRAME_BYTES: usize = 4 * MAX_PAGES;

/// Separate queues, so that a page fault waits behind no transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lane {
    Fault,
    ReadAhead,
    Write,
}

impl Lane {
    pub(crate) const ALL: [Self; 3] = [Self::Fault, Self::ReadAhead, Self::Write];
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Opening {
    /// Distinguishes the loans of one node.
    pub(crate) loan: u128,
    pub(crate) lane: Lane,
}

/// `pages` are indices within the slab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    Reserve {
        slab: u64,
    },
    Release {
        slab: u64,
    },
    Write {
        slab: u64,
        pages: Vec<u16>,
    },
    Read {
        slab: u64,
        pages: Vec<u16>,
    },
    /// Answered with [`Reply::Surplus`].
    Status,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    Refused,
    /// The number of slabs that the lender wants back.
    Surplus(u64),
}

pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize, contents: &[u8]) -> Result<()> {
    // The answer to a fault is one write.
    let (first, rest) = contents.split_at(contents.len().min(PAGE));
    stream.write_all(&[&frame::encode(&(message, contents.len()))?, first].concat()).await?;
    stream.write_all(rest).await?;
    Ok(stream.flush().await?)
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<(T, Vec<u8>)> {
    let (message, bytes): (T, usize) = frame::read_frame(stream, MAX_FRAME_BYTES).await?;
    ensure!(bytes <= MAX_PAGES * PAGE, "a message announces {bytes} bytes of pages");
    let mut contents = vec![0; bytes];
    stream.read_exact(&mut contents).await?;
    Ok((message, contents))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_largest_request_passes_and_a_larger_one_does_not() {
        let request = Request::Write { slab: u64::MAX, pages: vec![u16::MAX; MAX_PAGES] };
        for (bytes, is_accepted) in [(MAX_PAGES * PAGE, true), (MAX_PAGES * PAGE + 1, false)] {
            let (mut stream, contents) = (Vec::new(), vec![7; bytes]);
            send(&mut stream, &request, &contents).await.unwrap();
            assert!(receive(&mut &stream[..]).await.ok() == is_accepted.then(|| (request.clone(), contents)));
        }
    }
}
