//! The directories that jobs take along: their arrival, their download, and their removal.
//!
//! A copy that was fetched or handed on stays until its job is removed, or until another handover needs its path.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result, ensure};
use mosix_api::format::clean;
use mosix_api::job_calls::{Fetched, ForceRemove};
use mosix_api::jobs::{Answer, Bytes};
use mosix_api::stored::ledger::State;
use mosix_keeper::archive::expect_vacant;
use mosix_keeper::layout;
use mosix_keeper::taken::Directory;

use super::disk::{Disk, Job};
use super::{Caller, Jobs, actions, blocking};

/// Maximum size of the part of an archive in one answer.
const PART_BYTES: usize = 4 << 20;

/// Held while a user's copies are created, confirmed or removed, because several jobs can name the same path.
fn lock_copies(job: &Job) -> MutexGuard<'static, ()> {
    static USERS: Mutex<BTreeMap<u32, &'static Mutex<()>>> = Mutex::new(BTreeMap::new());
    let own = *USERS.lock().entry(job.record.uid).or_insert_with(|| Box::leak(Box::default()));
    own.lock()
}

fn directories(job: &Job) -> impl Iterator<Item = Directory<'_>> {
    Directory::all(&job.folder, &job.record)
}

fn directory<'a>(job: &'a Job, path: &Path) -> Result<Directory<'a>> {
    directories(job).find(|dir| dir.path() == path).with_context(|| format!("the job has not taken {} along", path.display()))
}

/// Excludes the originals on this node.
fn copies(job: &Job) -> impl Iterator<Item = Directory<'_>> {
    directories(job).filter(|dir| !dir.is_from(this_node(job)))
}

/// A job's directory is `jobs.dir/NODE/JOB`.
fn this_node(job: &Job) -> &str {
    job.folder.0.parent().and_then(|dir| dir.file_name()?.to_str()).unwrap_or_default()
}

fn has_ended(job: &Job) -> bool {
    *job.state() == State::Running && !job.folder.has_keeper()
}

pub(super) fn is_active(job: &Job) -> bool {
    job.is_here() && !has_ended(job)
}

fn overlaps(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// The directories on this node that may have the only copy of a job's results. Blocks while it reads them.
pub(super) fn unfetched(job: &Job) -> Vec<PathBuf> {
    let is_unfetched = |dir: &Directory<'_>| {
        let answer = if dir.is_from(this_node(job)) { dir.awaits_restore() } else { dir.is_unfetched() };
        answer.inspect_err(|error| warn(job, error)).unwrap_or(true)
    };
    directories(job).filter(|dir| job.is_here() && is_unfetched(dir)).map(|dir| dir.path().to_owned()).collect()
}

fn warn(job: &Job, error: &anyhow::Error) {
    tracing::warn!("job {}: {}", job.record.name, clean(&format!("{error:#}")));
}

/// Those of the paths that an active job has taken from `node`.
pub(super) async fn originals_on(jobs: &Jobs, node: &str, take: &[PathBuf]) -> Result<Vec<PathBuf>> {
    if take.is_empty() {
        return Ok(Vec::new());
    }
    let active: Vec<Job> = blocking(&jobs.disk, |disk| Ok(disk.live().into_iter().filter(is_active).collect())).await?;
    let is_original = |path: &&PathBuf| active.iter().flat_map(directories).any(|dir| dir.is_from(node) && dir.path() == *path);
    Ok(take.iter().filter(is_original).cloned().collect())
}

/// Fails early if [`receive`] would find one of these paths occupied. Changes nothing.
pub(crate) async fn expect_room(jobs: &Jobs, mut take: Vec<PathBuf>, originals: &[PathBuf]) -> Result<()> {
    take.retain(|path| !originals.contains(path));
    blocking(&jobs.disk, move |disk| {
        for path in take {
            let Err(occupied) = expect_vacant(&path) else { continue };
            let all = disk.live();
            for job in all.iter().filter(|job| has_ended(job) && copies(job).any(|dir| overlaps(dir.path(), &path))) {
                expect_fetched(job, "")?;
            }
            if !all.iter().flat_map(copies).any(|dir| overlaps(dir.path(), &path) && dir.was_copied()) {
                return Err(occupied);
            }
        }
        Ok(())
    })
    .await
}

/// Completes the images for a handover.
pub(super) fn send(job: &Job, destination: &str) -> Result<()> {
    directories(job).try_for_each(|dir| dir.send(this_node(job), destination))
}

/// Records that another node has taken the job. After a failure the copies here merely stay.
pub(super) async fn mark_sent(job: &Job) {
    let marked = blocking(job, |job| copies(&job).try_for_each(Directory::mark_sent)).await;
    marked.unwrap_or_else(|error| warn(job, &error));
}

/// Unpacks the directories of an offered job, whose images have arrived.
pub(super) async fn receive(jobs: &Jobs, job: &Job) -> Result<()> {
    let disk = jobs.disk.clone();
    let receiving = blocking(job, move |job| {
        let mut warnings = Vec::new();
        for dir in directories(&job) {
            let _lock = lock_copies(&job);
            if !dir.is_from(this_node(&job)) {
                make_room(&disk, &job, dir.path())?;
            }
            warnings.extend(dir.receive(this_node(&job))?);
        }
        Ok(warnings)
    });
    let warnings = receiving.await?;
    if let Some(first) = warnings.first() {
        jobs.note(&job.record, &format!("has returned its files (warning 1 of {}): {first}", warnings.len()));
    }
    Ok(())
}

fn make_room(disk: &Disk, arriving: &Job, path: &Path) -> Result<()> {
    let all = disk.live();
    for job in all.iter().filter(|job| !is_active(job)) {
        for dir in copies(job).filter(|dir| overlaps(dir.path(), path)) {
            if job.record.uid == arriving.record.uid {
                remove_if_redundant(&all, dir)?;
            }
            if job.record.name != arriving.record.name {
                dir.release_if_vacant()?;
            }
        }
    }
    Ok(())
}

/// A saved job has no processes that would show its use of the directory.
fn remove_if_redundant(all: &[Job], dir: Directory<'_>) -> Result<()> {
    let needs_it = |job: &Job| is_active(job) && layout::load(&job.folder).is_ok_and(|layout| layout.has_files_below(dir.path()));
    if all.iter().any(needs_it) { Ok(()) } else { dir.remove_if_redundant() }
}

/// Deletes the copies that a failed offer has brought. Blocks, and needs the job's images.
pub(super) fn withdraw(job: &Job) {
    for dir in copies(job) {
        let _lock = lock_copies(job);
        dir.withdraw().unwrap_or_else(|error| warn(job, &error));
    }
}

/// Answers with a part of a directory's archive. A job has one archive at a time.
pub(super) async fn download(jobs: &Jobs, job: Job, path: PathBuf, offset: u64, token: u64) -> Result<Answer> {
    blocking(&jobs.disk, move |disk| {
        let dir = directory(&job, &path)?;
        let spool = job.folder.0.join("fetch");
        let archive = spool.join(token.to_string());
        if offset == 0 {
            let _ = fs::remove_dir_all(&spool);
            fs::create_dir(&spool)?;
            dir.pack(token, &archive, disk.room(0)?).inspect_err(|_| _ = fs::remove_file(&archive))?;
        }
        let mut part = vec![0; PART_BYTES];
        let length = File::open(&archive).context("another command is fetching from this job")?.read_at(&mut part, offset)?;
        part.truncate(length);
        if length == 0 {
            fs::remove_file(archive)?;
        }
        Ok(Answer::Archive(Bytes(part)))
    })
    .await
}

pub(crate) async fn fetched(jobs: &Jobs, caller: Caller, report: Fetched) -> Result<()> {
    blocking(&find(jobs, caller, &report.job).await?, move |job| {
        let _lock = lock_copies(&job);
        report.directories.iter().try_for_each(|(path, is_verified)| directory(&job, path)?.mark_fetched(report.token, *is_verified))
    })
    .await
}

/// `mosixctl jobs --remove`. The caller has claimed the job.
pub(super) async fn remove(jobs: &Jobs, job: &Job) -> Result<()> {
    expect_ended(job)?;
    blocking(job, |job| expect_fetched(&job, ", or use --force")).await?;
    forget(jobs, job).await
}

pub(crate) async fn force_remove(jobs: &Jobs, caller: Caller, request: ForceRemove) -> Result<Vec<PathBuf>> {
    find(jobs, caller, &request.job).await?;
    let _claim = jobs.claim(&request.job)?;
    // The job may have changed before it was claimed.
    let job = find(jobs, caller, &request.job).await?;
    expect_ended(&job)?;
    let left = blocking(&job, |job| Ok(unfetched(&job).into_iter().filter(|dir| dir.exists()).collect())).await?;
    forget(jobs, &job).await?;
    Ok(left)
}

/// Removes a job after `jobs.keep_days`, unless it has unfetched results. The caller has claimed it.
pub(super) async fn expire(jobs: &Jobs, job: &Job) -> Result<()> {
    if blocking(job, |job| Ok(unfetched(&job).is_empty())).await? { forget(jobs, job).await } else { Ok(()) }
}

async fn forget(jobs: &Jobs, job: &Job) -> Result<()> {
    let disk = jobs.disk.clone();
    blocking(job, move |job| {
        for dir in copies(&job) {
            let _lock = lock_copies(&job);
            remove_if_redundant(&disk.live(), dir).unwrap_or_else(|error| warn(&job, &error));
        }
        Ok(())
    })
    .await?;
    job.remove().await
}

async fn find(jobs: &Jobs, caller: Caller, name: &str) -> Result<Job> {
    actions::find(jobs, caller, name).await?.with_context(|| format!("{} has no job {name}", jobs.node.config.name))
}

fn expect_ended(job: &Job) -> Result<()> {
    ensure!(has_ended(job), "job {} has not ended: `mosixctl kill` ends it", job.record.name);
    Ok(())
}

fn expect_fetched(job: &Job, other_remedy: &str) -> Result<()> {
    let paths: Vec<String> = unfetched(job).iter().map(|path| path.display().to_string()).collect();
    let name = &job.record.name;
    ensure!(
        paths.is_empty(),
        "job {name} has unfetched results in {} on {}: run `mosixctl fetch {name}` first{other_remedy}",
        paths.join(", "),
        this_node(job)
    );
    Ok(())
}
