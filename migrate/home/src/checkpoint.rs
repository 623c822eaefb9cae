//! Checkpoints: the images of a process in a directory, from which `mosixctl restore` can recreate it. The process keeps running.
//!
//! A checkpoint is a move to this node that is aborted as soon as the images have arrived. So any process that can move can be saved, wherever it
//! runs, with the guarantees of a failed move. The images contain all memory: the process is frozen until they are complete.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail};
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{PstreeItem, RegFile};
use mosix_criu::images::processes_in;
use mosix_criu::images::written::{self, path_of};
use mosix_guest::Carried;
use mosix_link::local::MoveError;
use mosix_policy::Request;
use mosix_transfer::failure::classify;
use mosix_transfer::files;
use mosix_wire::checkpoint::{Checkpoint, SavedFile, VERSION};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::{Event, Home, MoveOrder, POLL_INTERVAL, Spent, TREE_TIMEOUT, adopt, handle_of, is_remote_non_root};

/// Abort reason of the move after a successful checkpoint.
const SAVED: &str = "its images are saved";

/// Saves a process and its descendants in the new directory `dir`. Waits for a move in progress.
///
/// # Errors
/// The process cannot move or has connections that could not be restored, or the images cannot be stored. The process keeps running.
pub async fn save(home: &Rc<Home>, pid: i32, dir: &Path, request: Request) -> Result<Checkpoint> {
    let asked = Instant::now();
    loop {
        match save_now(home, pid, dir, request.clone()).await {
            Err(error) if asked.elapsed() < TREE_TIMEOUT && classify(&error).is_transient => tokio::time::sleep(POLL_INTERVAL).await,
            done => return done,
        }
    }
}

async fn save_now(home: &Rc<Home>, pid: i32, dir: &Path, request: Request) -> Result<Checkpoint> {
    if home.node.is_retired.get() {
        bail!("an older mosix-shim has this process, which can be saved no more");
    }
    if is_remote_non_root(home, pid) {
        bail!("process {pid} has moved as a part of others: save the first of them");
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
    let (spent, asked, id) = (Spent::default(), Instant::now(), request.id);
    let order = MoveOrder { target: home.node.id(), request, spent, progress: None, reply, asked, is_checkpoint: true };
    events.send(Event::Move(order)).await.map_err(|_| anyhow!("the process has just ended"))?;
    let error = match answer.await {
        Ok(Ok(_)) => MoveError::failed("it was moved here instead"),
        Ok(Err(error)) => error,
        Err(_) => MoveError::gone("the process has just ended"),
    };
    // The entry may belong to another request for the same group.
    let staged = home.saving.borrow_mut().extract_if(group..=group, |_, (of, _)| *of == id).next();
    let Some((_, (_, staged))) = staged else { bail!(error) };
    if !error.why.ends_with(SAVED) {
        files::discard(&staged);
        bail!(error);
    }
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
        criu: home.node.criu.path().to_owned(),
        files: Vec::new(),
        lease_ms: home.node.config.timing.lease_ms,
    };
    let dir = dir.to_owned();
    let storing = spawn_blocking(move || {
        let stored = store(&staged, &dir, known);
        files::discard(&staged);
        stored
    });
    storing.await?
}

/// Registers that the next images of this group are to be saved for request `id`.
pub(super) fn expect(home: &Home, group: u64, id: u64) {
    // The name contains the group number, so that the directory can be cleaned up after a crash.
    let dir = home.node.images_dir("saved", group, 0);
    home.saving.borrow_mut().insert(group, (id, dir));
}

/// Moves received images from `dir` to `staged`, by renaming, because the process is still frozen. Returns the reason for aborting the move, also on success.
pub fn keep(dir: &Path, staged: &Path, carried: &Carried) -> anyhow::Error {
    if !carried.placeholders.is_empty() {
        return anyhow!("some of its children run elsewhere");
    }
    // CRIU does not record the size of a file that is only appended to.
    let sized = written::with_sizes(dir, dir, |file| file.size.or_else(|| Some(size_now(file)?.max(file.pos))));
    match sized.map_err(anyhow::Error::from).and_then(|()| Ok(fs::rename(dir, staged)?)) {
        Ok(()) => anyhow!(SAVED),
        Err(error) => anyhow!("its images cannot be kept: {error:#}"),
    }
}

fn size_now(file: &RegFile) -> Option<u64> {
    fs::metadata(path_of(file)).ok().map(|now| now.len())
}

/// Copies the images to the user's directory, which appears complete or not at all.
fn store(staged: &Path, dir: &Path, known: Checkpoint) -> Result<Checkpoint> {
    let staged_at = fs::metadata(staged)?;
    if dir.exists() {
        bail!("there is something at {} already: name a new folder", dir.display());
    }
    let new = dir.with_added_extension("partial");
    fs::DirBuilder::new().mode(0o700).create(&new).with_context(|| format!("cannot make the folder {}", new.display()))?;
    let copied = copy(staged, &new).and_then(|bytes| {
        let files = written::written(staged)?.into_iter();
        let checkpoint = Checkpoint {
            // The rename was the last step before the process resumed.
            time_ms: u64::try_from(staged_at.ctime() * 1000 + staged_at.ctime_nsec() / 1_000_000).unwrap_or(0),
            processes: processes_in(staged)?,
            bytes,
            shell_job: is_shell_job(staged, known.pid)?,
            files: files.map(|file| SavedFile { path: path_of(&file), bytes: file.size.unwrap_or(0) }).collect(),
            ..known
        };
        let mut file = File::create_new(Checkpoint::path(&new))?;
        file.write_all(&serde_json::to_vec_pretty(&checkpoint)?)?;
        file.sync_all()?;
        fs::rename(&new, dir)?;
        Ok(checkpoint)
    });
    if copied.is_err() {
        let _ = fs::remove_dir_all(&new);
    }
    copied.with_context(|| format!("cannot write to {}", dir.display()))
}

/// Copies all files of a directory and syncs each to disk. Returns their total size.
fn copy(from: &Path, to: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let new = to.join(entry.file_name());
        bytes += fs::copy(entry.path(), &new)?;
        File::open(new)?.sync_all()?;
    }
    Ok(bytes)
}

/// Whether the root process is not the leader of its session.
fn is_shell_job(images: &Path, pid: i32) -> Result<bool> {
    let mut image = Image::open(&images.join("pstree.img"), Kind::Pstree)?;
    while let Some(item) = image.record::<PstreeItem>()? {
        if item.pid == pid.unsigned_abs() {
            return Ok(item.sid != item.pid);
        }
    }
    bail!("process {pid} is not in its images")
}
