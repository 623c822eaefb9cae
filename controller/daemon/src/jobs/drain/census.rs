//! Finds the work that a reboot of this node would end.

use anyhow::Result;
use mosix_api::jobs::JobRow;
use mosix_api::stored::ledger::State;
use mosix_eligibility::batch;
use mosix_keeper::scope::{Table, command};

use crate::jobs::gather::{self, Anchor};
use crate::jobs::{Caller, Jobs, blocking, list};

const UNSAVABLE_SHELL: &str = "this shell may have further commands to run, and cannot be saved while it waits for sudo, su or mosixctl. \
    If it has none, use --force";

/// A job with processes.
pub(super) struct Found {
    pub(super) row: JobRow,
    /// `None` if it cannot be saved. The row's note then says why.
    pub(super) anchor: Option<Anchor>,
    pub(super) roots: Vec<i32>,
}

/// The jobs without a keeper.
pub(in crate::jobs) async fn unnamed(jobs: &Jobs, caller: Caller) -> Result<Vec<JobRow>> {
    Ok(take(jobs, caller, Vec::new()).await?.into_iter().map(|found| found.row).filter(|row| row.job.is_none()).collect())
}

/// The roots in `known` remain jobs, although the drain has stopped them and changed their cgroup.
pub(super) async fn take(jobs: &Jobs, caller: Caller, known: Vec<i32>) -> Result<Vec<Found>> {
    let (min_uid, moved) = (jobs.node.config.automatic.min_uid, gather::have_moved(jobs));
    let found = blocking(&jobs.disk, move |disk| {
        let mut table = Table::read(caller.pid)?;
        known.iter().for_each(|root| table.include_shell(*root));
        let unsavable = table.include_busy_shells(min_uid);
        let describe = |roots: Vec<i32>, anchor, row| {
            let pid = *roots.first()?;
            Some(Found { row: JobRow { uid: table.owner(pid)?, command: command(&roots), pid: Some(pid), ..row }, anchor, roots })
        };
        let mut found = Vec::new();
        for shell in unsavable {
            found.extend(describe(vec![shell], None, JobRow { note: Some(UNSAVABLE_SHELL.into()), ..JobRow::default() }));
        }
        for roots in table.jobs(min_uid, &[moved, known].concat()) {
            let system = roots.iter().find_map(|root| batch::system_of(*root));
            let anchor = roots.first().copied().map(Anchor::Root).filter(|_| system.is_none());
            let note = system.map(|system| format!("it belongs to {system}, and would resume outside of it: drain the node there first"));
            found.extend(describe(roots, anchor, JobRow { note, ..JobRow::default() }));
        }
        for job in disk.live().into_iter().filter(|job| *job.state() == State::Running) {
            let Some(keeper) = job.keeper() else { continue };
            let row = JobRow { job: Some(job.record.name), ..JobRow::default() };
            found.extend(describe(table.children(keeper), Some(Anchor::Keeper(keeper)), row));
        }
        Ok(found)
    });
    Ok(found.await?.into_iter().map(|found| Found { row: list::located(jobs, found.row), ..found }).collect())
}

/// Whether two rows are of the same job.
pub(super) fn is_same(one: &JobRow, other: &JobRow) -> bool {
    one.job == other.job && (one.job.is_some() || one.pid == other.pid)
}
