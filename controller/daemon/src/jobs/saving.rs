//! Saves running jobs in step: [`stop`] all, [`examine`] all, [`dump`] all, [`commit`] all. Until the commit, [`Saving::thaw`] undoes it.

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::stored::job::{Record, VERSION};
use mosix_api::stored::layout::Layout;
use mosix_api::stored::ledger::{Ledger, State};
use mosix_keeper::joint::{JointTask, Step};
use mosix_keeper::links::{self, Examination};
use mosix_keeper::save::{self, Order};
use mosix_keeper::store;
use mosix_protocol::local::MoveError;
use mosix_scheduler::process;
use mosix_sys::fail_point::FailPoint;
use serde::de::DeserializeOwned;

use super::disk::Job;
use super::gather::{Pin, Processes};
use super::tasks::{self, Running};
use super::{Caller, Claim, Jobs, blocking, peers, protection};
use crate::checkpoints::now_ms;
use crate::paging::Hold;

/// For a job that starts processes or opens connections while it is examined.
const MAX_ATTEMPTS: u32 = 16;
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// The jobs that have failed in a step, by their indexes in ascending order.
pub(super) type Failures = Vec<(usize, anyhow::Error)>;

/// Counts the failures of one job.
#[derive(Debug, Default)]
pub(super) struct Attempts(u32);

impl Attempts {
    pub(super) fn allow_retry(&mut self, error: &anyhow::Error) -> bool {
        self.0 += 1;
        peers::is_transient(error) && self.0 < MAX_ATTEMPTS
    }
}

/// A job on its way into images.
pub(super) struct Saving<'a> {
    jobs: &'a Jobs,
    caller: Caller,
    pub(super) processes: Processes,
    /// `None` until it has a record.
    recorded: Option<(Job, Claim<'a>)>,
    /// The latest one.
    pub(super) examination: Examination,
    /// The directories to take along; `None` for those that a reboot would delete.
    pub(super) take: Option<Vec<PathBuf>>,
    pub(super) attempts: Attempts,
    /// Holds the job stopped.
    task: Option<Running>,
    _pin: Pin<'a>,
    _hold: Hold,
}

impl<'a> Saving<'a> {
    /// Brings the job home and examines it. It keeps running.
    pub(super) async fn begin(
        jobs: &'a Jobs,
        caller: Caller,
        mut processes: Processes,
        recorded: Option<(Job, Claim<'a>)>,
    ) -> Result<Self> {
        let pin = Pin::new(jobs, &processes.roots)?;
        let mut hold = Hold::default();
        for root in &processes.roots {
            hold = hold.and(&jobs.node.config, *root).await;
        }
        ensure!(
            hold.far_bytes == 0,
            "the job has borrowed {} and could not resume here: save it with `mosixctl checkpoint`, and restore it on a larger node",
            mosix_api::format::bytes(hold.far_bytes)
        );
        let examination = examine_running(jobs, caller, &mut processes).await?;
        let attempts = Attempts::default();
        let saving = Self { jobs, caller, processes, recorded, examination, take: None, attempts, task: None, _pin: pin, _hold: hold };
        saving.order().await?.room_after(&saving.examination.layout)?;
        Ok(saving)
    }

    pub(super) fn record(&self) -> Option<&Record> {
        self.recorded.as_ref().map(|(job, _)| &job.record)
    }

    pub(super) fn job(&mut self) -> Result<&mut Job> {
        self.recorded.as_mut().map(|(job, _)| job).context("the job has no record")
    }

    async fn order(&self) -> Result<Order> {
        let uid = self.caller.uid;
        let limit_bytes = blocking(&self.jobs.disk, move |disk| disk.room(uid)).await?;
        Ok(Order { roots: self.processes.inside().1, take: self.take.clone(), limit_bytes })
    }

    /// Gives the job a record, and starts its task.
    async fn start(&mut self, batch: u64) -> Result<()> {
        let jobs = self.jobs;
        self.processes.bring_home(jobs, self.caller).await?;
        if self.recorded.is_none() {
            let name = blocking(&jobs.disk, |disk| disk.new_name()).await?;
            let claim = jobs.claim(&name)?;
            let record = new_record(name, &self.processes, &self.examination.layout);
            self.recorded = Some((blocking(&jobs.disk, |disk| disk.create(record)).await?, claim));
        }
        let order = self.order().await?;
        let job = self.job()?;
        if *job.state() == State::New {
            blocking(job, |job| job.clear()).await?;
            job.record.roots.clone_from(&order.roots);
        }
        let task = JointTask::Save(tasks::site(jobs)?, job.folder.clone(), order, batch);
        self.task.insert(Running::start(self.processes.inside().0, task).await?).answer().await
    }

    /// Lets the job run on. After a failure, [`super::upkeep`] tries again.
    pub(super) async fn thaw(&mut self) {
        if self.task.take().is_some()
            && let Some((job, _)) = &self.recorded
            && let Err(error) = tasks::settle(self.jobs, job).await
        {
            tracing::warn!("cannot thaw job {}: {error:#}", job.record.name);
        }
    }

    /// From here on, the caller must settle the dumped job, as [`commit`] does.
    pub(super) fn prepare_commit(&mut self, target: Option<&str>, resumes_after: Option<String>) -> Result<Commit<'_>> {
        self.task = None;
        let members = self.processes.members.clone();
        Ok(Commit { members, ..Commit::new(self.job()?, target, resumes_after) })
    }
}

async fn examine_running(jobs: &Jobs, caller: Caller, processes: &mut Processes) -> Result<Examination> {
    let mut attempts = Attempts::default();
    loop {
        processes.bring_home(jobs, caller).await?;
        let (place, roots) = processes.inside();
        match tasks::run::<Examination>(place, JointTask::Examine(roots)).await {
            Ok(mut found) => {
                found.layout.features = jobs.scheduler.features;
                return caller.expect_owner(found.layout.uid).map(|()| found);
            }
            Err(error) if attempts.allow_retry(&error) => tokio::time::sleep(PAUSE).await,
            Err(error) => return Err(error),
        }
    }
}

fn new_record(name: String, processes: &Processes, layout: &Layout) -> Record {
    Record {
        version: VERSION,
        name,
        created_ms: now_ms(),
        uid: layout.uid,
        gid: layout.gid,
        command: processes.command.clone(),
        program: processes.roots.first().and_then(|root| process::with_pid(*root)).map(|root| root.name).unwrap_or_default(),
        roots: Vec::new(),
        streams: Vec::new(),
        taken: Vec::new(),
        ledger: Ledger { epoch: 0, state: State::New },
        resumes_after: None,
        error: None,
    }
}

fn unless_empty(failures: Failures) -> Result<(), Failures> {
    if failures.is_empty() { Ok(()) } else { Err(failures) }
}

fn broken_links(all: &[Saving<'_>]) -> Vec<(usize, String)> {
    let company: Vec<&Examination> = all.iter().map(|saving| &saving.examination).collect();
    company.iter().enumerate().flat_map(|(index, job)| job.broken_links(&company).into_iter().map(move |why| (index, why))).collect()
}

/// Fails for the running jobs with a lasting link to a process outside of `all`. That spares all of them a futile stop.
pub(super) async fn check_links(all: &mut [Saving<'_>]) -> Result<(), Failures> {
    const LASTING: Duration = Duration::from_secs(1);
    let mut broken = broken_links(all);
    if broken.is_empty() {
        return Ok(());
    }
    tokio::time::sleep(LASTING).await;
    for (index, saving) in all.iter_mut().enumerate() {
        let found = examine_running(saving.jobs, saving.caller, &mut saving.processes).await;
        saving.examination = found.map_err(|error| vec![(index, error)])?;
    }
    let still_broken = broken_links(all);
    broken.retain(|link| still_broken.contains(link));
    broken.dedup_by_key(|(index, _)| *index);
    unless_empty(broken.into_iter().map(|(index, why)| (index, anyhow::Error::msg(why))).collect())
}

/// Sends a step to the chosen tasks at once, and then waits for each answer.
async fn step<T: DeserializeOwned>(all: &mut [Saving<'_>], is_chosen: impl Fn(usize) -> bool, step: Step) -> Result<Vec<T>, Failures> {
    let chosen = all.iter_mut().enumerate().filter(|(index, _)| is_chosen(*index));
    let mut tasks: Vec<_> = chosen.filter_map(|(index, saving)| Some((index, saving.task.as_mut()?))).collect();
    tasks.iter_mut().for_each(|(_, task)| task.send(step));
    let (mut answers, mut failures) = (Vec::new(), Failures::new());
    for (index, task) in tasks {
        match task.answer().await {
            Ok(answer) => answers.push(answer),
            Err(error) => failures.push((index, error)),
        }
    }
    unless_empty(failures).map(|()| answers)
}

/// A random number that identifies the jobs which are saved together.
pub(super) fn new_batch() -> u64 {
    RandomState::new().hash_one(0)
}

/// Stops the jobs that still run. Those that fail must be thawed; the others stay stopped.
pub(super) async fn stop(all: &mut [Saving<'_>], batch: u64) -> Result<(), Failures> {
    let (mut started, mut failures) = (Vec::new(), Failures::new());
    for (index, saving) in all.iter_mut().enumerate().filter(|(_, saving)| saving.task.is_none()) {
        match saving.start(batch).await {
            Ok(()) => started.push(index),
            Err(error) => failures.push((index, error)),
        }
    }
    failures.extend(step::<()>(all, |index| started.contains(&index), Step::Proceed).await.err().unwrap_or_default());
    failures.sort_by_key(|(index, _)| *index);
    unless_empty(failures)
}

/// Examines the stopped jobs, and checks that all their links end among them. Those that fail must be thawed.
pub(super) async fn examine(all: &mut [Saving<'_>]) -> Result<(), Failures> {
    let examinations = step(all, |_| true, Step::Examine).await?;
    all.iter_mut().zip(examinations).for_each(|(saving, found)| saving.examination = found);
    let mut broken = broken_links(all);
    broken.dedup_by_key(|(index, _)| *index);
    unless_empty(broken.into_iter().map(|(index, why)| (index, MoveError::transient(why).into())).collect())
}

/// Leaves the examined jobs frozen, with complete images. If one fails, all must be thawed.
pub(super) async fn dump(all: &mut [Saving<'_>]) -> Result<(), Failures> {
    step::<()>(all, |_| true, Step::Proceed).await?;
    let dumped: Vec<_> = all.iter().filter_map(|it| Some((it.recorded.as_ref()?.0.folder.clone(), it.examination.clone()))).collect();
    let linked = all.iter().position(|saving| saving.examination.layout.has_network).unwrap_or(0);
    blocking(&dumped, |dumped| links::reconcile(&dumped)).await.map_err(|error| vec![(linked, error)])?;
    let layouts: Vec<Layout> = step(all, |_| true, Step::Proceed).await?;
    for (index, (saving, layout)) in all.iter_mut().zip(layouts).enumerate() {
        saving.examination.layout = layout.clone();
        let job = saving.job().map_err(|error| vec![(index, error)])?;
        job.record.streams = layout.ends.iter().map(|end| end.stream).collect();
        expect_untouched(job).await.map_err(|error| vec![(index, MoveError::transient(error).into())])?;
    }
    Ok(())
}

async fn expect_untouched(job: &Job) -> Result<()> {
    blocking(&job.folder, |folder| save::frozen(&folder)?.map_or(Ok(()), |frozen| save::expect_untouched(&frozen, &folder))).await
}

/// A job that is given up for its images.
pub(super) struct Commit<'a> {
    pub(super) job: &'a mut Job,
    /// Its frozen processes; none if it is parked.
    members: Vec<i32>,
    /// Its record after the commit.
    pub(super) record: Record,
}

impl<'a> Commit<'a> {
    /// Without a `target` the job is parked.
    pub(super) fn new(job: &'a mut Job, target: Option<&str>, resumes_after: Option<String>) -> Self {
        let record = Record { ledger: job.record.ledger.commit(target), resumes_after, error: None, ..job.record.clone() };
        Self { job, members: Vec::new(), record }
    }
}

/// Commits all jobs and ends their processes, or commits none and thaws them.
pub(super) async fn commit(jobs: &Jobs, all: &mut [Commit<'_>]) -> Result<()> {
    FailPoint::Accepted.reach();
    let mut result = store_records(jobs, all).await;
    if result.is_ok() {
        all.iter_mut().for_each(|commit| commit.job.record = commit.record.clone());
        FailPoint::Committed.reach();
    }
    for Commit { job, .. } in all {
        result = result.and(tasks::settle(jobs, job).await);
        protection::resume(jobs, job).await;
    }
    result
}

async fn store_records(jobs: &Jobs, all: &[Commit<'_>]) -> Result<()> {
    for Commit { job, members, record } in all {
        let target = if let State::Leaving(node) = &record.ledger.state { Some(node.as_str()) } else { None };
        protection::suspend(jobs, job, members, target).await?;
        expect_untouched(job).await?;
    }
    let records: Vec<_> = all.iter().map(|commit| (commit.job.folder.clone(), commit.record.clone())).collect();
    blocking(&records, |records| store::commit(&records)).await
}
