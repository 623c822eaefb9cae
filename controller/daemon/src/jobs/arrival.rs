//! The new home's side of a handover.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::format::bytes;
use mosix_api::stored::job::{Record, VERSION};
use mosix_api::stored::layout::Layout;
use mosix_api::stored::ledger::{Ledger, State, Verdict};
use mosix_criu::images::credentials::Credentials;
use mosix_keeper::layout;
use mosix_keeper::store::HISTORY;
use mosix_sys::fail_point::FailPoint;
use mosix_transfer::admitted::Admitted;
use tokio::net::UnixStream;
use tokio::sync::OwnedMutexGuard;

use super::disk::Job;
use super::peers::{self, Offer};
use super::resumption::{self, Saved};
use super::{Jobs, blocking, directories};
use crate::peer_stream::{ListedFile, Syncing, hear, is_name, receive_files, total_bytes};

/// For the old home to end the original.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(120);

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
        layout::expect_shared(&layout, &take)?;
        Ok(layout::are_pids_free(&layout))
    })
    .await
}

pub(crate) async fn verdict(jobs: &Jobs, name: &str, epoch: u32) -> Result<Verdict> {
    Ok(Ledger::verdict(jobs.disk.find(name).await?.as_ref().map(|job| &job.record.ledger), epoch))
}

/// The new home's side of a handover.
pub(crate) async fn receive(jobs: &Jobs, peer: &str, Offer { record, files }: Offer, stream: &mut UnixStream) -> Result<()> {
    let receiving = async {
        jobs.node.identity.members().permit(peer, &jobs.node.config.name, record.uid)?;
        let _claim = jobs.claim(&record.name)?;
        let mut job = admit(jobs, record, &files).await?;
        let mut turn = None;
        match take(jobs, (peer, &mut job), &files, stream, &mut turn).await {
            Ok(()) => jobs.note(&job.record, &format!("was handed over by {peer}")),
            Err(error) if *job.state() == State::Arriving => return drop_offer(&mut job).await.and(Err(error)),
            Err(error) => return Err(error),
        }
        Ok(())
    };
    let result = receiving.await;
    jobs.due.notify_one();
    peers::reply(stream, async { result }).await
}

async fn admit(jobs: &Jobs, record: Record, files: &[ListedFile]) -> Result<Job> {
    expect_open(jobs)?;
    let is_valid = |name: &str| HISTORY.contains(&name) || name.strip_prefix("images/").is_some_and(is_name);
    ensure!(record.version == VERSION && files.iter().all(|(name, _)| is_valid(name)), "its mosixd is too old for this job");
    let known = jobs.disk.find(&record.name).await?.map(|job| job.record);
    ensure!(known.as_ref().is_none_or(|known| known.created_ms == record.created_ms), "it has another job named {}", record.name);
    let ledger = Ledger::offered(known.as_ref().map(|known| &known.ledger), record.ledger.epoch).context("it still has this job")?;
    let size = total_bytes(files);
    blocking(&jobs.disk, move |disk| {
        ensure!(size <= disk.room(0)?, "the disk of its `jobs.dir` has no room for {}", bytes(size));
        let job = disk.create(Record { ledger, ..record })?;
        job.clear()?;
        std::fs::create_dir(job.folder.images())?;
        Ok(job)
    })
    .await
}

/// `turn` gets the right to unpack directories, which the caller keeps until a failure is undone.
async fn take(
    jobs: &Jobs,
    (peer, job): (&str, &mut Job),
    files: &[ListedFile],
    stream: &mut UnixStream,
    turn: &mut Option<OwnedMutexGuard<()>>,
) -> Result<()> {
    peers::reply(stream, async { Ok(()) }).await?;
    // A slow disk may take longer than the old home waits without a heartbeat.
    receive_files(stream, &job.folder.0, files, Syncing::ByCaller).await?;
    FailPoint::Received.reach();
    let preparing = async {
        let layout = blocking(&job.folder, |folder| {
            nix::unistd::syncfs(std::fs::File::open(&folder.0)?)?;
            layout::load(&folder)
        })
        .await?;
        check_privileges(jobs, peer, job, &layout).await?;
        if !layout.archives.is_empty() {
            let of_user = jobs.unpacking.borrow_mut().entry(layout.uid).or_default().clone();
            *turn = Some(of_user.lock_owned().await);
        }
        check(jobs, layout.clone(), layout.archived()).await?;
        directories::receive(jobs, job).await?;
        resumption::hold(jobs, &mut [Saved::load(job, None).await?]).await.map_err(|(_, error)| error)
    };
    let keepers = peers::working(stream, preparing).await?;
    peers::reply(stream, async { Ok(()) }).await?;
    ensure!(tokio::time::timeout(COMMIT_TIMEOUT, hear::<bool>(stream)).await??, "the handover was cancelled");
    // A drain that has begun meanwhile does not know of this job.
    expect_open(jobs)?;
    peers::working(stream, resumption::release(jobs, vec![job], keepers)).await
}

/// With restricted roles, the images must be those of the user for whom the job was admitted. Its keeper checks its files.
async fn check_privileges(jobs: &Jobs, peer: &str, job: &Job, layout: &Layout) -> Result<()> {
    let members = jobs.node.identity.members();
    let roles = [&members.role(peer).sends, &members.role(&jobs.node.config.name).holds];
    let roles: Vec<_> = roles.into_iter().filter(|ids| !ids.is_all()).cloned().collect();
    if roles.is_empty() {
        return Ok(());
    }
    let claimed = Credentials::new(vec![layout.uid], vec![layout.gid, job.record.gid], 0);
    blocking(job, move |job| {
        let admitted = Admitted::user(job.record.uid, roles);
        admitted.check(&claimed).and_then(|()| admitted.check_images(&job.folder.images()))
    })
    .await
}

/// Deletes all that an offer has brought.
pub(super) async fn drop_offer(job: &mut Job) -> Result<()> {
    blocking(job, |job| {
        // A keeper that was not released exits by itself.
        drop(job.folder.lock("keeper")?);
        directories::withdraw(&job);
        Ok(())
    })
    .await?;
    job.enter(job.record.ledger.cut_off()).await
}
