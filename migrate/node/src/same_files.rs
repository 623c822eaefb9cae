//! Checks whether another node has the files that a process needs, under the same names.
//!
//! CRIU would notice a missing file only when the whole process has been copied and is stopped. So the sending node asks the target first
//! (`Opening::SeesFor`; `Opening::Files` is for files that stay at home). A node that does not know this question closes the stream without an
//! answer, and the move continues.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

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

/// Maximum number of files in one answer.
const MAX_MISMATCHES: usize = 16;

/// The kernel dates files by a clock whose steps are shorter than this.
const CLOCK_STEP: Duration = Duration::from_millis(20);

/// A file that is missing or different.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mismatch {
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
    let asked = SystemTime::now();
    let mismatches = match ask_twice(node, target, stamp, &files).await {
        Ok(mismatches) => mismatches,
        Err(error) => {
            tracing::debug!("{target} does not say whether it has the files of a process: {error:#}");
            return Ok(());
        }
    };
    if mismatches.is_empty() {
        node.scheduler.tell(FromShim::Files { key, target: id, missing: Vec::new(), present: files });
        return Ok(());
    }
    let missing = spawn_blocking(move || really_missing(mismatches, files, asked)).await?;
    let Some((_, why)) = missing.first() else { return Ok(()) };
    let why = format!("{target} does not have the same files: {why}. Share the folder with that node, or use another one (TMPDIR)");
    let missing = missing.into_iter().map(|(file, _)| file).collect();
    node.scheduler.tell(FromShim::Files { key, target: id, missing, present: Vec::new() });
    bail!(why)
}

/// Asks again for the missing files: one that is constantly deleted and recreated, such as a database journal, may have been absent briefly.
async fn ask_twice(node: &Node, target: &str, stamp: MigrationId, files: &[NamedFile]) -> Result<Vec<Mismatch>> {
    let mismatches = ask(node, target, stamp, files).await?;
    let lacking: Vec<NamedFile> =
        files.iter().filter(|file| mismatches.iter().any(|mismatch| mismatch.path == file.path)).cloned().collect();
    if lacking.is_empty() {
        return Ok(mismatches);
    }
    // One that is made anew after this has a later date than the first question.
    tokio::time::sleep(CLOCK_STEP).await;
    ask(node, target, stamp, &lacking).await
}

async fn ask(node: &Node, target: &str, stamp: MigrationId, files: &[NamedFile]) -> Result<Vec<Mismatch>> {
    let first = ask_by(node, target, Opening::SeesFor { stamp, files: files.to_vec() }).await;
    match first {
        Ok(mismatches) => Ok(mismatches),
        // Fallback for an older node, which does not support served folders either.
        Err(_) => ask_by(node, target, Opening::Sees(files.to_vec())).await,
    }
}

async fn ask_by(node: &Node, target: &str, opening: Opening) -> Result<Vec<Mismatch>> {
    let limit = node.config.connect_timeout();
    let mut stream = open(&node.tls, target, limit, &opening).await?;
    Ok(tokio::time::timeout(limit, frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await??)
}

/// Keeps the missing files that are unchanged here since the target was `asked`. The others were changed, removed or made anew meanwhile.
fn really_missing(mismatches: Vec<Mismatch>, files: Vec<NamedFile>, asked: SystemTime) -> Vec<(NamedFile, String)> {
    let of = |mismatch: Mismatch| Some((files.iter().find(|file| file.path == mismatch.path)?.clone(), mismatch.why));
    mismatches.into_iter().filter_map(of).filter(|(file, _)| file.objection().is_none() && !file.is_born_after(asked)).collect()
}

/// Tells a member which of these files are missing or different here. If `agent` is given, they are looked up in its guest's mount namespace,
/// which also fills the kernel's caches for the guest.
///
/// # Errors
/// The lookup thread fails, or the answer cannot be sent.
pub async fn answer(mut stream: Stream, files: Vec<NamedFile>, agent: Option<i32>) -> Result<()> {
    // An unresponsive file server must not block this node.
    let mismatches = spawn_blocking(move || {
        let root = agent.and_then(init_of).map(|init| format!("/proc/{init}/root")).unwrap_or_default();
        let mismatch = |file: NamedFile| file.objection_below(&root).map(|why| Mismatch { path: file.path, why });
        files.into_iter().filter_map(mismatch).take(MAX_MISMATCHES).collect::<Vec<_>>()
    });
    frame::write_frame(&mut stream, &mismatches.await?).await?;
    Ok(stream.shutdown().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_missing_on_both_nodes_is_ignored() {
        let here = tempfile::NamedTempFile::new().unwrap();
        let paths = [here.path().to_str().unwrap(), "/nowhere/a"];
        let files = paths.map(|path| NamedFile { path: path.into(), is_dir: false, bytes: None }).to_vec();
        let mismatches = paths.map(|path| Mismatch { path: path.into(), why: "no such file".into() }).to_vec();
        let missing = |asked| really_missing(mismatches.clone(), files.clone(), asked);
        assert_eq!(missing(SystemTime::now()), [(files[0].clone(), "no such file".to_owned())]);
        if let Ok(born) = here.as_file().metadata().unwrap().created() {
            assert_eq!(missing(born - CLOCK_STEP), [], "the target may have looked before it was made");
        }
    }
}
