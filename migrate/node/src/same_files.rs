//! Checks whether another node has the files that a process needs, under the same names.
//!
//! CRIU would notice a missing file only when the whole process has been copied and is stopped. So the sending node asks the target first
//! (`Opening::SeesFor`; `Opening::Files` is for files that stay at home). A node that does not know this question closes the stream without an
//! answer, and the move continues.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use mosix_engine::commit::MigrationId;
use mosix_engine::eligible::Plan;
use mosix_engine::facts::{FactsError, NamedFile, descendants, named_files};
use mosix_link::local::FromShim;
use mosix_link::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_link::streams::open;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::Node;
use crate::agent::init_of;

/// Most files in one answer.
const MAX_LACKS: usize = 16;

/// A file that is missing or different.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lack {
    path: String,
    /// Reason for users, with the file's name.
    why: String,
}

/// Files that a process needs, determined on a helper thread.
pub(crate) type Files = JoinHandle<Result<Vec<NamedFile>, FactsError>>;

/// Files of a process of this home and all its descendants.
pub fn files_of_plan(plan: &Plan) -> Files {
    let (root, stay) = (plan.root.pid, plan.connected_descriptors());
    spawn_blocking(move || named_files(&descendants(root)?, &stay))
}

/// Files of a guest, or of one of its processes. Files that stay at home have no name here.
pub fn files_of(pid: i32) -> Files {
    spawn_blocking(move || named_files(&descendants(pid)?, &BTreeSet::new()))
}

/// Asks the target whether it has these files. `key` identifies the process in the policy, which learns the answer.
///
/// # Errors
/// The target lacks a file; the message names it.
pub async fn expect(node: &Node, key: u64, files: Files, target: &str, stamp: MigrationId) -> Result<()> {
    let found = files.await.map_err(anyhow::Error::from).and_then(|found| Ok(found?));
    let files = found.unwrap_or_else(|why| {
        tracing::debug!("the files of a process that is to move are not known: {why}");
        Vec::new()
    });
    let Some(id) = node.id_of(target).filter(|id| *id != node.id() && !files.is_empty()) else { return Ok(()) };
    let lacks = match ask_twice(node, target, stamp, &files).await {
        Ok(lacks) => lacks,
        Err(error) => {
            tracing::debug!("{target} does not say whether it has the files of a process: {error:#}");
            return Ok(());
        }
    };
    if lacks.is_empty() {
        node.scheduler.tell(FromShim::Files { key, target: id, missing: Vec::new(), present: files });
        return Ok(());
    }
    let missing = spawn_blocking(move || really_missing(lacks, files)).await?;
    let Some((_, why)) = missing.first() else { return Ok(()) };
    let why = format!("{target} does not have the same files: {why}. Share the folder with that node, or use another one (TMPDIR)");
    let missing = missing.into_iter().map(|(file, _)| file).collect();
    node.scheduler.tell(FromShim::Files { key, target: id, missing, present: Vec::new() });
    bail!(why)
}

/// A file that is deleted and made anew all the time, such as a database's journal, may just not have been there.
async fn ask_twice(node: &Node, target: &str, stamp: MigrationId, files: &[NamedFile]) -> Result<Vec<Lack>> {
    let lacks = ask(node, target, stamp, files).await?;
    let lacking: Vec<NamedFile> = files.iter().filter(|file| lacks.iter().any(|lack| lack.path == file.path)).cloned().collect();
    if lacking.is_empty() { Ok(lacks) } else { ask(node, target, stamp, &lacking).await }
}

async fn ask(node: &Node, target: &str, stamp: MigrationId, files: &[NamedFile]) -> Result<Vec<Lack>> {
    let first = ask_by(node, target, Opening::SeesFor { stamp, files: files.to_vec() }).await;
    match first {
        Ok(lacks) => Ok(lacks),
        // An older node. It serves no folders of home either.
        Err(_) => ask_by(node, target, Opening::Sees(files.to_vec())).await,
    }
}

async fn ask_by(node: &Node, target: &str, opening: Opening) -> Result<Vec<Lack>> {
    let limit = node.config.connect_timeout();
    let mut stream = open(&node.tls, target, limit, &opening).await?;
    Ok(tokio::time::timeout(limit, frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await??)
}

/// Files that are unchanged here. The others were changed or removed meanwhile.
fn really_missing(lacks: Vec<Lack>, files: Vec<NamedFile>) -> Vec<(NamedFile, String)> {
    let of = |lack: Lack| Some((files.iter().find(|file| file.path == lack.path)?.clone(), lack.why));
    lacks.into_iter().filter_map(of).filter(|(file, _)| file.objection().is_none()).collect()
}

/// Answers a member that asks for these files. With the agent of a guest they are looked for where the guest will, which also has its kernel learn them.
pub async fn answer(mut stream: Stream, files: Vec<NamedFile>, agent: Option<i32>) -> Result<()> {
    // An unresponsive file server must not block this node.
    let lacks = spawn_blocking(move || {
        let root = agent.and_then(init_of).map(|init| format!("/proc/{init}/root")).unwrap_or_default();
        let lack = |file: NamedFile| file.objection_below(&root).map(|why| Lack { path: file.path, why });
        files.into_iter().filter_map(lack).take(MAX_LACKS).collect::<Vec<_>>()
    });
    frame::write_frame(&mut stream, &lacks.await?).await?;
    Ok(stream.shutdown().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_gone_here_too_is_not_missing_there() {
        let here = tempfile::NamedTempFile::new().unwrap();
        let paths = [here.path().to_str().unwrap(), "/nowhere/a"];
        let files = paths.map(|path| NamedFile { path: path.into(), is_dir: false, bytes: None }).to_vec();
        let lacks = paths.map(|path| Lack { path: path.into(), why: "no such file".into() }).to_vec();
        assert_eq!(really_missing(lacks, files.clone()), [(files[0].clone(), "no such file".to_owned())]);
    }
}
