//! Starts a job under a keeper, for `mosixctl run --detach`, and again after its keeper was lost.

use anyhow::{Context, Result, ensure};
use mosix_api::job_calls::Start;
use mosix_api::jobs::{JobRow, Stream};
use mosix_api::stored::job::{Record, VERSION};
use mosix_api::stored::ledger::{Ledger, State};
use mosix_keeper::joint::JointTask;
use mosix_keeper::{Place, launch};
use mosix_policy::Stance;

use super::disk::Job;
use super::tasks::{self, Running};
use super::{Caller, Jobs, blocking, directories, list};
use crate::checkpoints::now_ms;

pub(crate) async fn start(jobs: &Jobs, caller: Caller, order: Start) -> Result<JobRow> {
    let (uid, pid) = (caller.uid, caller.pid.context("a job can be started only on its own node")?);
    ensure!(!super::overview::is_drained(jobs) || jobs.rules.ordered() == Stance::Evict, "this node is being drained or stopped");
    make_room(jobs, uid).await?;
    let prepare = move |disk: super::Disk| {
        let launch = launch::of_caller(order, uid, pid)?;
        ensure!(disk.room(uid)? > 0, "there is no room for its output: see `mosixctl jobs --remove`, and `checkpoints.user_mib`");
        Ok((launch, disk.new_name()?))
    };
    let (mut launch, name) = blocking(&jobs.disk, prepare).await?;
    let claim = jobs.claim(&name)?;
    let record = Record {
        version: VERSION,
        name,
        created_ms: now_ms(),
        uid,
        gid: launch.gid,
        command: launch.command(),
        program: launch.program(),
        roots: Vec::new(),
        streams: vec![Stream::Stdout, Stream::Stderr],
        taken: Vec::new(),
        // In epoch 0 a job has a parent of its own, which would get a stand-in.
        ledger: Ledger { epoch: 1, state: State::New },
        resumes_after: None,
        error: None,
    };
    let mut job = blocking(&jobs.disk, move |disk| disk.create(record)).await?;
    let starting = async {
        blocking(&job.folder, move |folder| launch::store(&mut launch, &folder)).await?;
        run(jobs, &mut job).await
    };
    if let Err(error) = starting.await {
        // The first error tells more.
        let _ = job.remove().await;
        return Err(error);
    }
    jobs.note(&job.record, "was started");
    drop(claim);
    jobs.watch();
    list::row(jobs, &job).await
}

/// Removes the oldest ended jobs of a user, if they take too much space.
async fn make_room(jobs: &Jobs, uid: u32) -> Result<()> {
    for job in blocking(&jobs.disk, move |disk| Ok(disk.surplus(uid))).await? {
        if let Ok(_claim) = jobs.claim(&job.record.name) {
            directories::expire(jobs, &job).await?;
            jobs.note(&job.record, "is removed, because the ended jobs of its user exceed `checkpoints.user_mib`");
        }
    }
    Ok(())
}

/// Whether a job has lost its keeper, for example because this machine went down, and has a retry left.
pub(super) fn is_due_again(job: &Job) -> Result<bool> {
    let Some(launch) = launch::load(&job.folder)? else { return Ok(false) };
    let is_lost = *job.state() == State::Running && !job.folder.has_keeper() && job.folder.progress()?.statuses.is_empty();
    Ok(is_lost && launch.start.retries > 0 && !job.folder.images().exists())
}

/// Starts a job that [`is_due_again`]. The caller has claimed it.
pub(super) async fn run_again(jobs: &Jobs, mut job: Job) -> Result<()> {
    let result = run(jobs, &mut job).await;
    if let Err(error) = &result {
        job.record.error = Some(format!("it cannot start again: {error:#}"));
        job.store().await?;
    }
    result
}

async fn run(jobs: &Jobs, job: &mut Job) -> Result<()> {
    jobs.sessions.open(job.record.uid).await;
    let mut keeper = Running::start(Place::Node, JointTask::Start(tasks::site(jobs)?, job.folder.clone())).await?;
    (job.record.roots, job.record.error) = (vec![keeper.answer().await?], None);
    job.enter(Ledger { state: State::Running, ..job.record.ledger }).await?;
    keeper.close_input();
    keeper.answer().await
}
