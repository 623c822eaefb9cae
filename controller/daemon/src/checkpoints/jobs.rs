//! Whom to save, and when: pure functions, and a file that outlives the daemon.

use std::path::Path;

use anyhow::Result;
use mosix_api::checkpoint::{Last, Plan, PlanRow};
use mosix_scheduler::process::Process;
use serde::{Deserialize, Serialize};

use crate::state_file;

/// Of the file. It rises when an older daemon would misunderstand the content.
const VERSION: u32 = 1;
/// After a failure it is tried again so soon, or after the usual time if that is shorter.
const AGAIN_MS: u64 = 60_000;

/// A process that is saved again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) plan: Plan,
    pub(super) process: Process,
    /// Who wants it.
    pub(super) uid: u32,
    pub(super) last: Option<Last>,
    /// Why there was none since.
    pub(super) error: Option<String>,
    /// Why the other node does not have it.
    #[serde(default)]
    pub(super) not_copied: Option<String>,
    /// Time of the last attempt, in ms since 1970.
    pub(super) tried_ms: u64,
    /// It has ended with the node where it was, and is to go on.
    #[serde(skip)]
    pub(super) is_lost: bool,
    /// Its status as wait(2) tells it, if a sample has shown its end.
    #[serde(skip)]
    pub(super) status: Option<u32>,
    /// It has ended, and perhaps not by itself: until this time its checkpoints are kept, in ms since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) kept_until_ms: Option<u64>,
}

impl Job {
    /// A process whose first checkpoint is due.
    pub(super) fn new(plan: Plan, process: Process, uid: u32) -> Self {
        Self {
            plan,
            process,
            uid,
            last: None,
            error: None,
            not_copied: None,
            tried_ms: 0,
            is_lost: false,
            status: None,
            kept_until_ms: None,
        }
    }

    /// Whether it is to be saved again.
    pub(super) fn is_active(&self) -> bool {
        !self.is_lost && self.kept_until_ms.is_none()
    }

    /// How it has ended, unless it is known to have called exit(2).
    pub(super) fn bad_end(&self) -> Option<String> {
        match self.status.map(|status| status & 0x7f) {
            Some(0) => None,
            Some(signal) => Some(format!("the process was killed by signal {signal}")),
            None => Some("the process has exited with an unknown status".to_owned()),
        }
    }

    /// Time of the next checkpoint. If the clock was set back it is not later than usual.
    pub(super) fn due_ms(&self, now_ms: u64) -> u64 {
        let every_ms = self.plan.every_s.saturating_mul(1000);
        let pause_ms = if self.error.is_some() { every_ms.min(AGAIN_MS) } else { every_ms };
        self.tried_ms.min(now_ms).saturating_add(pause_ms)
    }

    pub(super) fn row(&self) -> PlanRow {
        PlanRow {
            plan: self.plan.clone(),
            command: self.process.name.clone(),
            last: self.last,
            error: self.error.clone().or(self.not_copied.clone()),
        }
    }
}

/// What is left of the disk space of a user for the checkpoints of one of his processes.
pub(super) fn left_for(jobs: &[Job], uid: u32, pid: i32, all_bytes: u64) -> u64 {
    let others = jobs.iter().filter(|job| job.uid == uid && job.plan.pid != pid);
    let used = others.filter_map(|job| Some(job.last?.bytes.saturating_mul(job.plan.keep.into()))).fold(0, u64::saturating_add);
    if uid == 0 { u64::MAX } else { all_bytes.saturating_sub(used) }
}

/// The file's content.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Kept {
    version: u32,
    /// Run of the machine to which process numbers belong.
    boot: String,
    jobs: Vec<Job>,
}

impl Kept {
    pub(super) fn new(boot: &str, jobs: &[Job]) -> Self {
        Self { version: VERSION, boot: boot.to_owned(), jobs: jobs.to_vec() }
    }

    /// What the daemon before has written. Of an earlier run of the machine those are left that are to go on: they are lost.
    ///
    /// # Errors
    /// As [`state_file::load`].
    pub(super) fn load(path: &Path, boot: &str) -> Result<Vec<Job>> {
        let Some(kept) = state_file::load::<Self>(path, VERSION)? else { return Ok(Vec::new()) };
        let is_lost = kept.boot != boot;
        let jobs = kept.jobs.into_iter().filter(|job| !is_lost || job.plan.restart || job.kept_until_ms.is_some());
        Ok(jobs.map(|job| Job { is_lost: is_lost && job.kept_until_ms.is_none(), ..job }).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(pid: i32, restart: bool) -> Job {
        let plan = Plan { pid, dir: "/saved".into(), every_s: 600, keep: 2, max_mib: None, copy_to: None, restart, cut_files: false };
        let process = Process { pid: pid.unsigned_abs(), started_ns: 5, name: "x".into() };
        Job {
            plan,
            process,
            uid: 1000,
            last: None,
            error: None,
            not_copied: None,
            tried_ms: 1_000_000,
            is_lost: false,
            status: None,
            kept_until_ms: None,
        }
    }

    #[test]
    fn the_next_one_is_due_in_time_whatever_the_clock_does() {
        let mut job = job(7, false);
        assert_eq!(job.due_ms(1_000_000), 1_600_000);
        assert_eq!(job.due_ms(10_000), 610_000, "set back");
        job.not_copied = Some("the other node is down".into());
        assert_eq!(job.due_ms(1_000_000), 1_600_000, "it has been saved");
        job.error = Some("the disk is full".into());
        assert_eq!(job.due_ms(1_000_000), 1_060_000);
        job.plan.every_s = 10;
        assert_eq!(job.due_ms(1_000_000), 1_010_000);
    }

    #[test]
    fn a_users_processes_share_his_space() {
        let last = Some(Last { number: 1, time_ms: 0, bytes: 100 });
        let jobs = [Job { last, ..job(7, true) }, Job { last, uid: 5, ..job(8, true) }, job(9, true)];
        assert_eq!([7, 9].map(|pid| left_for(&jobs, 1000, pid, 500)), [500, 300]);
        assert_eq!((left_for(&jobs, 1000, 9, 50), left_for(&jobs, 0, 9, 50)), (0, u64::MAX));
    }

    #[test]
    fn a_restart_of_the_daemon_keeps_all_and_one_of_the_machine_those_that_go_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checkpoints.json");
        assert_eq!(Kept::load(&path, "a").unwrap(), []);
        let killed = Job { kept_until_ms: Some(5), ..job(9, true) };
        let jobs = [job(7, false), job(8, true), killed.clone()];
        state_file::save(&path, &Kept::new("a", &jobs)).unwrap();
        assert_eq!(Kept::load(&path, "a").unwrap(), jobs);
        assert_eq!(Kept::load(&path, "b").unwrap(), [Job { is_lost: true, ..job(8, true) }, killed]);
    }
}
