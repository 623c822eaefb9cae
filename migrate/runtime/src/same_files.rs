//! Checks whether another node has the files that a process needs, under the same names.
//!
//! CRIU would notice a missing file only when the whole process has been copied and is stopped. So the sending node asks the target first
//! (`Opening::CompareFiles`; `Opening::Files` is for files that stay at home).
//!
//! ```text
//! source                                        target
//! names; versions of mapped files  ---------->  looks them up
//! makes proofs of the doubtful files  <-------  Findings: mismatches; doubtful files, which have another version there
//! compares  <---------------------------------  proofs of the doubtful files
//! ```

mod contents;
mod preload;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::Builder;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use mosix_commit::MigrationId;
use mosix_eligibility::eligible::Plan;
use mosix_eligibility::facts::{FactsError, NamedFile, named_files};
use mosix_protocol::local::{FromShim, MoveError};
use mosix_protocol::peer::{FileVersion, MAX_MESSAGE_BYTES, Opening};
use mosix_sys::procfs::{self, Stat};
use mosix_transfer::members::with_orphans;
use mosix_wire::frame;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::task::{JoinHandle, spawn_blocking};

use self::contents::{Proof, Prover, version};
use crate::Node;
use crate::agent::init_of;
use crate::shared_connections::{self, Connection};

/// Maximum number of files in one answer.
const MAX_MISMATCHES: usize = 16;

/// A served file takes round trips, so many files are looked at by up to so many threads, each with at least so many files.
const MAX_THREADS: usize = 16;
const MIN_FILES_PER_THREAD: usize = 12;

/// The kernel dates files by a clock whose steps are shorter than this.
const CLOCK_STEP: Duration = Duration::from_millis(20);

/// A file that is missing or different.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mismatch {
    path: String,
    /// Reason for users, with the file's name.
    why: String,
}

/// First answer to [`Opening::CompareFiles`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct Findings {
    mismatches: Vec<Mismatch>,
    /// Positions in the question of the files whose proofs follow.
    doubtful: Vec<usize>,
}

/// The files that a process needs.
#[derive(Debug, Default)]
pub struct Needed {
    /// Root directory of the process, as a path of this shim.
    root: String,
    files: Vec<(NamedFile, Option<FileVersion>)>,
}

impl Needed {
    fn of(pid: i32, stay: &BTreeSet<(i32, i32)>) -> Result<Self, FactsError> {
        let root = format!("/proc/{pid}/root");
        let with_version = |file: NamedFile| {
            let version = file.bytes.and_then(|_| version(&file.path_below(&root)));
            (file, version)
        };
        let files = named_files(&with_orphans(pid)?, stay)?.into_iter().map(with_version).collect();
        Ok(Self { root, files })
    }
}

/// Files that a process needs, determined on a helper thread.
pub(crate) type Files = JoinHandle<Result<Needed, FactsError>>;

/// Files of a process of this home and all its descendants.
pub fn files_of_plan(plan: &Plan) -> Files {
    let (root, stay) = (plan.root.pid, plan.connected_descriptors());
    spawn_blocking(move || Needed::of(root, &stay))
}

/// The same for a process whose program has not started. The libraries of a running sibling stand for those that it is going to load.
pub fn files_of_unstarted(plan: &Plan) -> Files {
    let (root, stay) = (plan.root.clone(), plan.connected_descriptors());
    spawn_blocking(move || {
        let mut needed = Needed::of(root.pid, &stay)?;
        let program = |pid: i32| std::fs::read_link(format!("/proc/{pid}/exe")).ok();
        let (own, is_of_session) = (program(root.pid), |pid| Stat::read(pid).is_ok_and(|stat| stat.session() == Some(root.sid)));
        let siblings = procfs::pids().unwrap_or_default().into_iter().filter(|pid| is_of_session(*pid) && program(*pid) == own);
        let is_new = |(file, _): &(NamedFile, _)| file.bytes.is_some() && needed.files.iter().all(|(known, _)| known != file);
        // Stubs and other held jobs map no library.
        let libraries = |pid| Some(Needed::of(pid, &BTreeSet::new()).ok()?.files.into_iter().filter(is_new).collect::<Vec<_>>());
        let more = siblings.filter_map(libraries).find(|new| !new.is_empty());
        needed.files.extend(more.unwrap_or_default());
        Ok(needed)
    })
}

/// Files of a guest, or of one of its processes. Files that stay at home have no name here.
pub fn files_of(pid: i32) -> Files {
    spawn_blocking(move || Needed::of(pid, &BTreeSet::new()))
}

/// Asks the target whether it has these files. `key` identifies the process in the policy, which learns the answer.
///
/// # Errors
/// The target lacks a file, or has other contents in a mapped one; the message names it.
pub async fn expect(node: &Node, key: u64, files: Files, target: &str, stamp: MigrationId) -> Result<()> {
    let found = files.await.map_err(anyhow::Error::from).and_then(|found| Ok(found?));
    let needed = found.unwrap_or_else(|why| {
        tracing::debug!("the files of a process that is to move are not known: {why}");
        Needed::default()
    });
    let files: Vec<NamedFile> = needed.files.iter().map(|(file, _)| file.clone()).collect();
    let Some(id) = node.id_of(target).filter(|id| *id != node.id() && !files.is_empty()) else { return Ok(()) };
    let asked = SystemTime::now();
    let unanswered = || MoveError::transient(format!("cannot compare the files with those of {target}"));
    let (stream, Findings { mismatches, doubtful }) = ask(node, target, stamp, needed.files.clone()).await.with_context(unanswered)?;
    let others = other_contents(node, stream, needed, doubtful).await;
    let others = others.with_context(|| format!("cannot compare the mapped files with those of {target}"))?;
    if let Some((_, why)) = others.first() {
        let why = format!("{target} does not have the same files: {why}. Install the same version on both nodes");
        let missing = others.into_iter().map(|(file, _)| file).collect();
        node.scheduler.tell(FromShim::Files { key, target: id, missing, present: Vec::new() });
        bail!(why);
    }
    let mismatches = ask_again(node, target, stamp, &files, mismatches).await.with_context(unanswered)?;
    if mismatches.is_empty() {
        node.scheduler.tell(FromShim::Files { key, target: id, missing: Vec::new(), present: files });
        return Ok(());
    }
    let missing = spawn_blocking(move || really_missing(mismatches, files, asked)).await?;
    let Some((_, why)) = missing.first() else { return Ok(()) };
    let why = format!("{target} does not have the same files: {why}. Share the directory with that node, or use another one (TMPDIR)");
    let missing = missing.into_iter().map(|(file, _)| file).collect();
    node.scheduler.tell(FromShim::Files { key, target: id, missing, present: Vec::new() });
    bail!(why)
}

async fn ask(
    node: &Node,
    target: &str,
    stamp: MigrationId,
    files: Vec<(NamedFile, Option<FileVersion>)>,
) -> Result<(Box<dyn Connection>, Findings)> {
    let mut stream = shared_connections::open(node, target, &Opening::CompareFiles { stamp, files }).await?;
    let findings = tokio::time::timeout(node.config.move_timeout(), frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await??;
    Ok((stream, findings))
}

/// Those of the doubtful files whose proofs differ, with reasons for users.
async fn other_contents(
    node: &Node,
    mut stream: Box<dyn Connection>,
    needed: Needed,
    doubtful: Vec<usize>,
) -> Result<Vec<(NamedFile, String)>> {
    if doubtful.is_empty() {
        return Ok(Vec::new());
    }
    let (prover, Needed { root, files }) = (Prover::new(&node.config.state_dir), needed);
    let doubtful: Vec<_> = doubtful.iter().map(|at| files.get(*at).cloned()).collect::<Option<_>>().context("malformed answer")?;
    let paths: Vec<PathBuf> = doubtful.iter().map(|(file, _)| file.path_below(&root)).collect();
    let own = spawn_blocking(move || paths.iter().map(|path| (prover.prove(path), version(path))).collect::<Vec<_>>());
    let theirs: Vec<Proof> = tokio::time::timeout(node.config.move_timeout(), frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await??;
    anyhow::ensure!(theirs.len() == doubtful.len(), "malformed answer");
    let differing = doubtful.into_iter().zip(own.await?).zip(theirs).filter_map(|(((file, asked), (own, now)), theirs)| {
        // A file that is being written here says nothing about the target, which may see it a moment late.
        let why = own.objection(&theirs, &file.path).filter(|_| now == asked)?;
        Some((file, why))
    });
    Ok(differing.collect())
}

/// Asks again for the missing files: one that is constantly deleted and recreated, such as a database journal, may have been absent briefly.
async fn ask_again(node: &Node, target: &str, stamp: MigrationId, files: &[NamedFile], mismatches: Vec<Mismatch>) -> Result<Vec<Mismatch>> {
    let lacking: Vec<NamedFile> =
        files.iter().filter(|file| mismatches.iter().any(|mismatch| mismatch.path == file.path)).cloned().collect();
    if lacking.is_empty() {
        return Ok(mismatches);
    }
    // One that is made anew after this has a later date than the first question.
    tokio::time::sleep(CLOCK_STEP).await;
    Ok(ask(node, target, stamp, lacking.into_iter().map(|file| (file, None)).collect()).await?.1.mismatches)
}

/// Keeps the missing files that are unchanged here since the target was `asked`. The others were changed, removed or made anew meanwhile.
fn really_missing(mismatches: Vec<Mismatch>, files: Vec<NamedFile>, asked: SystemTime) -> Vec<(NamedFile, String)> {
    let of = |mismatch: Mismatch| Some((files.iter().find(|file| file.path == mismatch.path)?.clone(), mismatch.why));
    mismatches.into_iter().filter_map(of).filter(|(file, _)| file.objection().is_none() && !file.is_born_after(asked)).collect()
}

/// Tells a member which of these files are missing or different here. If `agent` is given, they are looked up in its guest's mount namespace,
/// which also fills the kernel's caches for the guest.
/// The proofs of those mapped files follow that have another version here. Then the mapped files are read for the restore.
///
/// # Errors
/// A helper thread fails, or an answer cannot be sent.
pub async fn compare(
    node: &Node,
    mut stream: impl Connection,
    files: Vec<(NamedFile, Option<FileVersion>)>,
    agent: Option<i32>,
) -> Result<()> {
    let root = root_of(agent);
    let mut mapped: Vec<PathBuf> = files.iter().filter(|(_, version)| version.is_some()).map(|(file, _)| file.path_below(&root)).collect();
    let (findings, paths) = spawn_blocking(move || look_up(files, &root)).await??;
    if !findings.mismatches.is_empty() {
        mapped.clear();
    }
    frame::write_frame(&mut stream, &findings).await?;
    if !paths.is_empty() {
        let prover = Prover::new(&node.config.state_dir);
        let proofs = spawn_blocking(move || paths.iter().map(|path| prover.prove(path)).collect::<Vec<_>>()).await?;
        frame::write_frame(&mut stream, &proofs).await?;
    }
    stream.shutdown().await?;
    Ok(spawn_blocking(move || in_parallel(&mapped, |path| preload::read(path)).map(drop)).await??)
}

/// The results are in the order of the `files`.
fn in_parallel<T: Sync, R: Send>(files: &[T], work: impl Fn(&T) -> R + Sync) -> io::Result<Vec<R>> {
    let mut parts = files.chunks(files.len().div_ceil(MAX_THREADS).max(MIN_FILES_PER_THREAD));
    let (own, run) = (parts.next().unwrap_or_default(), |part: &[T]| part.iter().map(&work).collect::<Vec<_>>());
    std::thread::scope(|scope| {
        let threads: Vec<_> = parts.map(|part| Builder::new().spawn_scoped(scope, move || run(part))).collect::<io::Result<_>>()?;
        let mut all = run(own);
        for thread in threads {
            all.extend(thread.join().map_err(|_| io::Error::other("a thread that looks at files panicked"))?);
        }
        Ok(all)
    })
}

/// Returns the paths of the doubtful files, too.
fn look_up(files: Vec<(NamedFile, Option<FileVersion>)>, root: &str) -> io::Result<(Findings, Vec<PathBuf>)> {
    let found = in_parallel(&files, |(file, theirs)| match file.objection_below(root) {
        Some(_) if is_private(&file.path_below(root)) => Ok(false),
        Some(why) => Err(why),
        None => Ok(theirs.is_some() && version(&file.path_below(root)) != *theirs),
    })?;
    let (mut findings, mut paths) = (Findings::default(), Vec::new());
    for (at, ((file, _), is_doubtful)) in files.into_iter().zip(found).enumerate() {
        match is_doubtful {
            Err(_) if findings.mismatches.len() == MAX_MISMATCHES => break,
            Err(why) => findings.mismatches.push(Mismatch { path: file.path, why }),
            Ok(true) => {
                findings.doubtful.push(at);
                paths.push(file.path_below(root));
            }
            Ok(false) => {}
        }
    }
    Ok((findings, paths))
}

/// Whether a file server refuses root, as with `root_squash`. The restore opens such a file as its user.
fn is_private(path: &Path) -> bool {
    path.metadata().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Root directory of an agent's guest; empty for that of this shim.
fn root_of(agent: Option<i32>) -> String {
    agent.and_then(init_of).map(|init| format!("/proc/{init}/root")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_keep_the_order_of_their_files() {
        for count in [0, 1, 13, 1000] {
            let files: Vec<usize> = (0..count).collect();
            assert_eq!(in_parallel(&files, |file| *file).unwrap(), files);
        }
    }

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
