//! Checkpoints: the images of a process in a directory, from which `mosixctl restore` can recreate it. The process keeps running.
//!
//! A checkpoint is a move to this node that is aborted as soon as the images have arrived. So any process that can move can be saved, wherever it
//! runs, with the guarantees of a failed move. The images contain all memory: the process is frozen until they are complete.
//!
//! They are received in a folder below `DIR.partial`. That gets copies of the mapped programs and a list of checksums, and is then renamed to `DIR`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result, anyhow, bail};
use mosix_api::checkpoint::{Checkpoint, VERSION};
use mosix_criu::images::messages::RegFile;
use mosix_criu::images::written::{self, path_of};
use mosix_model::Request;
use mosix_protocol::agent::Carried;
use mosix_runtime::sys::memory_bytes;
use mosix_transfer::checkpoint::complete;
use mosix_transfer::failure::classify;
use mosix_transfer::room;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::MigrationEvent;
use super::order::Goal;
use crate::{Event, Home, MoveOrder, POLL_INTERVAL, TREE_TIMEOUT, adopt, handle_of, is_remote_non_root};

/// Whether the images are complete, by the directory of each [`Staging`]. Static, because [`keep`] runs in a thread without access to the [`Home`].
static STAGINGS: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());

fn stagings() -> MutexGuard<'static, BTreeMap<PathBuf, bool>> {
    STAGINGS.lock()
}

/// A directory in which the images of a checkpoint are expected.
pub(crate) struct Staging(PathBuf);

impl Staging {
    pub(super) fn new(dir: PathBuf) -> Self {
        stagings().insert(dir.clone(), false);
        Self(dir)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.0
    }

    /// Marks the images in `dir` as complete, unless their checkpoint has been given up.
    pub(super) fn complete(dir: &Path) {
        if let Some(is_complete) = stagings().get_mut(dir) {
            *is_complete = true;
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        stagings().get(&self.0) == Some(&true)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        stagings().remove(&self.0);
    }
}

/// Saves a process and its descendants in the new directory `dir`. Waits for a move in progress.
///
/// # Errors
/// The process cannot move or has connections that could not be restored, or the images cannot be stored. The process keeps running.
pub async fn save(home: &Rc<Home>, pid: i32, dir: &Path, request: Request) -> Result<Checkpoint> {
    let (partial, place) = (dir.with_added_extension("partial"), dir.to_owned());
    let made = partial.clone();
    spawn_blocking(move || {
        if place.exists() {
            bail!("{} already exists: name a new directory", place.display());
        }
        make_private(&made)
    })
    .await??;
    // The copy never runs, and needs no memory.
    let (asked, request) = (Instant::now(), Request { memory_bytes: 0, ..request });
    let mut attempt = 0;
    let result = loop {
        // The receiver of an earlier attempt may still write.
        attempt += 1;
        match save_now(home, pid, (dir, partial.join(attempt.to_string())), request.clone()).await {
            Err(error) if asked.elapsed() < TREE_TIMEOUT && classify(&error).is_transient => tokio::time::sleep(POLL_INTERVAL).await,
            done => break done,
        }
    };
    spawn_blocking(move || fs::remove_dir_all(&partial).unwrap_or_else(|_| mosix_transfer::files::discard(&partial))).await?;
    result
}

fn make_private(dir: &Path) -> Result<()> {
    fs::DirBuilder::new().mode(0o700).create(dir).with_context(|| format!("cannot create the directory {}", dir.display()))
}

async fn save_now(home: &Rc<Home>, pid: i32, (dir, staged): (&Path, PathBuf), request: Request) -> Result<Checkpoint> {
    if home.node.is_retired.get() {
        bail!("an older mosix-shim manages this process, so it can no longer be saved");
    }
    if is_remote_non_root(home, pid) {
        bail!("process {pid} has moved as part of a group: save the first process of the group");
    }
    let events = match handle_of(home, pid) {
        Some(events) => events,
        None => adopt(home, pid, true).await?,
    };
    let (group, command, uid) = {
        let deputies = home.deputies.borrow();
        let deputy = deputies.get(&pid).context("the process has just ended")?;
        (deputy.info.borrow().group, deputy.comm.clone(), deputy.uid)
    };
    let (reply, answer) = oneshot::channel();
    let id = request.id;
    let order = MoveOrder::new(home.node.id(), request, Goal::Checkpoint(Staging::new(staged.clone()), reply));
    let _ = events.send(Event::Migration(MigrationEvent::Ordered(order))).await;
    let result = answer.await.unwrap_or_else(|_| Err(crate::deputy_has_ended(pid)));
    // The entry may belong to another request for the same group.
    home.saving.borrow_mut().retain(|other, (of, _)| (*other, *of) != (group, id));
    result?;
    let known = Checkpoint {
        version: VERSION,
        pid,
        command,
        uid,
        home: home.node.identity.name().to_owned(),
        time_ms: 0,
        processes: Vec::new(),
        bytes: 0,
        shell_job: false,
        criu: home.node.config.criu().unwrap_or_default(),
        files: Vec::new(),
        lease_ms: home.node.config.timing.lease_ms,
    };
    let dir = dir.to_owned();
    spawn_blocking(move || complete(&staged, &dir, known).with_context(|| format!("cannot write to {}", dir.display()))).await?
}

/// Where CRIU is to dump a process of this size for a checkpoint in `staged`: in memory if there is plenty, else on the same disk.
pub(super) fn dump_dir(usual: PathBuf, staged: &Path, bytes: u64) -> PathBuf {
    let state_dir = usual.ancestors().find(|dir| dir.exists());
    let has_room = state_dir.is_some_and(|dir| room::expect(dir, bytes.saturating_mul(2)).is_ok());
    if has_room && bytes.saturating_mul(4) < memory_bytes("MemAvailable") { usual } else { staged.with_added_extension("dump") }
}

/// Notes the sizes of files while the process is still frozen, and renames the images from `dir` to `staged`. Returns the reason for aborting the move, also on success.
pub fn keep(dir: &Path, staged: &Path, carried: &Carried) -> anyhow::Error {
    if !carried.placeholders.is_empty() {
        return anyhow!("some of its children run elsewhere");
    }
    if let Some(object) = mosix_shm::departure::listed(dir).unwrap_or_default().first() {
        let name = String::from_utf8_lossy(&object.original.path);
        return anyhow!("the process has {name} mapped, which other processes share or can open, so it could not be restored");
    }
    if let Err(error) = mosix_files::trees::nameless::forget(dir).and_then(|()| mosix_files::trees::reopened::forget(dir)) {
        return anyhow!("its images cannot be kept: {error}");
    }
    // CRIU does not record the size of a file that is only appended to.
    let sized = written::with_sizes(dir, dir, |file| file.size.or_else(|| Some(size_now(file)?.max(file.pos))));
    match sized.map_err(anyhow::Error::from).and_then(|()| Ok(fs::rename(dir, staged)?)) {
        Ok(()) => {
            Staging::complete(staged);
            anyhow!("its images are saved")
        }
        Err(error) => anyhow!("its images cannot be kept: {error:#}"),
    }
}

fn size_now(file: &RegFile) -> Option<u64> {
    fs::metadata(path_of(file)).ok().map(|now| now.len())
}
