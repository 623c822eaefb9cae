//! Takes periodic checkpoints out of service while their process is parked or handed over, and puts them back.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mosix_api::checkpoint::Plan;
use mosix_api::stored::node::Schedule;
use mosix_scheduler::process;
use mosix_sys::procfs::innermost_pid;

use super::{Checkpoints, MAX_JOBS, PeriodicJob, remove_own};

/// Time for which `status` names a job whose checkpoints could not continue.
const REPORT_TIME: Duration = Duration::from_secs(24 * 3600);

fn is_among(job: &PeriodicJob, pids: &[i32]) -> bool {
    pids.contains(&job.plan.pid) && job.kept_until_ms.is_none() && process::lives(&job.process)
}

impl Checkpoints {
    /// The schedules of these processes.
    pub(crate) fn schedules(&self, pids: &[i32]) -> Vec<Schedule> {
        let schedule = |job: &PeriodicJob| {
            let mut plan = job.plan.clone();
            plan.pid = innermost_pid(plan.pid)?;
            if plan.dir.starts_with(&self.base) {
                plan.dir = PathBuf::new();
            }
            Some(Schedule { plan, original: job.process.clone(), uid: job.uid })
        };
        self.jobs.borrow().iter().filter(|job| is_among(job, pids)).filter_map(schedule).collect()
    }

    /// Ends the periodic checkpoints of these processes. After a success no daemon restarts one of them, even after a reboot.
    pub(crate) async fn withdraw(&self, pids: &[i32]) -> Result<()> {
        let withdrawn: Vec<PeriodicJob> = self.jobs.borrow_mut().extract_if(.., |job| is_among(job, pids)).collect();
        if !withdrawn.is_empty() {
            self.save().await?;
        }
        for job in withdrawn {
            remove_own(self, &job.plan).await;
        }
        Ok(())
    }

    /// Applies a schedule to the process `pid`, unless that has one. The first checkpoint is due at once. Returns its directory.
    pub(crate) async fn reinstate(&self, schedule: Schedule, pid: i32) -> Result<PathBuf> {
        let process = process::with_pid(pid).with_context(|| format!("process {pid} has exited"))?;
        let mut plan = Plan { pid, ..schedule.plan };
        if plan.dir.as_os_str().is_empty() {
            plan.dir = self.default_dir(pid);
        }
        let dir = self.insert(PeriodicJob::new(plan, process, schedule.uid))?;
        self.changed.notify_one();
        self.save().await?;
        Ok(dir)
    }

    fn insert(&self, new: PeriodicJob) -> Result<PathBuf> {
        let mut jobs = self.jobs.borrow_mut();
        if let Some(known) = jobs.iter().find(|job| job.plan.pid == new.plan.pid || job.plan.dir == new.plan.dir) {
            ensure!(known.process == new.process, "{} has the checkpoints of another process", known.plan.dir.display());
            return Ok(known.plan.dir.clone());
        }
        ensure!(new.uid == 0 || jobs.len() < MAX_JOBS, "limit of {MAX_JOBS} periodic checkpoints reached");
        let dir = new.plan.dir.clone();
        jobs.push(new);
        Ok(dir)
    }

    /// Records for `status` whether the job with this name has lost its periodic checkpoints.
    pub(crate) fn set_discontinued(&self, name: &str, is_discontinued: bool) {
        let mut all = self.discontinued.borrow_mut();
        all.retain(|known, since| known != name && since.elapsed() < REPORT_TIME);
        if is_discontinued && all.len() < MAX_JOBS {
            all.insert(name.to_owned(), Instant::now());
        }
    }

    /// Names of the jobs that have lately lost their periodic checkpoints.
    pub(crate) fn discontinued(&self) -> Vec<String> {
        self.discontinued.borrow().iter().filter(|(_, since)| since.elapsed() < REPORT_TIME).map(|(name, _)| name.clone()).collect()
    }
}
