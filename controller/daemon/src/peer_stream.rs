//! JSON messages and the contents of files on a connection between two daemons.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_wire::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// Longest message: the names of 100,000 files.
const MAX_MESSAGE_BYTES: usize = 8 << 20;
/// Piece of a file.
const PIECE_BYTES: usize = 256 << 10;
/// A connection on which nothing moves for so long has failed; the other disk may be slow.
pub(crate) const STALL: Duration = Duration::from_secs(60);

/// Whether it names an entry of a directory.
pub(crate) fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.contains('/') && ![".", ".."].contains(&name)
}

pub(crate) async fn pass(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin), mut left: u64) -> Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    while left > 0 {
        let most = PIECE_BYTES.min(usize::try_from(left).unwrap_or(PIECE_BYTES));
        let length = timeout(STALL, from.read(&mut piece[..most])).await.context("timed out while reading")??;
        if length == 0 {
            bail!("{left} bytes are missing");
        }
        timeout(STALL, to.write_all(&piece[..length])).await.context("timed out while writing")??;
        left -= length as u64;
    }
    Ok(())
}

pub(crate) async fn say(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    Ok(frame::write_json(stream, message).await?)
}

pub(crate) async fn hear<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T> {
    Ok(frame::read_json(stream, MAX_MESSAGE_BYTES).await?)
}
