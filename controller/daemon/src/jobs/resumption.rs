//! Starts jobs from their images. Jobs that were saved together are all restored before any of them runs, so that each finds the others'
//! locks, sockets and PIDs. A job that cannot resume holds back those that are [tied](Examination::is_tied_to) to it.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;

use anyhow::{Result, bail, ensure};
use mosix_api::stored::job::Record;
use mosix_api::stored::ledger::{Ledger, State};
use mosix_criu::images::numbers_in;
use mosix_keeper::joint::{JointTask, Step};
use mosix_keeper::links::{self, Examination};
use mosix_keeper::restorer::skip_pids;
use mosix_keeper::{Place, keep, layout, save, store};
use mosix_sys::fail_point::FailPoint;

use super::disk::Job;
use super::tasks::{self, Running};
use super::{Claim, Jobs, blocking, protection};

/// A job in its images.
pub(super) struct Saved<'a> {
    job: Job,
    examination: Examination,
    /// Its files may have changed, and it does not wait for other jobs.
    force: bool,
    /// A restore in the node's PID namespace has failed.
    needs_namespace: bool,
    /// `None` if the caller has it.
    _claim: Option<Claim<'a>>,
}

impl<'a> Saved<'a> {
    pub(super) async fn load(job: &Job, claim: Option<Claim<'a>>) -> Result<Self> {
        let examination = blocking(&job.folder, |folder| Examination::load(&folder)).await?;
        Ok(Self { job: job.clone(), examination, force: false, needs_namespace: false, _claim: claim })
    }
}

/// Which of the jobs that were saved with a job resume with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Company {
    All,
    Tied,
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
    let result = resume_with(jobs, job, force, Company::Tied).await;
    if let Some(now) = jobs.disk.find(&name).await? {
        *job = now;
    }
    result?;
    ensure!(*job.state() == State::Running, "job {name} stays parked: {}", job.record.error.as_deref().unwrap_or_default());
    Ok(())
}

/// Resumes a parked and claimed job with its company. Returns the names of those that stay parked, whose records say why.
pub(super) async fn resume_with(jobs: &Jobs, job: &Job, force: bool, company: Company) -> Result<Vec<String>> {
    let first = match Saved::load(job, None).await {
        Ok(first) => Saved { force, ..first },
        Err(error) => return Ok(vec![stay_parked(jobs, job.clone(), format!("{error:#}")).await?]),
    };
    let mut others = saved_with(jobs, &first).await?;
    let mut all = take_tied(first, &mut others);
    all.extend(others.into_iter().filter(|_| company == Company::All));
    for saved in &all {
        if save::frozen(&saved.job.folder)?.is_some() {
            tasks::settle(jobs, &saved.job).await?;
        }
    }
    let mut stuck = Vec::new();
    let keepers = loop {
        let (index, error) = match hold(jobs, &mut all).await {
            Ok(keepers) => break keepers,
            Err(failure) => failure,
        };
        let failed = all.remove(index);
        let name = stay_parked(jobs, failed.job.clone(), format!("{error:#}")).await?;
        if !all.iter().any(|saved| saved.force) {
            for tied in take_tied(failed, &mut all).into_iter().skip(1) {
                let why = format!("it may depend on job {name}, which cannot resume. `resume --force` continues without that job");
                stuck.push(stay_parked(jobs, tied.job, why).await?);
            }
        }
        stuck.push(name);
    };
    release(jobs, all.iter_mut().map(|saved| &mut saved.job).collect(), keepers).await?;
    all.iter().for_each(|saved| jobs.note(&saved.job.record, "has resumed"));
    Ok(stuck)
}

/// Claims the other parked jobs that were saved with this one.
async fn saved_with<'a>(jobs: &'a Jobs, first: &Saved<'_>) -> Result<Vec<Saved<'a>>> {
    let mut found = Vec::new();
    for job in blocking(&jobs.disk, |disk| Ok(disk.live())).await? {
        let is_candidate = *job.state() == State::Parked && job.record.resumes_after.is_some() && job.record.name != first.job.record.name;
        if is_candidate && Saved::load(&job, None).await.is_ok_and(|other| other.examination.was_saved_with(&first.examination)) {
            let claim = jobs.claim(&job.record.name)?;
            if let Some(job) = jobs.disk.find(&job.record.name).await?.filter(|now| now.record.ledger == job.record.ledger) {
                found.push(Saved::load(&job, Some(claim)).await?);
            }
        }
    }
    Ok(found)
}

/// `first`, followed by those `others` that are tied to it, directly or through one another.
fn take_tied<'a>(first: Saved<'a>, others: &mut Vec<Saved<'a>>) -> Vec<Saved<'a>> {
    let mut tied = vec![first];
    while let Some(next) = others.iter().position(|other| tied.iter().any(|one| one.examination.is_tied_to(&other.examination))) {
        tied.push(others.remove(next));
    }
    tied
}

/// Records the reason, and returns the job's name.
async fn stay_parked(jobs: &Jobs, mut job: Job, why: String) -> Result<String> {
    if job.record.error.as_ref() != Some(&why) {
        jobs.note(&job.record, &format!("stays parked: {why}"));
        job.record.error = Some(why);
        job.store().await?;
    }
    Ok(job.record.name)
}

/// The index of a job that cannot be restored, and the reason.
type Failure = (usize, anyhow::Error);

/// Returns keepers that hold the restored jobs. Any process can take one of their PIDs meanwhile, so the last attempt is in a namespace.
pub(super) async fn hold(jobs: &Jobs, all: &mut [Saved<'_>]) -> Result<Vec<Running>, Failure> {
    loop {
        let (places, _namespaces) = places(jobs, all).await?;
        let mut keepers = start_keepers(jobs, all, &places).await?;
        keepers.iter_mut().for_each(|keeper| keeper.send(Step::Proceed));
        let mut failure = None;
        for (index, keeper) in keepers.iter_mut().enumerate() {
            failure = failure.or(keeper.answer::<()>().await.err().map(|error| (index, error)));
        }
        let Some((index, error)) = failure else { return Ok(keepers) };
        // A keeper that is not released kills its job, and exits.
        drop(keepers);
        for saved in all.iter() {
            let _ = blocking(&saved.job.folder, |folder| folder.lock("keeper").map(drop)).await;
        }
        if places[index] != Place::Node {
            return Err((index, error));
        }
        tracing::info!("job {} was not restored in the node's PID namespace: {error:#}", all[index].job.record.name);
        all[index].needs_namespace = true;
    }
}

/// Jobs that had one PID namespace get one again: the node's if all their PIDs are free. Also returns the tasks that hold new ones.
async fn places(jobs: &Jobs, all: &[Saved<'_>]) -> Result<(Vec<Place>, Vec<Running>), Failure> {
    let (mut places, mut namespaces, mut reserved) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (index, first) in all.iter().enumerate() {
        let is_neighbour = |other: &Saved<'_>| first.examination.shares_pids_with(&other.examination);
        if let Some(earlier) = all[..index].iter().position(is_neighbour) {
            places.push(places[earlier]);
            continue;
        }
        let group: Vec<&Saved<'_>> = all[index + 1..].iter().filter(|other| is_neighbour(other)).chain([first]).collect();
        let (place, namespace) = place(jobs, &group, &mut reserved).await.map_err(|error| (index, error))?;
        places.push(place);
        namespaces.extend(namespace);
    }
    Ok((places, namespaces))
}

/// `reserved` are the node's PIDs that other groups will get.
async fn place(jobs: &Jobs, group: &[&Saved<'_>], reserved: &mut BTreeSet<i32>) -> Result<(Place, Option<Running>)> {
    let layouts: Vec<_> = group.iter().map(|saved| saved.examination.layout.clone()).collect();
    let pids: BTreeSet<i32> = layouts.iter().flat_map(|layout| layout.pids.iter().copied()).collect();
    // CRIU also refuses to have the number of a saved group or session.
    let images: Vec<_> = group.iter().map(|saved| saved.job.folder.images()).collect();
    let highest = blocking(&images, |images| {
        // The keeper reports damaged images, for their job alone.
        let numbers: BTreeSet<i32> = images.iter().flat_map(|dir| numbers_in(dir).unwrap_or_default()).collect();
        skip_pids(&numbers).map(|()| numbers.last().copied().unwrap_or(1))
    });
    let highest = highest.await?;
    let are_free = blocking(&layouts, |layouts| Ok(layouts.iter().all(layout::are_pids_free))).await?;
    if are_free && reserved.is_disjoint(&pids) && !group.iter().any(|saved| saved.needs_namespace) {
        reserved.extend(pids);
        return Ok((Place::Node, None));
    }
    if group.len() == 1 {
        return Ok((Place::Isolated, None));
    }
    let mut init = Running::start(Place::Isolated, JointTask::Namespace(tasks::site(jobs)?, highest)).await?;
    Ok((Place::Beside(init.answer().await?), Some(init)))
}

/// Returns when the files of all jobs are in place. The keepers take turns, because jobs may have saved the same directory.
async fn start_keepers(jobs: &Jobs, all: &[Saved<'_>], places: &[Place]) -> Result<Vec<Running>, Failure> {
    let examinations: Vec<_> = all.iter().map(|saved| saved.examination.clone()).collect();
    let sockets = links::connect(&examinations).map_err(|error| (0, error))?;
    let mut keepers = Vec::new();
    for (index, Saved { job, force, .. }) in all.iter().enumerate() {
        let starting = async {
            jobs.sessions.open(job.record.uid).await;
            let order = keep::Order { epoch: job.record.ledger.epoch, force: *force };
            let sockets = sockets[index].iter().map(AsRawFd::as_raw_fd).collect();
            let mut keeper = Running::start(places[index], JointTask::Keep(tasks::site(jobs)?, job.folder.clone(), order, sockets)).await?;
            keeper.answer::<()>().await.map(|()| keeper)
        };
        keepers.push(starting.await.map_err(|error| (index, error))?);
    }
    Ok(keepers)
}

/// Lets all held jobs run, or none.
pub(super) async fn release(jobs: &Jobs, mut all: Vec<&mut Job>, mut keepers: Vec<Running>) -> Result<()> {
    for job in &mut all {
        let ledger = Ledger { state: State::Running, ..job.record.ledger };
        job.record = Record { ledger, resumes_after: None, error: None, ..job.record.clone() };
    }
    let records: Vec<_> = all.iter().map(|job| (job.folder.clone(), job.record.clone())).collect();
    blocking(&records, |records| store::commit(&records)).await?;
    FailPoint::Running.reach();
    jobs.watch();
    keepers.iter_mut().for_each(Running::close_input);
    let mut result = Ok(());
    for (job, mut keeper) in all.into_iter().zip(keepers) {
        result = result.and(keeper.answer().await);
        protection::resume(jobs, job).await;
    }
    result
}
