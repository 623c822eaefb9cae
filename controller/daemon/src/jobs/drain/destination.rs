//! Whether a drain hands a job over. Its user has not asked for that, so nothing that the job does later may depend on the node.

use anyhow::{Result, ensure};
use mosix_keeper::layout;

use crate::jobs::saving::Saving;
use crate::jobs::{Jobs, blocking, handover};

/// The node that is to get the job with this index, or the reason for parking it.
pub(super) async fn choose(jobs: &Jobs, all: &[Saving<'_>], index: usize) -> Result<String> {
    expect_independent(all, index)?;
    let (layout, pids) = (&all[index].examination.layout, all[index].processes.members.clone());
    // This spares most jobs the search.
    handover::choose(jobs, None, layout, &[]).await?;
    let layout = blocking(layout, move |mut layout| layout::add_writable_directories(&mut layout, &pids).map(|()| layout)).await?;
    handover::choose(jobs, None, &layout, &[]).await
}

pub(super) fn expect_independent(all: &[Saving<'_>], index: usize) -> Result<()> {
    let job = &all[index].examination;
    ensure!(!job.has_shell(), "its shell may have further commands to run");
    let has_taken = all[index].record().is_some_and(|record| !record.taken.is_empty());
    ensure!(!has_taken && job.layout.archives.is_empty(), "it has directories of its own on this node");
    // Any job may connect to a local server later.
    let mut others = all[..index].iter().chain(&all[index + 1..]).map(|other| &other.examination);
    ensure!(!others.any(|other| other.is_tied_to(job) || other.layout.has_network), "it may depend on another job of this node");
    Ok(())
}
