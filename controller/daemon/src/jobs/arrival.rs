//! Starts a job from its images: one that is parked here, or one that another node hands over.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mosix_keeper::archive::expect_vacant;
use mosix_keeper::layout::Layout;
use mosix_keeper::save::Frozen;
use mosix_keeper::store::{HISTORY, Ledger, Record, State, Verdict};
use mosix_keeper::{Place, Task, keep};
use mosix_sys::fail_point::FailPoint;
use mosix_wire::format::bytes;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::MutexGuard;

use super::disk::Job;
use super::peers::{self, Offer};
use super::tasks::{self, Running};
use super::{Jobs, blocking, protection};
use crate::peer_stream::{hear, is_name, pass};

/// For the old home to end the original.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Exists while the directories that an arriving job takes along hold nothing but its archives.
const UNPACKED: &str = "unpacked";

fn expect_open(jobs: &Jobs) -> Result<()> {
    let config = &jobs.node.config;
    ensure!(config.node.accept_guests && config.jobs.accept, "it accepts no jobs (`jobs.accept`, `node.accept_guests`)");
    ensure!(crate::rules::is_always_open(&jobs.rules) && !jobs.shims.is_stopping.get(), "it is closed, or open to guests only at times");
    Ok(())
}

/// Fails unless the job could run here. Returns whether its PIDs are free.
pub(crate) async fn check(jobs: &Jobs, layout: Layout, take: Vec<PathBuf>) -> Result<bool> {
    expect_open(jobs)?;
    let own = jobs.scheduler.members().into_iter().find(|node| node.name == jobs.node.config.name);
    let (free, features) = (own.map_or(0, |node| node.memory_free_bytes), jobs.scheduler.features);
    ensure!(layout.memory_bytes <= free, "it has {} of memory free, and the job needs {}", bytes(free), bytes(layout.memory_bytes));
    ensure!(features.covers(layout.features), "its CPU lacks {}", features.lacks(layout.features));
    blocking(&layout, move |layout| {
        layout.expect_shared(&take)?;
        take.iter().try_for_each(|dir| expect_vacant(dir))?;
        Ok(layout.are_pids_free())
    })
    .await
}

pub(crate) async fn verdict(jobs: &Jobs, name: &str, epoch: u32) -> Result<Verdict> {
    Ok(Ledger::verdict(jobs.disk.find(name).await?.as_ref().map(|job| &job.record.ledger), epoch))
}

/// The new home's side of a handover.
pub(crate) async fn receive(jobs: &Jobs, peer: &str, Offer { record, files }: Offer, stream: &mut UnixStream) -> Result<()> {
    let receiving = async {
        let _claim = jobs.claim(&record.name)?;
        let mut job = admit(jobs, record, &files).await?;
        let mut turn = None;
        match take(jobs, &mut job, &files, stream, &mut turn).await {
            Ok(()) => jobs.note(&job.record.name, &format!("was handed over by {peer}")),
            Err(error) if *job.state() == State::Arriving => return drop_offer(&mut job).await.and(Err(error)),
            Err(error) => return Err(error),
        }
        Ok(())
    };
    let result = receiving.await;
    jobs.due.notify_one();
    peers::reply(stream, async { result }).await
}

async fn admit(jobs: &Jobs, record: Record, files: &[(String, u64)]) -> Result<Job> {
    expect_open(jobs)?;
    let is_valid = |name: &str| HISTORY.contains(&name) || name.strip_prefix("images/").is_some_and(is_name);
    ensure!(
        record.version == mosix_keeper::store::VERSION && files.iter().all(|(name, _)| is_valid(name)),
        "its mosixd is too old for this job"
    );
    let known = jobs.disk.find(&record.name).await?.map(|job| job.record);
    ensure!(known.as_ref().is_none_or(|known| known.created_ms == record.created_ms), "it has another job named {}", record.name);
    let ledger = Ledger::offered(known.as_ref().map(|known| &known.ledger), record.ledger.epoch).context("it still has this job")?;
    let size = files.iter().fold(0, |sum: u64, (_, size)| sum.saturating_add(*size));
    blocking(&jobs.disk, move |disk| {
        ensure!(size <= disk.room(0)?, "the disk of its `jobs.dir` has no room for {}", bytes(size));
        let job = disk.create(Record { ledger, ..record })?;
        job.clear()?;
        let _ = std::fs::remove_file(job.folder.0.join(UNPACKED));
        std::fs::create_dir(job.folder.images())?;
        Ok(job)
    })
    .await
}

/// `turn` gets the right to unpack directories, which the caller keeps until a failure is undone.
async fn take<'a>(
    jobs: &'a Jobs,
    job: &mut Job,
    files: &[(String, u64)],
    stream: &mut UnixStream,
    turn: &mut Option<MutexGuard<'a, ()>>,
) -> Result<()> {
    peers::reply(stream, async { Ok(()) }).await?;
    for (name, size) in files {
        let mut file = tokio::fs::File::create(job.folder.0.join(name)).await?;
        pass(stream, &mut file, *size).await?;
        file.flush().await?;
    }
    FailPoint::Received.reach();
    let preparing = async {
        let layout = blocking(&job.folder, |folder| {
            nix::unistd::syncfs(std::fs::File::open(&folder.0)?)?;
            Layout::load(&folder)
        })
        .await?;
        if !layout.archives.is_empty() {
            *turn = Some(jobs.unpacking.lock().await);
        }
        check(jobs, layout.clone(), layout.archived()).await?;
        tokio::fs::write(job.folder.0.join(UNPACKED), "").await?;
        restore(jobs, job, false).await
    };
    let keeper = peers::working(stream, preparing).await?;
    peers::reply(stream, async { Ok(()) }).await?;
    ensure!(tokio::time::timeout(COMMIT_TIMEOUT, hear::<bool>(stream)).await??, "the handover was cancelled");
    // A drain that has begun meanwhile does not know of this job.
    expect_open(jobs)?;
    peers::working(stream, release(jobs, job, keeper)).await
}

/// Deletes all that an offer has brought.
pub(super) async fn drop_offer(job: &mut Job) -> Result<()> {
    blocking(&job.folder, |folder| {
        // A keeper that was not released exits by itself.
        drop(folder.lock("keeper")?);
        if std::fs::remove_file(folder.0.join(UNPACKED)).is_ok() {
            let layout = Layout::load(&folder)?;
            layout.archives.iter().for_each(|archive| archive.undo((layout.uid, layout.gid)));
        }
        Ok(())
    })
    .await?;
    job.enter(job.record.ledger.cut_off()).await
}

/// Lets a job of this node run. The caller has claimed it.
pub(super) async fn resume(jobs: &Jobs, job: &mut Job, force: bool) -> Result<()> {
    let (name, was_cut_short) = (job.record.name.clone(), !job.folder.has_keeper() && job.folder.images().exists());
    match job.state().clone() {
        State::Parked => {}
        State::Leaving(node) => ensure!(force, "job {name} may run on {node}. If that node is gone for good, use --force"),
        _ if was_cut_short => ensure!(force, "job {name} may have run since it was saved. With --force it repeats that work"),
        _ => bail!("job {name} is not parked"),
    }
    job.enter(Ledger { state: State::Parked, ..job.record.ledger }).await?;
    if Frozen::load(&job.folder)?.is_some() {
        tasks::settle(jobs, job).await?;
    }
    match restore(jobs, job, force).await {
        Ok(keeper) => release(jobs, job, keeper).await.inspect(|()| jobs.note(&name, "has resumed")),
        Err(error) => {
            let why = format!("{error:#}");
            if job.record.error.replace(why.clone()).as_ref() != Some(&why) {
                jobs.note(&name, &format!("stays parked: {why}"));
            }
            job.store().await?;
            bail!("job {name} stays parked: {why}")
        }
    }
}

/// Returns a keeper that holds the restored job. Any process can take one of its PIDs meanwhile, so the last attempt is in a namespace.
async fn restore(jobs: &Jobs, job: &Job, force: bool) -> Result<Running> {
    let attempt = async |place| {
        let order = keep::Order { epoch: job.record.ledger.epoch, force };
        let mut keeper = Running::start(place, Task::Keep(tasks::site(jobs)?, job.folder.clone(), order)).await?;
        keeper.answer::<()>().await.map(|()| keeper)
    };
    if blocking(&job.folder, |folder| Ok(Layout::load(&folder)?.are_pids_free())).await? {
        match attempt(Place::Node).await {
            Ok(keeper) => return Ok(keeper),
            Err(error) => tracing::info!("job {} was not restored in the node's PID namespace: {error:#}", job.record.name),
        }
    }
    attempt(Place::Isolated).await
}

async fn release(jobs: &Jobs, job: &mut Job, keeper: Running) -> Result<()> {
    (job.record.resumes_after, job.record.error) = (None, None);
    job.enter(Ledger { state: State::Running, ..job.record.ledger }).await?;
    FailPoint::Running.reach();
    keeper.finish::<()>().await?;
    protection::resume(jobs, job).await;
    Ok(())
}
