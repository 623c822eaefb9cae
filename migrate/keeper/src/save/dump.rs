//! Runs CRIU for a job, and waits for the other jobs of a drain before and after it has stopped this one.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use mosix_criu::freezer::{Freezer, Moment, dump_and_hold};
use mosix_criu::images::processes_in;
use mosix_criu::{Criu, DumpOptions, DumpRequest};
use mosix_protocol::agent::Carried;
use mosix_protocol::local::MoveError;
use mosix_transfer::send::{DumpStage, Dumper};

use super::TIMEOUT;
use crate::Site;
use crate::joint::{Pace, Step};
use crate::links::Examination;

pub(super) struct JobDumper<'a> {
    pub(super) site: &'a Site,
    pub(super) roots: &'a [i32],
    pub(super) dir: &'a Path,
    pub(super) freezer: &'a Freezer,
    pub(super) pace: Pace,
    /// After the dump: as the job was stopped.
    pub(super) job: Examination,
}

impl JobDumper<'_> {
    fn examine(&mut self) -> Result<&Examination> {
        let job = Examination::of(self.roots, true)?;
        ensure!(job.external() == self.job.external(), MoveError::transient("the job's open files changed meanwhile"));
        let is_whole = self.freezer.members().iter().all(|pid| job.layout.pids.contains(pid));
        ensure!(is_whole, MoveError::transient("a process has just left the job's tree"));
        self.job = job;
        Ok(&self.job)
    }

    fn while_stopped(&mut self) -> Result<()> {
        let pace = self.pace;
        if pace == Pace::Alone {
            return super::expect_alone(self.examine()?);
        }
        let mut step = pace.barrier(Ok(()))?;
        while step == Step::Examine {
            step = pace.barrier(self.examine())?;
        }
        Ok(())
    }
}

impl Dumper for JobDumper<'_> {
    fn dump(&mut self, options: &DumpOptions<'_>, on_stage: &mut dyn FnMut(DumpStage) -> Result<(), String>) -> Result<()> {
        let (root, others) = self.roots.split_first().context("the job has just ended")?;
        // CRIU's patch 0027 dumps these along, and restores them as orphans, which the keeper adopts.
        fs::write(self.dir.join("orphans"), others.iter().flat_map(|pid| pid.to_ne_bytes()).collect::<Vec<_>>())?;
        let (criu, freezer, external) = (Criu::at(&self.site.criu), self.freezer, self.job.external());
        criu.check_floor().map_err(anyhow::Error::msg)?;
        let request = DumpRequest { pid: *root, images_dir: self.dir, external: &external, shell_job: !self.job.layout.leads_session };
        let options = DumpOptions { file_locks: true, tcp_established: true, no_breakpoints: true, ..*options };
        let veto = |error: anyhow::Error| format!("{error:#}");
        let mut at = |moment| match moment {
            Moment::Before => self.pace.barrier(Ok(())).map_err(veto).and_then(|_| on_stage(DumpStage::Ready)),
            Moment::Stopped => self.while_stopped().map_err(veto).and_then(|()| on_stage(DumpStage::Stopped)),
            Moment::Held { since } => on_stage(DumpStage::Held { since, carried: Carried::default() }),
        };
        // Most failures come from a process that has just started or exited.
        dump_and_hold(&criu, &request, &options, freezer, &[], TIMEOUT, &mut at).map_err(MoveError::transient)?;
        let is_whole = processes_in(self.dir)?.len() == self.freezer.members().len();
        ensure!(is_whole, MoveError::transient("a process has just left the job's tree"));
        Ok(())
    }
}
