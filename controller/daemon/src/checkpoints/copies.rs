//! Copies of checkpoints on another node, in a folder of the same name.
//!
//! ```text
//! home                                      the other node
//!  | -- Purpose::Checkpoint, Header ----------> |  makes room
//!  | <-- Answer ------------------------------- |
//!  | -- all files, one after the other -------> |  writes them to NUMBER.partial
//!  | <-- Ok, or why not ----------------------- |  has renamed it to NUMBER
//! ```
//! A header without files has the other node remove the folder. Messages are JSON.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use mosix_api::checkpoint::{Checkpoint, Manifest, Plan, numbers};
use mosix_protocol::unnumbered::{self, Purpose};
use mosix_scheduler::Node;
use mosix_sys::durable::publish;
use mosix_wire::tls::{PeerName, Stream};
use serde::{Deserialize, Serialize};
use tokio::fs;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::folder::{self, Bounds};
use crate::peer_stream::{ListedFile, STALL, Syncing, hear, is_name, list_files, receive_files, say, send_files, total_bytes};

/// What is to come.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    /// Folder of the process, and name of this checkpoint in it.
    dir: PathBuf,
    number: u32,
    /// How the other node is to bound them.
    keep: usize,
    max_bytes: u64,
    /// Of the process.
    pid: i32,
    time_ms: u64,
    files: Vec<ListedFile>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    Send,
    /// Both nodes see the same folder, or it is removed.
    Done,
    Refused(String),
}

/// Has another node remove those of a process.
pub(super) async fn forget(node: &Node, to: &str, dir: PathBuf, pid: i32) -> Result<()> {
    offer(node, to, &Header { dir, number: 0, keep: 0, max_bytes: 0, pid, time_ms: 0, files: Vec::new() }).await.map(drop)
}

/// Asks whether the other node wants the files; `None`: it needs none.
async fn offer(node: &Node, to: &str, header: &Header) -> Result<Option<Stream>> {
    let mut stream = unnumbered::open(&node.tls, to, node.config.connect_timeout(), &Purpose::Checkpoint).await?;
    let asking = async {
        say(&mut stream, header).await?;
        hear::<Answer>(&mut stream).await
    };
    match timeout(STALL, asking).await.context("the node does not answer")? {
        Ok(Answer::Send) => Ok(Some(stream)),
        Ok(Answer::Done) => Ok(None),
        Ok(Answer::Refused(why)) => bail!(why),
        Err(_) => bail!("the node accepts no checkpoints: its mosixd is not running"),
    }
}

/// Sends one to another node.
pub(super) async fn send(node: &Node, to: &str, plan: &Plan, number: u32, Bounds { keep, max_bytes }: Bounds) -> Result<()> {
    ensure!(node.identity.members().role(to).holds.is_all(), "its role does not allow it to hold the processes of all users");
    let from = plan.dir.join(number.to_string());
    let (own, dir) = (from.clone(), plan.dir.clone());
    let header = spawn_blocking(move || {
        let files = list_files(&own)?;
        let Checkpoint { pid, time_ms, .. } = Checkpoint::read(&own)?;
        anyhow::Ok(Header { dir, number, keep, max_bytes, pid, time_ms, files })
    });
    let header = header.await??;
    let Some(mut stream) = offer(node, to, &header).await? else { return Ok(()) };
    send_files(&mut stream, &from, &header.files).await?;
    timeout(STALL, hear::<Result<(), String>>(&mut stream)).await.context("the node did not confirm the copy")??.map_err(|why| anyhow!(why))
}

/// Takes one of another node.
pub(crate) async fn take(node: &Node, peer: &PeerName, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
    let header: Header = timeout(STALL, hear(&mut stream)).await.context("timed out waiting for the header")??;
    let home = peer.name.clone();
    let (header, answer) = match node.config.node.accept_guests {
        // Who can write files here is root.
        false => (header, Answer::Refused("the node accepts nothing from other nodes (`node.accept_guests`)".to_owned())),
        true if let Err(why) = node.identity.members().permit_sender(&home, 0) => (header, Answer::Refused(why.to_string())),
        true => spawn_blocking(move || prepare(header, &home)).await?,
    };
    say(&mut stream, &answer).await?;
    if !matches!(answer, Answer::Send) {
        return Ok(stream.shutdown().await?);
    }
    let result = receive(&header, &mut stream).await.map_err(|error| format!("{error:#}"));
    if result.is_err() {
        // Otherwise the next one removes it.
        let _ = fs::remove_dir_all(partial(&header)).await;
    }
    say(&mut stream, &result).await?;
    stream.shutdown().await?;
    result.map_err(|why| anyhow!("a checkpoint of {peer} was not kept: {why}"))
}

fn partial(header: &Header) -> PathBuf {
    header.dir.join(format!("{}.partial", header.number))
}

/// Makes room for it, if it is what it should be.
fn prepare(header: Header, home: &str) -> (Header, Answer) {
    let making = || {
        let is_plain =
            |path: &Path| path.is_absolute() && path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
        if !is_plain(&header.dir) || !header.files.iter().all(|(name, _)| is_name(name)) {
            bail!("invalid file names");
        }
        let place = header.dir.join(header.number.to_string());
        if Checkpoint::read(&place).is_ok_and(|there| (there.home.as_str(), there.pid, there.time_ms) == (home, header.pid, header.time_ms))
        {
            return Ok(Answer::Done);
        }
        folder::expect_of(&header.dir, home, header.pid)?;
        if header.files.is_empty() {
            if !numbers(&header.dir).is_empty() {
                std::fs::remove_dir_all(&header.dir)?;
            }
            return Ok(Answer::Done);
        }
        let needed = total_bytes(&header.files);
        folder::make_room(&header.dir, Bounds { keep: header.keep, max_bytes: header.max_bytes }, needed)?;
        // Of an earlier series with the same numbers.
        if place.exists() {
            std::fs::remove_dir_all(&place)?;
        }
        std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700).create(partial(&header))?;
        Ok(Answer::Send)
    };
    let answer = making().unwrap_or_else(|error| Answer::Refused(format!("{error:#}")));
    (header, answer)
}

async fn receive(header: &Header, stream: &mut (impl AsyncRead + Unpin)) -> Result<()> {
    let new = partial(header);
    receive_files(stream, &new, &header.files, Syncing::EachFile).await?;
    let (dir, number, bounds) = (header.dir.clone(), header.number, Bounds { keep: header.keep, max_bytes: header.max_bytes });
    let finishing = spawn_blocking(move || {
        Manifest::verify(&new)?;
        publish(&new, &dir.join(number.to_string()))?;
        folder::remove_old(&dir, bounds, 0)
    });
    finishing.await?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(dir: &Path, name: &str, size: u64) -> Header {
        Header { dir: dir.join("x"), number: 4, keep: 2, max_bytes: u64::MAX, pid: 7, time_ms: 5, files: vec![(name.to_owned(), size)] }
    }

    #[test]
    fn nothing_is_written_outside_of_the_folder() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["../y", "..", ""] {
            assert!(matches!(prepare(header(dir.path(), name, 1), "a").1, Answer::Refused(_)), "{name}");
        }
        assert!(matches!(prepare(header(&dir.path().join(".."), "y", 1), "a").1, Answer::Refused(_)));
        assert!(!dir.path().join("x").exists());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn what_does_not_come_whole_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let (header, answer) = prepare(header(dir.path(), "pages", 5), "a");
        assert!(matches!(answer, Answer::Send));
        let error = receive(&header, &mut &b"123"[..]).await.unwrap_err();
        assert!(format!("{error:#}").contains("2 bytes are missing"), "{error:#}");
        let error = receive(&header, &mut &b"12345"[..]).await.unwrap_err();
        assert!(error.to_string().contains("is not a checkpoint"), "{error}");
        assert!(numbers(&header.dir).is_empty());
    }
}
