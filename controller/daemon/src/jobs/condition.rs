//! Whether a job makes progress, and why not.

use anyhow::Result;
use mosix_api::jobs::JobState;
use mosix_api::stored::job::Progress;
use mosix_api::stored::ledger::State;
use mosix_keeper::store::output::{Log, delivered};

use super::disk::Job;

/// A finer [`JobState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Running,
    WaitsForReader,
    WaitsForDisk,
    Parked,
    CannotResume,
    Moving,
    Unconfirmed,
    Ended,
    Lost,
    Damaged,
}

impl Condition {
    /// Also returns the exit statuses on which the answer is based.
    pub(super) fn read(job: &Job, output_limit: u64) -> Result<(Self, Progress)> {
        // In this order: a keeper stores the statuses before it exits.
        let has_keeper = job.folder.has_keeper();
        let progress = job.folder.progress()?;
        let condition = match job.state() {
            State::Running if job.status(&progress).is_some() => Self::Ended,
            State::Running if !has_keeper && job.record.error.is_none() && super::start::is_due_again(job)? => Self::Moving,
            State::Running if !has_keeper => Self::Lost,
            State::Running if job.is_disk_full() => Self::WaitsForDisk,
            State::Running if is_log_full(job, output_limit)? => Self::WaitsForReader,
            State::Running => Self::Running,
            State::Parked if job.record.error.is_some() => Self::CannotResume,
            State::Parked => Self::Parked,
            State::Leaving(_) => Self::Unconfirmed,
            _ => Self::Moving,
        };
        Ok((condition, progress))
    }

    pub(super) fn state(self) -> JobState {
        match self {
            Self::Running | Self::WaitsForReader | Self::WaitsForDisk => JobState::Running,
            Self::Parked | Self::CannotResume => JobState::Parked,
            Self::Moving | Self::Unconfirmed => JobState::Moving,
            Self::Ended => JobState::Ended,
            Self::Lost | Self::Damaged => JobState::Lost,
        }
    }

    /// The explanation in `mosixctl jobs`.
    pub(super) fn note(self, job: &Job) -> Option<String> {
        let note = match (self, job.state()) {
            (Self::WaitsForReader, _) => "it waits until `mosixctl attach` reads its output",
            (Self::WaitsForDisk, _) => "the disk of `jobs.dir` is full: the job's output and exit status wait until there is space",
            (Self::Parked, _) if job.record.resumes_after.is_some() => "until the next boot, or `node open`",
            (Self::CannotResume, _) => job.record.error.as_deref()?,
            (Self::Unconfirmed, State::Leaving(node)) => &format!("{node} has not confirmed the handover"),
            (Self::Moving, State::Running) => "it is about to start again",
            (Self::Lost, _) if job.record.error.is_some() => job.record.error.as_deref()?,
            (Self::Lost, _) if job.folder.images().exists() => {
                "its keeper died while it resumed: `mosixctl resume --force` starts it from its images"
            }
            (Self::Lost, _) => "its keeper was killed, or the machine went down without a drain",
            _ => return None,
        };
        Some(note.to_owned())
    }
}

fn is_log_full(job: &Job, limit: u64) -> Result<bool> {
    let log = Log::open(&job.folder)?;
    Ok(log.end - log.start >= limit && delivered(&job.folder) < log.end)
}
