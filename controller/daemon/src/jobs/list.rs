//! Describes jobs.

use anyhow::{Result, ensure};
use mosix_api::jobs::{Answer, JobRow, JobState};
use mosix_api::stored::ledger::State;
use mosix_keeper::layout;
use mosix_scheduler::Migrator as _;
use mosix_sys::procfs;

use super::condition::Condition;
use super::disk::{Damaged, Job, first_process};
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
    let record = &job.record;
    let (condition, progress) = Condition::read(job, output_limit)?;
    Ok(JobRow {
        job: Some(record.name.clone()),
        uid: record.uid,
        command: record.command.clone(),
        program: record.program.clone(),
        pid: first_process(&job.folder),
        state: condition.state(),
        note: condition.note(job),
        status: job.status(&progress),
        statuses: progress.statuses.iter().map(|(pid, status)| (pid.to_string(), *status)).collect(),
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
        match row(jobs, job).await {
            Ok(row) => rows.push(row),
            Err(error) => {
                let damaged = Damaged { name: job.record.name.clone(), folder: job.folder.clone(), cause: format!("{error:#}") };
                rows.push(located(jobs, JobRow { uid: job.record.uid, command: job.record.command.clone(), ..damaged_row(&damaged) }));
            }
        }
    }
    Ok(rows)
}

fn damaged_row(Damaged { name, folder, cause }: &Damaged) -> JobRow {
    let note = format!("its files are damaged: {cause}. Root can repair or delete {}", folder.0.display());
    JobRow { job: Some(name.clone()), pid: first_process(folder), state: JobState::Lost, note: Some(note), ..JobRow::default() }
}

/// Jobs without a readable record. All users see those whose processes and images do not show the owner.
async fn damaged(jobs: &Jobs, caller: Caller) -> Result<Vec<JobRow>> {
    let describe = |job: &Damaged| (damaged_row(job), layout::load(&job.folder).ok().map(|layout| layout.uid));
    let found: Vec<_> = blocking(&jobs.disk, move |disk| Ok(disk.scan().1.iter().map(describe).collect())).await?;
    let visible = found.into_iter().filter_map(|(row, saved_owner)| {
        let owner = saved_owner.or_else(|| jobs.shims.owner(row.pid?));
        owner.is_none_or(|owner| caller.may_use(owner)).then(|| located(jobs, JobRow { uid: owner.unwrap_or(0), ..row }))
    });
    Ok(visible.collect())
}

/// Jobs with a record, and groups that run on other nodes.
pub(crate) async fn list(jobs: &Jobs, caller: Caller) -> Result<Answer> {
    let mut rows = named(jobs, caller, Job::is_here).await?;
    rows.extend(damaged(jobs, caller).await?);
    for (pid, process) in jobs.shims.processes().iter().filter(|(pid, it)| it.root == **pid && it.node != jobs.node.id()) {
        if caller.may_use(process.uid) && rows.iter().all(|row| row.pid != Some(*pid)) {
            let (command, program) = (process.comm.clone(), process.comm.clone());
            rows.push(located(jobs, JobRow { uid: process.uid, command, program, pid: Some(*pid), ..JobRow::default() }));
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
    own.extend(damaged(jobs, caller).await?.into_iter().filter(|row| row.pid.is_some()));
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
        command: format!("{} of memory", mosix_api::format::bytes(lent_bytes)),
        home: "other nodes".into(),
        node: home.clone(),
        note: Some("its borrowers have no other place for it".into()),
        ..JobRow::default()
    });
    Ok(Answer::Survey { jobs: own, guests: guests.chain(lent).collect() })
}
