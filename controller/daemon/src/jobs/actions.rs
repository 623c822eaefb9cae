//! What its user can do with a job of this node.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::jobs::{Action, Answer, JobState};
use mosix_api::stored::ledger::{Ledger, State};
use mosix_keeper::keep::{self, Request};
use mosix_keeper::scope::Table;
use mosix_keeper::store::output::{Log, delivered, set_delivered};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

use super::disk::Job;
use super::list::row;
use super::{Caller, Jobs, blocking, directories, resumption};

/// Longest wait within one call.
const POLL: Duration = Duration::from_secs(10);
/// How long a change waits for a job that is busy.
const CLAIM_WAIT: Duration = Duration::from_secs(2);

pub(crate) async fn act(jobs: &Jobs, caller: Caller, name: &str, action: Action) -> Result<Answer> {
    let Some(job) = find(jobs, caller, name).await? else { return Ok(Answer::Absent) };
    // The stand-ins of a pipeline pass their signals on at the same time, and a job that cannot resume is tried again and again.
    let is_change = matches!(action, Action::Resume { .. } | Action::Signal { .. } | Action::Remove);
    let claim = if is_change { Some(jobs.claim_within(name, CLAIM_WAIT).await?) } else { None };
    match action {
        Action::Wait => await_news(jobs, &job, u64::MAX).await?,
        Action::Read { from: Some(from), waits, consumes } => {
            if consumes {
                blocking(&job.folder, move |folder| Ok(set_delivered(&folder, from.min(Log::open(&folder)?.end))?)).await?;
            }
            if waits {
                await_news(jobs, &job, from).await?;
            }
        }
        _ => {}
    }
    let Some(mut job) = find(jobs, caller, name).await? else { return Ok(Answer::Absent) };
    match action {
        Action::Wait => {}
        Action::Resume { force } => resumption::resume(jobs, &mut job, force).await?,
        Action::Signal { number: number @ (libc::SIGINT | libc::SIGQUIT), root: Some(root) } if *job.state() == State::Running => {
            let interrupt = Signal::try_from(number)?;
            if jobs.interrupts.borrow_mut().is_new(name, interrupt, root, std::time::Instant::now()) {
                signal(&mut job, interrupt, None).await?;
            }
        }
        Action::Signal { number, root } => signal(&mut job, Signal::try_from(number)?, root).await?,
        Action::Read { from, .. } => return read(jobs, &job, from).await,
        // Input that reaches a job after its dump would be lost.
        Action::Write(_) if jobs.is_busy(name) || *job.state() != State::Running => return Ok(Answer::Written(None)),
        Action::Write(input) => return Ok(Answer::Written(tell_keeper(&job, Request::Write(input)).await)),
        Action::Resize(rows, columns) => drop(tell_keeper(&job, Request::Resize(rows, columns)).await),
        Action::Fetch { dir, offset, token } => return directories::download(jobs, job, dir, offset, token).await,
        Action::Remove => return directories::remove(jobs, &job).await.map(|()| Answer::Done),
    }
    if claim.is_some() {
        // Parked jobs may have waited for this one.
        jobs.due.notify_one();
    }
    drop(claim);
    Ok(Answer::Job(row(jobs, &job).await?.into()))
}

pub(super) async fn find(jobs: &Jobs, caller: Caller, name: &str) -> Result<Option<Job>> {
    jobs.disk.find(name).await?.filter(Job::is_here).map(|job| caller.expect_owner(job.record.uid).map(|()| job)).transpose()
}

async fn tell_keeper(job: &Job, request: Request) -> Option<usize> {
    blocking(&job.folder, move |folder| keep::ask(&folder, &request)).await.ok()?
}

/// Waits for output behind `offset`, or a change of the job's state, for at most [`POLL`].
async fn await_news(jobs: &Jobs, job: &Job, offset: u64) -> Result<()> {
    let changed = jobs.changed.notified();
    let known = row(jobs, job).await?;
    let (ended, is_over) = (known.statuses.len(), known.status.is_some() || known.state == JobState::Lost);
    let ask = move |folder| Ok((Log::open(&folder)?.end, keep::send(&folder, &Request::Await(offset, ended)).ok()));
    let (end, keeper) = blocking(&job.folder, ask).await?;
    let is_still = known.state == JobState::Parked || known.note.is_some() || jobs.is_busy(&job.record.name);
    match keeper {
        _ if is_over || end > offset => {}
        Some(keeper) => {
            keeper.set_nonblocking(true)?;
            let mut keeper = UnixStream::from_std(keeper)?;
            tokio::select! { _ = keeper.read_u8() => {}, _ = tokio::time::timeout(POLL, changed) => {} }
        }
        None if is_still => drop(tokio::time::timeout(POLL, changed).await),
        None => {}
    }
    Ok(())
}

async fn read(jobs: &Jobs, job: &Job, from: Option<u64>) -> Result<Answer> {
    let row = row(jobs, job).await?.into();
    blocking(&job.folder, move |folder| {
        let (log, from) = (Log::open(&folder)?, from.unwrap_or_else(|| delivered(&folder)));
        let (parts, next) = log.read(from)?;
        // A handover may just have deleted the log.
        Ok(Answer::Output { parts, next: next.max(from), has_gap: from < log.start, job: row })
    })
    .await
}

/// Signals all processes of a running job that belong to its user, or only its `root`.
pub(super) fn signal_processes(job: &Job, table: &Table, signal: Signal, root: Option<i32>) -> Result<()> {
    let keeper = job.keeper().with_context(|| format!("job {} has ended", job.record.name))?;
    let own = table.trees(&table.children(keeper)).into_iter().filter(|pid| table.owner(*pid) == Some(job.record.uid));
    let own: Vec<i32> = own.filter(|pid| root.is_none() || mosix_sys::procfs::innermost_pid(*pid) == root).collect();
    let targets = if root.is_some() { own } else { table.kill_targets(&own) };
    // Some exit meanwhile.
    for target in targets.into_iter().map(Pid::from_raw) {
        if kill(target, signal).is_ok() && [Signal::SIGTERM, Signal::SIGHUP].contains(&signal) {
            // As a shell does, since a stopped process would not take it.
            let _ = kill(target, Signal::SIGCONT);
        }
    }
    Ok(())
}

async fn signal(job: &mut Job, signal: Signal, root: Option<i32>) -> Result<()> {
    let name = job.record.name.clone();
    match job.state() {
        State::Running => blocking(job, move |job| signal_processes(&job, &Table::read(None)?, signal, root)).await,
        State::Parked if signal == Signal::SIGKILL => {
            job.enter(Ledger { state: State::Running, ..job.record.ledger }).await?;
            blocking(job, |Job { folder, record }| {
                let mut progress = folder.progress()?;
                record.roots.iter().for_each(|root| _ = progress.statuses.entry(*root).or_insert(libc::SIGKILL));
                folder.set_progress(&progress).and_then(|()| folder.remove_images())
            })
            .await
        }
        State::Parked => bail!("job {name} is parked: resume it first, or discard it with `mosixctl kill -s KILL {name}`"),
        _ => bail!("the handover of job {name} has not been confirmed"),
    }
}
