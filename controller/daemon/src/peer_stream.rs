//! JSON messages and the contents of files on a connection between two daemons.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_wire::frame;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::fs::File;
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

/// The relative path and the size of a file. A message announces a list of these, and their contents follow in that order.
pub(crate) type ListedFile = (String, u64);

/// The files of a directory. Waits for the disk.
pub(crate) fn list_files(dir: &Path) -> io::Result<Vec<ListedFile>> {
    let describe = |entry: std::fs::DirEntry| Ok((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()));
    std::fs::read_dir(dir)?.map(|entry| describe(entry?)).collect()
}

pub(crate) fn total_bytes(files: &[ListedFile]) -> u64 {
    files.iter().fold(0, |sum: u64, (_, size)| sum.saturating_add(*size))
}

pub(crate) async fn send_files(stream: &mut (impl AsyncWrite + Unpin), dir: &Path, files: &[ListedFile]) -> Result<()> {
    for (name, size) in files {
        pass(&mut File::open(dir.join(name)).await?, stream, *size).await.with_context(|| format!("{name} was not sent"))?;
    }
    Ok(stream.flush().await?)
}

/// When received files are written to the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syncing {
    /// Before the next one is received.
    EachFile,
    ByCaller,
}

/// The caller must have checked the names.
pub(crate) async fn receive_files(stream: &mut (impl AsyncRead + Unpin), dir: &Path, files: &[ListedFile], syncing: Syncing) -> Result<()> {
    for (name, size) in files {
        let mut file = File::create(dir.join(name)).await?;
        pass(stream, &mut file, *size).await.with_context(|| format!("{name} was not received"))?;
        file.flush().await?;
        if syncing == Syncing::EachFile {
            file.sync_all().await?;
        }
    }
    Ok(())
}

async fn pass(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin), mut left: u64) -> Result<()> {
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
