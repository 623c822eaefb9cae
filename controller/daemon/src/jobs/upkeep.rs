//! Brings each job from the state on disk to a lasting one: at the daemon's start, after each save, while jobs run, and once a day.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use mosix_api::stored::ledger::State;
use mosix_keeper::{results, save, store};
use mosix_policy::Stance;
use tokio::task::spawn_local;
use tokio::time::Instant;

use super::disk::Job;
use super::resumption::{Company, resume_with};
use super::{Jobs, arrival, blocking, directories, handover, protection, start, tasks};

/// The pause after a failure doubles between these. A file system may be mounted late, and another node may be down.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(600);
/// How long the other jobs wait for one.
const PATIENCE: Duration = Duration::from_secs(10);
/// The interval at which it is noticed that a keeper has gone.
const WATCH: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A value of `resumes_after` that is no boot.
pub(super) fn at_once() -> String {
    String::new()
}

/// Runs as long as the daemon.
pub(crate) async fn run(jobs: Rc<Jobs>) {
    let (mut retry, mut next_attempt, mut next_expiry) = (FIRST_RETRY, Instant::now(), Instant::now());
    loop {
        let may_expire = next_expiry <= Instant::now();
        if may_expire {
            next_expiry += DAY;
        }
        jobs.is_watching.set(false);
        let found = blocking(&jobs.disk, move |disk| Ok(if may_expire { disk.all() } else { disk.live() })).await.unwrap_or_default();
        let (kept, has_loss) = blocking(&found, |found| Ok(survey(&found))).await.unwrap_or_default();
        if next_attempt <= Instant::now() || may_expire || has_loss {
            let has_failed = tend_all(&jobs, found).await;
            next_attempt = Instant::now() + if has_failed { retry } else { DAY };
            retry = LAST_RETRY.min(retry * 2);
        }
        let has_sessions = jobs.sessions.keep_only(kept.iter().copied().chain(jobs.checkpoints.users_with_restarts()).collect()).await;
        let must_watch = jobs.is_watching.get() || has_sessions || !kept.is_empty();
        jobs.is_watching.set(must_watch);
        let next = next_attempt.min(next_expiry).min(Instant::now() + if must_watch { WATCH } else { DAY });
        tokio::select! {
            () = jobs.due.notified() => (retry, next_attempt) = (FIRST_RETRY, Instant::now()),
            () = jobs.has_started.notified() => {}
            () = tokio::time::sleep_until(next) => {}
        }
    }
}

/// The users whose jobs run or are parked, and whether a job has just lost its own.
fn survey(found: &[Job]) -> (BTreeSet<u32>, bool) {
    let (kept, others): (Vec<&Job>, Vec<&Job>) = found.iter().partition(|job| *job.state() == State::Parked || job.folder.has_keeper());
    let has_loss = others.iter().any(|job| job.record.error.is_none() && start::is_due_again(job).unwrap_or(false));
    (kept.iter().map(|job| job.record.uid).collect(), has_loss)
}

/// Returns whether a job needs another attempt. One whose files do not answer holds up the others only for a while.
async fn tend_all(jobs: &Rc<Jobs>, found: Vec<Job>) -> bool {
    let (has_opened, mut has_failed, mut stuck) = (jobs.has_opened.take(), false, Vec::new());
    for job in found {
        if stuck.contains(&job.record.name) {
            continue;
        }
        let own = jobs.clone();
        let tending = spawn_local(async move {
            let mut stuck = Vec::new();
            let result = tend(&own, job, has_opened, &mut stuck).await;
            (result.inspect_err(|error| tracing::debug!("{error:#}")).is_ok(), stuck)
        });
        let (is_done, others) = tokio::time::timeout(PATIENCE, tending).await.ok().and_then(Result::ok).unwrap_or_default();
        stuck.extend(others);
        has_failed |= !is_done;
    }
    jobs.has_opened.update(|again| again || has_failed && has_opened && jobs.rules.ordered() == Stance::Open);
    has_failed
}

/// `stuck` gets the names of jobs that could not resume with this one.
async fn tend(jobs: &Jobs, job: Job, has_opened: bool, stuck: &mut Vec<String>) -> Result<()> {
    let (name, keep) = (job.record.name.clone(), DAY * jobs.node.config.jobs.keep_days.max(1));
    let is_due = |job: &Job| {
        jobs.rules.ordered() == Stance::Open && job.record.resumes_after.as_ref().is_some_and(|boot| has_opened || *boot != store::boot())
    };
    if let Some(results) = results::load(&job.folder)?.filter(|results| has_opened || results::has_rebooted(results)) {
        let _claim = jobs.claim(&name)?;
        let restored = blocking(&job, |job| results::restore(results, &job.folder, &job.record)).await;
        return restored.inspect_err(|error| tracing::warn!("cannot restore the directories of job {name}: {error:#}"));
    }
    let has_work = match job.state() {
        State::New | State::Arriving | State::Leaving(_) => true,
        State::Parked => is_due(&job),
        State::Running if protection::is_suspended(&job.folder) => true,
        State::Running if start::is_due_again(&job)? => true,
        _ => has_expired(&job, keep),
    };
    if !has_work && save::frozen(&job.folder)?.is_none() {
        return Ok(());
    }
    let _claim = jobs.claim(&name)?;
    let Some(mut job) = jobs.disk.find(&name).await? else { return Ok(()) };
    if *job.state() == State::New || save::frozen(&job.folder)?.is_some() {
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
        State::Running if start::is_due_again(&job)? && !jobs.shims.is_stopping.get() => start::run_again(jobs, job).await,
        State::Running | State::Left(_) | State::Dropped if has_expired(&job, keep) => directories::expire(jobs, &job).await,
        _ => Ok(()),
    }
}

/// A new record or status changes the directory.
fn has_expired(job: &Job, keep: Duration) -> bool {
    let age = job.folder.0.metadata().and_then(|dir| dir.modified()).ok().and_then(|changed| changed.elapsed().ok());
    age.is_some_and(|age| age > keep) && !job.folder.has_keeper()
}
