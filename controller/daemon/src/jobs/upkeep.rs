//! Brings each job from the state on disk to a lasting one: at the daemon's start, after each save, and once a day.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use mosix_keeper::results::Results;
use mosix_keeper::save::Frozen;
use mosix_keeper::store::{self, State};
use mosix_policy::Stance;

use super::disk::Job;
use super::resumption::{Company, resume_with};
use super::{Jobs, arrival, blocking, directories, handover, protection, start, tasks};

/// The pause after a failure doubles between these. A file system may be mounted late, and another node may be down.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A value of `resumes_after` that is no boot.
pub(super) fn at_once() -> String {
    String::new()
}

/// Runs as long as the daemon.
pub(crate) async fn run(jobs: Rc<Jobs>) {
    let mut retry = FIRST_RETRY;
    loop {
        let (mut pause, has_opened) = (DAY, jobs.has_opened.take());
        let mut stuck = Vec::new();
        for job in blocking(&jobs.disk, |disk| Ok(disk.all())).await.unwrap_or_default() {
            if stuck.contains(&job.record.name) {
                continue;
            }
            if let Err(error) = tend(&jobs, job, has_opened, &mut stuck).await {
                tracing::debug!("{error:#}");
                jobs.has_opened.update(|again| again || has_opened && jobs.rules.ordered() == Stance::Open);
                pause = retry;
            }
        }
        let is_due = tokio::time::timeout(pause, jobs.due.notified()).await.is_ok();
        retry = if is_due { FIRST_RETRY } else { LAST_RETRY.min(retry * 2) };
    }
}

/// `stuck` gets the names of jobs that could not resume with this one.
async fn tend(jobs: &Jobs, job: Job, has_opened: bool, stuck: &mut Vec<String>) -> Result<()> {
    let (name, keep) = (job.record.name.clone(), DAY * jobs.node.config.jobs.keep_days.max(1));
    let is_due = |job: &Job| {
        jobs.rules.ordered() == Stance::Open && job.record.resumes_after.as_ref().is_some_and(|boot| has_opened || *boot != store::boot())
    };
    if let Some(results) = Results::load(&job.folder)?.filter(|results| has_opened || results.has_rebooted()) {
        let _claim = jobs.claim(&name)?;
        let restored = blocking(&job, |job| results.restore(&job.folder, &job.record)).await;
        return restored.inspect_err(|error| tracing::warn!("cannot restore the directories of job {name}: {error:#}"));
    }
    let has_work = match job.state() {
        State::New | State::Arriving | State::Leaving(_) => true,
        State::Parked => is_due(&job),
        State::Running if protection::is_suspended(&job.folder) => true,
        State::Running if start::is_due_again(&job)? => true,
        _ => has_expired(&job, keep),
    };
    if !has_work && Frozen::load(&job.folder)?.is_none() {
        return Ok(());
    }
    let _claim = jobs.claim(&name)?;
    let Some(mut job) = jobs.disk.find(&name).await? else { return Ok(()) };
    if *job.state() == State::New || Frozen::load(&job.folder)?.is_some() {
        tasks::settle(jobs, &job).await?;
    }
    protection::resume(jobs, &job).await;
    if let State::Leaving(target) = job.state().clone() {
        handover::ask_verdict(jobs, &mut job, &target).await?;
    }
    match job.state() {
        State::New => job.remove().await,
        State::Arriving => arrival::drop_offer(&mut job).await,
        State::Parked if is_due(&job) => {
            stuck.extend(resume_with(jobs, &job, false, Company::All).await?);
            ensure!(stuck.is_empty(), "these jobs stay parked: {}", stuck.join(", "));
            Ok(())
        }
        State::Running if start::is_due_again(&job)? => start::run(jobs, &mut job).await,
        State::Running | State::Left(_) | State::Dropped if has_expired(&job, keep) => directories::expire(jobs, &job).await,
        _ => Ok(()),
    }
}

/// A new record or status changes the directory.
fn has_expired(job: &Job, keep: Duration) -> bool {
    let age = job.folder.0.metadata().and_then(|dir| dir.modified()).ok().and_then(|changed| changed.elapsed().ok());
    age.is_some_and(|age| age > keep) && !job.folder.has_keeper()
}
