//! Parks a job, or hands it over. Until the commit any failure thaws it. After the commit it is its images.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail, ensure};
use mosix_api::jobs::{Answer, Goal, JobRow, JobState, Subject, Taken};
use mosix_api::stored::layout::Layout;
use mosix_api::stored::ledger::State;
use mosix_keeper::{layout, results, store};

use super::disk::Job;
use super::gather::{Anchor, Processes};
use super::saving::{self, Commit, Failures, Saving};
use super::{Caller, Claim, Jobs, actions, blocking, handover, list, tasks, upkeep};
use crate::checkpoints::now_ms;

pub(crate) async fn save(jobs: &Jobs, caller: Caller, subject: Subject, goal: Goal, dry_run: bool) -> Result<Answer> {
    let (name, mut processes) = match subject {
        Subject::Job(name) => (Some(name), None),
        Subject::Pid(pid) => {
            let processes = Processes::find(caller, Anchor::Member(pid)).await?;
            let keeper = processes.keeper();
            let job = blocking(&jobs.disk, move |disk| Ok(keeper.and_then(|_| disk.live().into_iter().find(|job| job.keeper() == keeper))));
            (job.await?.map(|job| job.record.name), Some(processes))
        }
    };
    let mut recorded = None;
    if let Some(name) = name {
        let claim = jobs.claim(&name)?;
        let Some(job) = actions::find(jobs, caller, &name).await? else { return Ok(Answer::Absent) };
        if caller.uid == 0 && goal == (Goal::Park { until_boot: true }) && blocking(&job, |job| Ok(job.has_results_at_risk())).await? {
            return save_results(jobs, job, dry_run).await.map(|row| Answer::Job(row.into()));
        }
        processes = match (job.state(), job.keeper()) {
            (State::Running, Some(keeper)) => Some(Processes::find(caller, Anchor::Keeper(keeper)).await?),
            (State::Parked, _) => None,
            (State::Leaving(node), _) => bail!("{node} has not confirmed the last handover of job {name}"),
            _ => bail!("job {name} has ended"),
        };
        recorded = Some((job, claim));
    }
    let result = match (processes, recorded) {
        (Some(processes), recorded) => of_running(jobs, caller, processes, recorded, &goal, dry_run).await,
        (None, Some((mut job, _claim))) => of_parked(jobs, &mut job, &goal, dry_run).await,
        (None, None) => return Ok(Answer::Absent),
    };
    jobs.due.notify_one();
    result.map(|row| Answer::Job(row.into()))
}

/// What a drain does with a job that has ended.
pub(super) async fn save_results(jobs: &Jobs, job: Job, dry_run: bool) -> Result<JobRow> {
    let row = JobRow { state: JobState::Ended, ..list::row(jobs, &job).await? };
    let saving = blocking(&jobs.disk, move |disk| {
        disk.expect_persistent()?;
        if dry_run { Ok(()) } else { results::save(&job.folder, &job.record, disk.room(0)?) }
    });
    saving.await.context("a boot would delete its directories; use `mosixctl fetch`, then `mosixctl jobs --remove`")?;
    Ok(row)
}

/// The result of a dry run for a job that has moved.
pub(super) fn unexamined(row: JobRow) -> JobRow {
    JobRow { state: JobState::Moving, note: Some("it has moved, and can be examined only after it has come home".into()), ..row }
}

/// A job after its handover to `target`, or parked.
pub(super) fn outcome(jobs: &Jobs, row: JobRow, target: Option<String>) -> JobRow {
    match target {
        Some(home) => JobRow { node: home.clone(), home, ..row },
        None => JobRow { state: JobState::Parked, ..list::located(jobs, row) },
    }
}

async fn of_running<'a>(
    jobs: &'a Jobs,
    caller: Caller,
    processes: Processes,
    recorded: Option<(Job, Claim<'a>)>,
    goal: &Goal,
    dry_run: bool,
) -> Result<JobRow> {
    let job = recorded.as_ref().map(|(job, _)| job.record.name.clone());
    let row = JobRow { job, uid: processes.uid, command: processes.command.clone(), ..JobRow::default() };
    if dry_run && processes.moved(jobs).is_some() {
        return Ok(unexamined(list::located(jobs, row)));
    }
    let mut saving = Saving::begin(jobs, caller, processes, recorded).await?;
    saving::check_links(std::slice::from_mut(&mut saving)).await.map_err(only)?;
    let target = plan(jobs, &mut saving, goal).await?;
    if dry_run {
        return Ok(outcome(jobs, row, target));
    }
    while let Err(error) = dump(std::slice::from_mut(&mut saving)).await.map_err(only) {
        saving.thaw().await;
        if !saving.attempts.allow_retry(&error) {
            return Err(error);
        }
        tokio::time::sleep(saving::PAUSE).await;
    }
    let take = saving.take.clone().unwrap_or_default();
    let record = &mut saving.job()?.record;
    for dir in take {
        if record.taken.iter().all(|taken| taken.dir != dir) {
            record.taken.push(Taken { dir, time_ms: now_ms(), node: jobs.node.config.name.clone() });
        }
    }
    let record = record.clone();
    if let Some(target) = &target {
        hand_over(jobs, saving.prepare_commit(Some(target), Some(upkeep::at_once()))?, target).await?;
    } else {
        let resumes_after = (*goal == Goal::Park { until_boot: true }).then(store::boot);
        saving::commit(jobs, &mut [saving.prepare_commit(None, resumes_after)?]).await?;
        jobs.note(&record, "is parked");
    }
    Ok(outcome(jobs, JobRow { job: Some(record.name), ..row }, target))
}

/// Chooses the directories to take along, and returns the node that is to get the job.
async fn plan(jobs: &Jobs, saving: &mut Saving<'_>, goal: &Goal) -> Result<Option<String>> {
    let Goal::Handover { to, take } = goal else {
        return blocking(&jobs.disk, |disk| disk.expect_persistent()).await.map(|()| None);
    };
    let members = saving.processes.members.clone();
    let search = move |mut layout: Layout| {
        layout::add_temporary_files(&mut layout, &members);
        Ok(layout)
    };
    let layout = &blocking(&saving.examination.layout, search).await?;
    let earlier = saving.record().into_iter().flat_map(|record| &record.taken).map(|taken| &taken.dir).filter(|dir| dir.exists());
    let take = blocking(&(earlier.chain(take).cloned().collect(), layout.uid), |(dirs, uid)| own_directories(dirs, uid)).await?;
    handover::choose(jobs, to.as_deref(), layout, saving.take.insert(take)).await.map(Some)
}

async fn dump(alone: &mut [Saving<'_>]) -> Result<(), Failures> {
    saving::stop(alone, saving::new_batch()).await?;
    saving::examine(alone).await?;
    saving::dump(alone).await
}

fn only(mut failures: Failures) -> anyhow::Error {
    failures.pop().map_or_else(|| anyhow!("the job cannot be saved"), |(_, error)| error)
}

async fn of_parked(jobs: &Jobs, job: &mut Job, goal: &Goal, dry_run: bool) -> Result<JobRow> {
    let Goal::Handover { to, take } = goal else { bail!("job {} is parked already", job.record.name) };
    ensure!(take.is_empty() && job.record.taken.is_empty(), "a parked job cannot take directories along: resume it first");
    let target = hand_over_parked(jobs, job, to.as_deref(), dry_run).await?;
    let row = JobRow { job: Some(job.record.name.clone()), uid: job.record.uid, command: job.record.command.clone(), ..JobRow::default() };
    Ok(outcome(jobs, row, Some(target)))
}

/// Returns the job's new home.
pub(super) async fn hand_over_parked(jobs: &Jobs, job: &mut Job, to: Option<&str>, dry_run: bool) -> Result<String> {
    let (layout, time_ms) = blocking(&job.folder, |folder| Ok((layout::load(&folder)?, layout::time_ms(&folder)?))).await?;
    if let Some(file) = layout.archives.iter().find(|archive| !archive.is_directory) {
        bail!("job {} uses {}, and only whole directories can be taken along", job.record.name, file.path.display());
    }
    let target = handover::choose(jobs, to, &layout, &layout.archived()).await?;
    if !dry_run {
        job.record.taken = layout.archived().into_iter().map(|dir| Taken { dir, time_ms, node: jobs.node.config.name.clone() }).collect();
        let resumes_after = job.record.resumes_after.clone();
        hand_over(jobs, Commit::new(job, Some(&target), resumes_after), &target).await?;
    }
    Ok(target)
}

async fn hand_over(jobs: &Jobs, mut commit: Commit<'_>, target: &str) -> Result<()> {
    let offered = Job { record: commit.record.clone(), ..commit.job.clone() };
    let stream = match handover::offer(jobs, &offered, target).await {
        Ok(stream) => stream,
        Err(error) => return tasks::settle(jobs, commit.job).await.and(Err(error)),
    };
    saving::commit(jobs, std::slice::from_mut(&mut commit)).await?;
    handover::complete(jobs, commit.job, target, stream).await
}

/// Resolves links, and drops directories that are inside others.
fn own_directories(dirs: Vec<PathBuf>, uid: u32) -> Result<Vec<PathBuf>> {
    let resolve = |dir: PathBuf| {
        let real = dir.canonicalize().ok().filter(|real| real.metadata().is_ok_and(|found| found.is_dir() && found.uid() == uid));
        real.with_context(|| format!("{} is not a directory of user {uid} at the job's home", dir.display()))
    };
    let mut all = dirs.into_iter().map(resolve).collect::<Result<Vec<_>>>()?;
    all.sort();
    all.dedup_by(|inner, outer| inner.starts_with(outer));
    Ok(all)
}
