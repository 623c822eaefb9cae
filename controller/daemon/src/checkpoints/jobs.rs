//! Whom to save, and when: pure functions, and a file that outlives the daemon.

use std::path::Path;

use anyhow::Result;
use mosix_api::stored::node::{PeriodicJob, PeriodicJobs, VERSION};

use crate::state_file;

/// What is left of the disk space of a user for the checkpoints of one of his processes.
pub(super) fn left_for(jobs: &[PeriodicJob], uid: u32, pid: i32, all_bytes: u64) -> u64 {
    let others = jobs.iter().filter(|job| job.uid == uid && job.plan.pid != pid);
    let used = others.filter_map(|job| Some(job.last?.bytes.saturating_mul(job.plan.keep.into()))).fold(0, u64::saturating_add);
    if uid == 0 { u64::MAX } else { all_bytes.saturating_sub(used) }
}

pub(super) fn to_store(boot: &str, jobs: &[PeriodicJob]) -> PeriodicJobs {
    PeriodicJobs { version: VERSION, boot: boot.to_owned(), jobs: jobs.to_vec() }
}

/// What the daemon before has written. Of an earlier run of the machine those are left that are to go on: they are lost.
///
/// # Errors
/// As [`state_file::load`].
pub(super) fn load(path: &Path, boot: &str) -> Result<Vec<PeriodicJob>> {
    let Some(kept) = state_file::load::<PeriodicJobs>(path, VERSION)? else { return Ok(Vec::new()) };
    let is_lost = kept.boot != boot;
    let jobs = kept.jobs.into_iter().filter(|job| !is_lost || job.plan.restart || job.kept_until_ms.is_some());
    Ok(jobs.map(|job| PeriodicJob { is_lost: is_lost && job.kept_until_ms.is_none(), ..job }).collect())
}

#[cfg(test)]
mod tests {
    use mosix_api::checkpoint::{Last, Plan};
    use mosix_api::stored::node::Process;

    use super::*;

    fn job(pid: i32, restart: bool) -> PeriodicJob {
        let plan = Plan { pid, dir: "/saved".into(), every_s: 600, keep: 2, max_mib: None, copy_to: None, restart, cut_files: false };
        let process = Process { pid: pid.unsigned_abs(), started_ns: 5, name: "x".into() };
        PeriodicJob {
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
        let jobs = [PeriodicJob { last, ..job(7, true) }, PeriodicJob { last, uid: 5, ..job(8, true) }, job(9, true)];
        assert_eq!([7, 9].map(|pid| left_for(&jobs, 1000, pid, 500)), [500, 300]);
        assert_eq!((left_for(&jobs, 1000, 9, 50), left_for(&jobs, 0, 9, 50)), (0, u64::MAX));
    }

    #[test]
    fn a_restart_of_the_daemon_keeps_all_and_one_of_the_machine_those_that_go_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checkpoints.json");
        assert_eq!(load(&path, "a").unwrap(), []);
        let killed = PeriodicJob { kept_until_ms: Some(5), ..job(9, true) };
        let jobs = [job(7, false), job(8, true), killed.clone()];
        state_file::save(&path, &to_store("a", &jobs)).unwrap();
        assert_eq!(load(&path, "a").unwrap(), jobs);
        assert_eq!(load(&path, "b").unwrap(), [PeriodicJob { is_lost: true, ..job(8, true) }, killed]);
    }
}
