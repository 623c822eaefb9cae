//! Saves all jobs of this node, or none. They are parked in one commit, and those that have a [`destination`] are then handed over.

pub(super) mod census;
mod destination;

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, bail, ensure};
use census::{Found, is_same};
use mosix_api::drain::{Drain, Drained};
use mosix_api::format::bytes;
use mosix_api::jobs::{JobRow, JobState};
use mosix_keeper::store;
use mosix_policy::Stance;

use super::disk::Job;
use super::gather::Processes;
use super::saving::{self, Failures, Saving};
use super::{Caller, Jobs, blocking, departure, list};

/// Maximum number of attempts to find all jobs stopped.
const MAX_ROUNDS: usize = 100;
/// Jobs that start after this round are left to the next drain.
const LAST_CENSUS: usize = 50;

pub(crate) async fn drain(jobs: &Jobs, caller: Caller, options: Drain) -> Result<Drained> {
    ensure!(caller.uid == 0, "only root may drain a node");
    let _turn = jobs.draining.lock().await;
    // A job that is arriving or resuming has no processes yet.
    while !jobs.busy.borrow().is_empty() {
        jobs.changed.notified().await;
    }
    let mut draining = Draining { jobs, caller, options, rows: Vec::new(), savings: Vec::new(), report: Drained::default() };
    let result = draining.run().await;
    draining.thaw(|_| true).await;
    jobs.due.notify_one();
    result.map(|()| draining.report)
}

struct Draining<'a> {
    jobs: &'a Jobs,
    caller: Caller,
    options: Drain,
    /// Each of `savings` as it was found.
    rows: Vec<JobRow>,
    savings: Vec<Saving<'a>>,
    report: Drained,
}

impl<'a> Draining<'a> {
    async fn run(&mut self) -> Result<()> {
        self.enlist().await?;
        while let Err(failures) = saving::check_links(&mut self.savings).await {
            self.set_back(failures).await;
        }
        self.check_room().await?;
        if !self.options.dry_run && !self.report.at_risk.is_empty() {
            // Some may have failed because they have ended.
            self.enlist().await?;
        }
        if self.gives_up() {
            return Ok(());
        }
        let mut destinations = BTreeMap::new();
        for (index, row) in self.rows.iter().enumerate().filter(|_| !self.options.park) {
            destinations.insert(row.pid, destination::choose(self.jobs, &self.savings, index).await);
        }
        if !self.options.dry_run {
            self.dump().await?;
        }
        if !self.gives_up() {
            self.save_results().await?;
        }
        if self.gives_up() {
            return Ok(());
        }
        if !self.options.dry_run {
            self.commit().await?;
        }
        for index in 0..self.rows.len() {
            let outcome = self.conclude(index, destinations.remove(&self.rows[index].pid)).await;
            self.report.saved.push((self.rows[index].clone(), outcome));
        }
        Ok(())
    }

    fn gives_up(&self) -> bool {
        !self.report.at_risk.is_empty() && !self.options.force && !self.options.dry_run
    }

    fn fail(&mut self, row: JobRow, error: &anyhow::Error) {
        self.report.at_risk.push(JobRow { note: Some(format!("{error:#}")), ..row });
    }

    /// Forgets the jobs that have ended, and examines the new ones. Returns whether there were any new ones.
    async fn enlist(&mut self) -> Result<bool> {
        let known = self.savings.iter().flat_map(|saving| saving.processes.roots.clone()).collect();
        let mut census = census::take(self.jobs, self.caller, known).await?;
        self.report.at_risk.retain(|failed| census.iter().any(|found| is_same(&found.row, failed)));
        for index in (0..self.savings.len()).rev() {
            if !census.iter().any(|found| found.roots == self.savings[index].processes.roots) {
                self.remove(index).await;
            }
        }
        census.retain(|found| !self.report.at_risk.iter().any(|failed| is_same(&found.row, failed)));
        census.retain(|found| !self.savings.iter().any(|saving| saving.processes.roots == found.roots));
        for found in &census {
            match self.begin(found).await {
                Ok(Some(saving)) => {
                    self.rows.push(found.row.clone());
                    self.savings.push(saving);
                }
                Ok(None) => self.report.saved.push((found.row.clone(), departure::unexamined(found.row.clone()))),
                Err(error) => self.fail(found.row.clone(), &error),
            }
        }
        Ok(!census.is_empty())
    }

    /// `None` if a dry run cannot examine the job.
    async fn begin(&self, found: &Found) -> Result<Option<Saving<'a>>> {
        let anchor = found.anchor.with_context(|| found.row.note.clone().unwrap_or_default())?;
        let processes = Processes::find(self.caller, anchor).await?;
        if self.options.dry_run && processes.moved(self.jobs).is_some() {
            return Ok(None);
        }
        blocking(&self.jobs.disk, |disk| disk.expect_persistent()).await?;
        let mut recorded = None;
        if let Some(name) = &found.row.job {
            let claim = self.jobs.claim(name)?;
            recorded = Some((self.jobs.disk.find(name).await?.context("the job has been removed")?, claim));
        }
        Saving::begin(self.jobs, self.caller, processes, recorded).await.map(Some)
    }

    /// Fails the jobs whose memory does not fit on the disk beside that of the earlier ones.
    async fn check_room(&mut self) -> Result<()> {
        let mut left = blocking(&self.jobs.disk, |disk| disk.room(0)).await?;
        let mut failures = Failures::new();
        for (index, needed) in self.savings.iter().map(|saving| saving.examination.layout.memory_bytes).enumerate() {
            match left.checked_sub(needed) {
                Some(rest) => left = rest,
                None => failures.push((index, anyhow!("it needs {} in `jobs.dir`, and other jobs leave {}", bytes(needed), bytes(left)))),
            }
        }
        self.set_back(failures).await;
        Ok(())
    }

    async fn thaw(&mut self, is_chosen: impl Fn(&Saving<'_>) -> bool) {
        for saving in self.savings.iter_mut().filter(|saving| is_chosen(saving)) {
            saving.thaw().await;
        }
    }

    async fn remove(&mut self, index: usize) -> JobRow {
        self.savings.remove(index).thaw().await;
        self.rows.remove(index)
    }

    /// Thaws the jobs that have failed, and gives up those for which another attempt is futile.
    async fn set_back(&mut self, failures: Failures) {
        for (index, error) in failures.into_iter().rev() {
            tracing::debug!("cannot save {:?} now: {error:#}", self.rows[index].command);
            self.savings[index].thaw().await;
            if !self.savings[index].attempts.allow_retry(&error) {
                let row = self.remove(index).await;
                self.fail(row, &error);
            }
        }
    }

    /// Returns with all jobs frozen and dumped, unless the drain [gives up](Self::gives_up).
    async fn dump(&mut self) -> Result<()> {
        let batch = saving::new_batch();
        for round in 0..MAX_ROUNDS {
            if self.gives_up() {
                return Ok(());
            }
            let failures = if let Err(failures) = saving::stop(&mut self.savings, batch).await {
                failures
            } else if round < LAST_CENSUS && self.enlist().await? {
                Failures::new()
            } else if let Err(failures) = saving::examine(&mut self.savings).await {
                failures
            } else if let Err(failures) = saving::dump(&mut self.savings).await {
                self.thaw(|_| true).await;
                failures
            } else {
                return Ok(());
            };
            // A connection opens or closes only while both of its ends run.
            self.thaw(|saving| saving.examination.layout.has_network).await;
            self.set_back(failures).await;
            tokio::time::sleep(saving::PAUSE).await;
            if round < LAST_CENSUS {
                self.enlist().await?;
            }
        }
        bail!("the jobs of this node change faster than they can be stopped. They run on: try again")
    }

    /// Saves the directories of ended jobs that a boot would delete.
    async fn save_results(&mut self) -> Result<()> {
        let ended: Vec<Job> =
            blocking(&self.jobs.disk, |disk| Ok(disk.live().into_iter().filter(Job::has_results_at_risk).collect())).await?;
        for job in ended {
            let row = list::row(self.jobs, &job).await?;
            let _claim = self.jobs.claim(&job.record.name)?;
            match departure::save_results(self.jobs, job, self.options.dry_run).await {
                Ok(outcome) => self.report.saved.push((row, outcome)),
                Err(error) => self.fail(row, &error),
            }
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<()> {
        ensure!(self.jobs.rules.ordered() != Stance::Open, "the node was opened during the drain, so its jobs run on");
        let mut commits = Vec::new();
        for saving in &mut self.savings {
            commits.push(saving.prepare_commit(None, Some(store::boot()))?);
        }
        saving::commit(self.jobs, &mut commits).await?;
        self.savings.iter().filter_map(Saving::record).for_each(|record| self.jobs.note(record, "is parked by a drain"));
        Ok(())
    }

    /// Hands a parked job over if it has a destination, and returns what has become of it.
    async fn conclude(&mut self, index: usize, destination: Option<Result<String>>) -> JobRow {
        let handing_over = async {
            let Some(target) = destination.transpose()? else { return Ok(None) };
            if !self.options.dry_run {
                destination::expect_independent(&self.savings, index)?;
                departure::hand_over_parked(self.jobs, self.savings[index].job()?, Some(&target), false).await?;
            }
            anyhow::Ok(Some(target))
        };
        let result = handing_over.await;
        let job = self.savings[index].record().map(|record| record.name.clone());
        let row = JobRow { job, pid: None, state: JobState::Running, ..self.rows[index].clone() };
        match result {
            Ok(target) => departure::outcome(self.jobs, row, target),
            Err(why) => JobRow { note: Some(format!("{why:#}")), ..departure::outcome(self.jobs, row, None) },
        }
    }
}
