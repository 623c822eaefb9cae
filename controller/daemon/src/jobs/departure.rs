//! Parks a job, or hands it over. Until the commit any failure thaws it. After the commit it is its images.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mosix_keeper::Task;
use mosix_keeper::layout::Layout;
use mosix_keeper::results::Results;
use mosix_keeper::save::{Frozen, Order};
use mosix_keeper::store::{self, Ledger, Record, State};
use mosix_sys::fail_point::FailPoint;
use mosix_wire::jobs::{Answer, Goal, JobRow, JobState, Subject, Taken};

use super::disk::Job;
use super::gather::{Anchor, Pin, Processes};
use super::{Caller, Claim, Jobs, actions, blocking, handover, list, peers, protection, tasks, upkeep};
use crate::checkpoints::now_ms;
use crate::paging::Hold;

/// For a job that starts or ends processes while it is examined.
const MAX_ATTEMPTS: u32 = 8;
const PAUSE: Duration = Duration::from_millis(50);

/// A command in progress.
struct Departure<'a> {
    jobs: &'a Jobs,
    caller: Caller,
    goal: Goal,
    /// `None` until it has a record.
    job: Option<(Job, Claim<'a>)>,
}

/// What a job allows.
struct Plan {
    layout: Layout,
    order: Order,
    target: Option<String>,
}

pub(crate) async fn save(jobs: &Jobs, caller: Caller, subject: Subject, goal: Goal, dry_run: bool) -> Result<Answer> {
    let (name, mut processes) = match subject {
        Subject::Job(name) => (Some(name), None),
        Subject::Pid(pid) => {
            let processes = Processes::find(caller, Anchor::Member(pid)).await?;
            let keeper = processes.keeper();
            let job = blocking(&jobs.disk, move |disk| Ok(keeper.and_then(|_| disk.all().into_iter().find(|job| job.keeper() == keeper))));
            (job.await?.map(|job| job.record.name), Some(processes))
        }
    };
    let mut departure = Departure { jobs, caller, goal, job: None };
    if let Some(name) = name {
        let claim = jobs.claim(&name)?;
        let Some(job) = actions::find(jobs, caller, &name).await? else { return Ok(Answer::Absent) };
        if caller.uid == 0
            && departure.goal == (Goal::Park { until_boot: true })
            && blocking(&job, |job| Ok(job.has_results_at_risk())).await?
        {
            return save_results(jobs, job, dry_run).await;
        }
        processes = match (job.state(), job.keeper()) {
            (State::Running, Some(keeper)) => Some(Processes::find(caller, Anchor::Keeper(keeper)).await?),
            (State::Parked, _) => None,
            (State::Leaving(node), _) => bail!("{node} has not confirmed the last handover of job {name}"),
            _ => bail!("job {name} has ended"),
        };
        departure.job = Some((job, claim));
    }
    let result = match processes {
        Some(processes) => departure.of_running(processes, dry_run).await,
        None => departure.of_parked(dry_run).await,
    };
    jobs.due.notify_one();
    result.map(|row| Answer::Job(row.into()))
}

/// What a drain does with a job that has ended.
async fn save_results(jobs: &Jobs, job: Job, dry_run: bool) -> Result<Answer> {
    let row = JobRow { state: JobState::Ended, ..list::row(jobs, &job).await? };
    let saving = blocking(&jobs.disk, move |disk| {
        disk.expect_persistent()?;
        if dry_run { Ok(()) } else { Results::save(&job.folder, &job.record, disk.room(0)?) }
    });
    saving.await.context("a boot would delete its directories; use `mosixctl fetch`, then `mosixctl jobs --remove`")?;
    Ok(Answer::Job(row.into()))
}

impl Departure<'_> {
    async fn of_running(&mut self, mut processes: Processes, dry_run: bool) -> Result<JobRow> {
        let _pin = Pin::new(self.jobs, &processes.roots)?;
        let row = JobRow { uid: processes.uid, command: processes.command.clone(), ..JobRow::default() };
        if dry_run && processes.moved(self.jobs).is_some() {
            let note = Some("it has moved, and can be examined only after it has come home".into());
            return Ok(JobRow { state: JobState::Moving, note, ..self.outcome(row, None) });
        }
        let mut hold = Hold::default();
        for root in &processes.roots {
            hold = hold.and(&self.jobs.node.config, *root).await;
        }
        ensure!(
            hold.far_bytes == 0,
            "the job has borrowed {} and could not resume here: save it with `mosixctl checkpoint`, and restore it on a larger node",
            mosix_wire::format::bytes(hold.far_bytes)
        );
        let mut attempt = 1;
        let target = loop {
            match self.prepare(&mut processes, dry_run).await {
                Err(error) if peers::is_transient(&error) && attempt < MAX_ATTEMPTS => tokio::time::sleep(PAUSE * attempt).await,
                result => break result?,
            }
            attempt += 1;
        };
        if !dry_run {
            self.commit(target.as_deref(), &processes.members).await?;
        }
        Ok(self.outcome(row, target))
    }

    async fn of_parked(&mut self, dry_run: bool) -> Result<JobRow> {
        let Job { folder, record } = self.job()?.clone();
        let Goal::Handover { to, take } = &self.goal else { bail!("job {} is parked already", record.name) };
        ensure!(take.is_empty() && record.taken.is_empty(), "a parked job cannot take directories along: resume it first");
        let (layout, time_ms) = blocking(&folder, |folder| Ok((Layout::load(&folder)?, Layout::time_ms(&folder)?))).await?;
        if let Some(file) = layout.archives.iter().find(|archive| !archive.is_directory()) {
            bail!("job {} uses {}, and only whole directories can be taken along", record.name, file.path.display());
        }
        let target = handover::choose(self.jobs, to.as_deref(), &layout, &layout.archived()).await?;
        if !dry_run {
            self.job()?.record.taken =
                layout.archived().into_iter().map(|dir| Taken { dir, time_ms, node: self.jobs.node.config.name.clone() }).collect();
            self.commit(Some(&target), &[]).await?;
        }
        Ok(self.outcome(JobRow { uid: record.uid, command: record.command, ..JobRow::default() }, Some(target)))
    }

    fn job(&mut self) -> Result<&mut Job> {
        self.job.as_mut().map(|(job, _)| job).context("the job has no record")
    }

    fn outcome(&self, row: JobRow, target: Option<String>) -> JobRow {
        let row = JobRow { job: self.job.as_ref().map(|(job, _)| job.record.name.clone()), ..row };
        match target {
            Some(home) => JobRow { node: home.clone(), home, ..row },
            None => JobRow { state: JobState::Parked, ..list::located(self.jobs, row) },
        }
    }

    async fn plan(&self, processes: &Processes) -> Result<Plan> {
        let ((place, roots), uid) = (processes.inside(), self.caller.uid);
        let mut order = Order { roots, take: None, limit_bytes: blocking(&self.jobs.disk, move |disk| disk.room(uid)).await? };
        let layout = Layout { features: self.jobs.scheduler.features, ..tasks::run(place, Task::Examine(order.clone())).await? };
        self.caller.expect_owner(layout.uid)?;
        order.room_after(&layout)?;
        let Goal::Handover { to, take } = &self.goal else {
            return blocking(&self.jobs.disk, |disk| disk.expect_persistent()).await.map(|()| Plan { layout, order, target: None });
        };
        let earlier = self.job.iter().flat_map(|(job, _)| &job.record.taken).map(|taken| &taken.dir).filter(|dir| dir.exists());
        let take = blocking(&(earlier.chain(take).cloned().collect(), layout.uid), |(dirs, uid)| own_directories(dirs, uid)).await?;
        let target = handover::choose(self.jobs, to.as_deref(), &layout, order.take.insert(take)).await?;
        Ok(Plan { layout, order, target: Some(target) })
    }

    /// Leaves the job frozen, with complete images. Returns the node that is to get it.
    async fn prepare(&mut self, processes: &mut Processes, dry_run: bool) -> Result<Option<String>> {
        let jobs = self.jobs;
        processes.bring_home(jobs, self.caller).await?;
        let Plan { layout, order, target } = self.plan(processes).await?;
        if dry_run {
            return Ok(target);
        }
        if self.job.is_none() {
            let name = blocking(&jobs.disk, |disk| disk.new_name()).await?;
            let (claim, record) = (jobs.claim(&name)?, new_record(name, processes, &layout));
            self.job = Some((blocking(&jobs.disk, |disk| disk.create(record)).await?, claim));
        }
        let job = self.job()?;
        if *job.state() == State::New {
            blocking(job, |job| job.clear()).await?;
            job.record.roots.clone_from(&order.roots);
        }
        match tasks::run::<Layout>(processes.inside().0, Task::Save(tasks::site(jobs)?, job.folder.clone(), order.clone())).await {
            Ok(saved) => job.record.streams = saved.ends.iter().map(|end| end.stream).collect(),
            Err(error) => return tasks::settle(jobs, job).await.and(Err(error)),
        }
        for dir in order.take.into_iter().flatten() {
            if job.record.taken.iter().all(|taken| taken.dir != dir) {
                job.record.taken.push(Taken { dir, time_ms: now_ms(), node: jobs.node.config.name.clone() });
            }
        }
        Ok(target)
    }

    /// Gives the `members` up for the images.
    async fn commit(&mut self, target: Option<&str>, members: &[i32]) -> Result<()> {
        let resumes_after = match self.goal {
            Goal::Park { until_boot } => until_boot.then(store::boot),
            Goal::Handover { .. } => (!members.is_empty()).then(upkeep::at_once),
        };
        let (jobs, job) = (self.jobs, self.job()?);
        let record = Record { ledger: job.record.ledger.commit(target), resumes_after, error: None, ..job.record.clone() };
        let committed = Job { record, ..job.clone() };
        let committing = async {
            let stream = match target {
                Some(target) => Some(handover::offer(jobs, &committed, target).await?),
                None => None,
            };
            FailPoint::Accepted.reach();
            protection::suspend(jobs, job, members, target).await?;
            blocking(&job.folder, |folder| Frozen::load(&folder)?.map_or(Ok(()), |frozen| frozen.expect_untouched())).await?;
            committed.store().await.map(|()| stream)
        };
        let stream = match committing.await {
            Ok(stream) => stream,
            Err(error) => {
                tasks::settle(jobs, job).await?;
                protection::resume(jobs, job).await;
                return Err(error);
            }
        };
        *job = committed;
        FailPoint::Committed.reach();
        tasks::settle(jobs, job).await?;
        match target.zip(stream) {
            Some((target, stream)) => handover::complete(jobs, job, target, stream).await?,
            None => jobs.note(&job.record.name, "is parked"),
        }
        Ok(())
    }
}

fn new_record(name: String, processes: &Processes, layout: &Layout) -> Record {
    Record {
        version: store::VERSION,
        name,
        created_ms: now_ms(),
        uid: layout.uid,
        gid: layout.gid,
        command: processes.command.clone(),
        roots: Vec::new(),
        streams: Vec::new(),
        taken: Vec::new(),
        ledger: Ledger { epoch: 0, state: State::New },
        resumes_after: None,
        error: None,
    }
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
