//! Continues the periodic checkpoints of a job after it was parked or handed over.
//!
//! While the job is in its images, its schedules are in its directory and not in [`crate::checkpoints`], which would restart a second copy.
//! Each step writes the new place before it clears the old one, so [`resume`] completes what a crash has interrupted.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use mosix_api::procedure::{Invocation, Procedure};
use mosix_api::stored::ledger::State;
use mosix_api::stored::node::Schedule;
use mosix_keeper::scope::Table;
use mosix_keeper::store::{self, Folder};
use mosix_scheduler::process;
use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use super::disk::Job;
use super::peers::{self, Message};
use super::{Caller, Jobs, blocking};

const FILE: &str = "schedules.json";

/// Gives the new home of a job its schedules, between the offer and the commit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PassSchedules {
    job: String,
    schedules: Vec<Schedule>,
}

impl Procedure for PassSchedules {
    const NAME: &'static str = "pass_schedules";
    type Output = ();
}

/// Moves the schedules of the frozen `members` into the job's directory; a parked job has no members. Call this just before the commit, after
/// the `new_home` has accepted the offer. The job must not be committed after an error.
pub(super) async fn suspend(jobs: &Jobs, job: &Job, members: &[i32], new_home: Option<&str>) -> Result<()> {
    let schedules = jobs.checkpoints.schedules(members);
    if !schedules.is_empty() {
        write(job, schedules).await?;
        jobs.checkpoints.withdraw(members).await.context("cannot suspend the job's periodic checkpoints")?;
    }
    if let Some(new_home) = new_home
        && let Err(error) = pass_on(jobs, job, new_home).await
    {
        report_loss(jobs, job, new_home, &error);
    }
    Ok(())
}

/// Restarts the periodic checkpoints if the record on disk says that the job runs here. Call this after a failed commit has been settled, and
/// after a keeper has been released.
pub(super) async fn resume(jobs: &Jobs, job: &Job) {
    if !is_suspended(&job.folder) {
        return;
    }
    jobs.checkpoints.set_discontinued(&job.record.name, false);
    if let Err(error) = reinstate(jobs, job).await {
        report_loss(jobs, job, &jobs.node.config.name, &error);
    }
}

/// Whether the job's directory has schedules.
pub(super) fn is_suspended(folder: &Folder) -> bool {
    path(folder).exists()
}

/// Deletes the schedules in the job's directory, if there are any.
pub(super) fn discard(folder: &Folder) -> Result<()> {
    if is_suspended(folder) {
        std::fs::remove_file(path(folder)).with_context(|| format!("cannot remove {}", path(folder).display()))?;
    }
    Ok(())
}

/// The new home's side of [`PassSchedules`].
pub(crate) async fn receive(jobs: &Jobs, caller: Caller, passed: PassSchedules) -> Result<()> {
    ensure!(caller.uid == 0, "only root may pass on periodic checkpoints");
    let job = jobs.disk.find(&passed.job).await?.filter(|job| *job.state() == State::Arriving);
    let job = job.with_context(|| format!("job {} is not being handed over", passed.job))?;
    write(&job, passed.schedules).await
}

async fn pass_on(jobs: &Jobs, job: &Job, new_home: &str) -> Result<()> {
    let mut schedules = blocking(&job.folder, |folder| read(&folder)).await?;
    if schedules.is_empty() {
        return Ok(());
    }
    for schedule in &mut schedules {
        schedule.change_home(&jobs.node.config.name, new_home);
    }
    let invocation = Invocation::new(None, &PassSchedules { job: job.record.name.clone(), schedules })?;
    peers::ask(&jobs.node, new_home, &Message::Invoke { uid: 0, invocation }).await
}

async fn reinstate(jobs: &Jobs, job: &Job) -> Result<()> {
    let Some(running) = blocking(job, |job| find_running(&job)).await? else { return Ok(()) };
    for (pid, schedule) in running {
        match jobs.checkpoints.reinstate(schedule, pid).await {
            Ok(dir) => jobs.note(&job.record, &format!("continues the periodic checkpoints of process {pid} in {}", dir.display())),
            Err(error) => report_loss(jobs, job, &jobs.node.config.name, &error),
        }
    }
    blocking(&job.folder, |folder| discard(&folder)).await
}

/// The schedules of the processes that live, each with its PID on this node. `None` while the job is in its images.
fn find_running(job: &Job) -> Result<Option<Vec<(i32, Schedule)>>> {
    let schedules = read(&job.folder)?;
    let members = match (job.folder.record()?.map(|record| record.ledger.state), job.keeper()) {
        (Some(State::New), _) => {
            schedules.iter().filter(|it| process::lives(&it.original)).map(|it| it.original.pid.cast_signed()).collect()
        }
        (Some(State::Running), Some(keeper)) => {
            let table = Table::read(None)?;
            table.trees(&table.children(keeper))
        }
        (Some(State::Running), None) if !job.folder.images().exists() => Vec::new(),
        _ => return Ok(None),
    };
    let with_pid = |schedule: Schedule| {
        let pid = members.iter().find(|pid| innermost_pid(**pid) == Some(schedule.plan.pid))?;
        Some((*pid, schedule))
    };
    Ok(Some(schedules.into_iter().filter_map(with_pid).collect()))
}

fn report_loss(jobs: &Jobs, job: &Job, home: &str, error: &anyhow::Error) {
    let text =
        format!("cannot continue its periodic checkpoints on {home}: {error:#}. Start them there with `mosixctl checkpoint --every`");
    jobs.note(&job.record, &text);
    jobs.checkpoints.set_discontinued(&job.record.name, true);
}

fn path(folder: &Folder) -> PathBuf {
    folder.0.join(FILE)
}

fn read(folder: &Folder) -> Result<Vec<Schedule>> {
    Ok(store::load(&path(folder))?.unwrap_or_default())
}

async fn write(job: &Job, schedules: Vec<Schedule>) -> Result<()> {
    blocking(&job.folder, move |folder| store::store(&path(&folder), &schedules)).await
}
