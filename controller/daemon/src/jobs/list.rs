//! Describes jobs.

use anyhow::{Result, ensure};
use mosix_keeper::store::State;
use mosix_keeper::store::output::{Log, delivered};
use mosix_scheduler::Migrator as _;
use mosix_sys::procfs;
use mosix_wire::jobs::{Answer, JobRow, JobState};

use super::disk::Job;
use super::{Caller, Jobs, blocking, tasks};

/// A job with a record.
pub(super) async fn row(jobs: &Jobs, job: &Job) -> Result<JobRow> {
    let limit = tasks::output_bytes(jobs);
    let (mut row, is_current) =
        blocking(job, move |job| Ok((stored_row(&job, limit)?, job.folder.record()?.is_some_and(|now| now.ledger == job.record.ledger))))
            .await?;
    if row.state != JobState::Ended && (!is_current || jobs.is_busy(&job.record.name)) {
        (row.state, row.note) = (JobState::Moving, None);
    }
    Ok(located(jobs, row))
}

fn stored_row(job: &Job, output_limit: u64) -> Result<JobRow> {
    // In this order: a keeper stores the statuses before it exits.
    let (record, has_keeper, statuses) = (&job.record, job.folder.has_keeper(), job.folder.progress()?.statuses);
    let status = record.roots.iter().map(|root| statuses.get(root).copied()).collect::<Option<Vec<_>>>().and_then(|mut all| all.pop());
    let (state, note) = match job.state() {
        State::Running if status.is_some() => (JobState::Ended, None),
        State::Running if has_keeper => {
            let log = Log::open(&job.folder)?;
            let is_full = log.end - log.start >= output_limit && delivered(&job.folder) < log.end;
            (JobState::Running, is_full.then(|| "it waits until `mosixctl attach` reads its output".into()))
        }
        State::Running if job.folder.images().exists() => {
            (JobState::Lost, Some("its keeper died while it resumed: `mosixctl resume --force` starts it from its images".into()))
        }
        State::Running => (JobState::Lost, Some("its keeper was killed, or the machine went down without a drain".into())),
        State::Parked => {
            (JobState::Parked, record.error.clone().or(record.resumes_after.as_ref().map(|_| "until the next boot, or `node open`".into())))
        }
        State::Leaving(node) => (JobState::Moving, Some(format!("{node} has not confirmed the handover"))),
        _ => (JobState::Moving, None),
    };
    let children = job.keeper().and_then(|keeper| procfs::leader_text(keeper, "children").ok()).unwrap_or_default();
    Ok(JobRow {
        job: Some(record.name.clone()),
        uid: record.uid,
        command: record.command.clone(),
        pid: procfs::list(&children).min(),
        state,
        note,
        status,
        statuses: statuses.iter().map(|(pid, status)| (pid.to_string(), *status)).collect(),
        streams: record.streams.clone(),
        taken: record.taken.clone(),
        ..JobRow::default()
    })
}

/// Fills in its nodes.
pub(super) fn located(jobs: &Jobs, row: JobRow) -> JobRow {
    let node = row.pid.and_then(|pid| Some(jobs.shims.processes().get(&pid)?.node)).unwrap_or(jobs.node.id());
    JobRow { home: jobs.node.config.name.clone(), node: jobs.node.name_of(node), ..row }
}

async fn named(jobs: &Jobs, caller: Caller, is_listed: fn(&Job) -> bool) -> Result<Vec<JobRow>> {
    let mut rows = Vec::new();
    let listed: Vec<Job> = blocking(&jobs.disk, move |disk| Ok(disk.all().into_iter().filter(is_listed).collect())).await?;
    for job in listed.iter().filter(|job| caller.may_use(job.record.uid)) {
        rows.push(row(jobs, job).await?);
    }
    Ok(rows)
}

/// Jobs with a record, and groups that run on other nodes.
pub(crate) async fn list(jobs: &Jobs, caller: Caller) -> Result<Answer> {
    let mut rows = named(jobs, caller, Job::is_here).await?;
    for (pid, process) in jobs.shims.processes().iter().filter(|(pid, it)| it.root == **pid && it.node != jobs.node.id()) {
        if caller.may_use(process.uid) && rows.iter().all(|row| row.pid != Some(*pid)) {
            rows.push(located(jobs, JobRow { uid: process.uid, command: process.comm.clone(), pid: Some(*pid), ..JobRow::default() }));
        }
    }
    Ok(Answer::Jobs(rows))
}

/// What a reboot would end. The memory that the node lends counts as a guest without a PID.
pub(crate) async fn survey(jobs: &Jobs, caller: Caller, lent_bytes: u64) -> Result<Answer> {
    ensure!(caller.uid == 0, "only root may drain a node");
    let home = &jobs.node.config.name;
    let mut own = super::drain::census::unnamed(jobs, caller).await?;
    // An arriving job may have been accepted just before the node was closed.
    let recorded = named(jobs, caller, |job| job.is_here() || *job.state() == State::Arriving).await?;
    own.extend(recorded.into_iter().filter(|row| row.pid.is_some() || row.state == JobState::Moving && row.note.is_none()));
    own.extend(named(jobs, caller, Job::has_results_at_risk).await?.into_iter().filter(|row| row.state != JobState::Moving));
    let guests = jobs.shims.guests();
    let guests = guests.values().filter(|guest| guest.home != *home).map(|guest| JobRow {
        uid: guest.outer_pid.and_then(|pid| jobs.shims.owner(pid)).unwrap_or(0),
        command: guest.outer_pid.and_then(|pid| procfs::text(pid, "comm").ok()).unwrap_or_default().trim_end().to_owned(),
        home: guest.home.clone(),
        node: home.clone(),
        pid: guest.outer_pid.and_then(procfs::innermost_pid),
        ..JobRow::default()
    });
    let lent = (lent_bytes > 0).then(|| JobRow {
        command: format!("{} of memory", mosix_wire::format::bytes(lent_bytes)),
        home: "other nodes".into(),
        node: home.clone(),
        note: Some("its borrowers have no other place for it".into()),
        ..JobRow::default()
    });
    Ok(Answer::Survey { jobs: own, guests: guests.chain(lent).collect() })
}
