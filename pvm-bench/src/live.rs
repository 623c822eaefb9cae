//! The live side: the same work under `mosixd`, started where PVM put it or all on one node, and moved while it runs.

use std::path::PathBuf;
use std::time::Duration;

use mosix_lab::{Lab, StopFlag, find_beside};

use crate::cluster::{Cluster, ClusterSpec, ConfigItem, SHORTEST_PERIOD_MS, moves_between};
use crate::pvm::VirtualMachine;
use crate::race::{self, Times};
use crate::scale::TimeScale;
use crate::table1::{LiveRun, LiveSide};
use crate::{BenchError, Result};

/// After a run, until guests and deputies are gone.
const SETTLE: Duration = Duration::from_millis(300);

/// Where the processes start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// Where PVM placed the same number of tasks.
    Placed,
    /// All on the first node, their user's home.
    Home,
}

/// The live side.
#[derive(Debug)]
pub struct Live {
    burn: PathBuf,
    from: Start,
    /// Plain processes are moved, instead of PVM's own tasks.
    plain: bool,
    /// What balancing leaves unequal is shared by taking turns.
    rotation: bool,
    spec: ClusterSpec,
    cluster: Option<Cluster>,
}

impl Live {
    /// # Errors
    /// If the `burn` program has not been built.
    pub fn new(from: Start, scale: TimeScale, rotation: bool) -> Result<Self> {
        let period_ms = (scale.to_real_s(1.0) * 1000.0).round() as u64;
        let spec =
            ClusterSpec { period_ms: period_ms.max(SHORTEST_PERIOD_MS), config: vec![rotation_item(rotation)?], ..ClusterSpec::default() };
        Ok(Self { burn: find_beside("burn")?, from, plain: false, rotation, spec, cluster: None })
    }

    /// Switches rotation, in daemons that run, too.
    ///
    /// # Errors
    /// If these do not come up again.
    pub(crate) fn rotate(&mut self, on: bool, lab: &Lab, stop: &StopFlag) -> Result<()> {
        if self.rotation == on {
            return Ok(());
        }
        let config = vec![rotation_item(on)?];
        lab.set_quota(false)?;
        self.cluster.iter().try_for_each(|cluster| cluster.configure(lab, &config, stop))?;
        lab.set_quota(true)?;
        (self.rotation, self.spec.config) = (on, config);
        Ok(())
    }

    /// Without PVM: processes like its tasks, started where it would put them. Those that start at home are always such.
    #[must_use]
    pub fn with_plain(mut self, on: bool) -> Self {
        self.plain = on;
        self
    }

    /// PVM places them where it wants, and the virtual machine goes on while they are moved.
    fn moves_pvm_tasks(&self) -> bool {
        self.from == Start::Placed && !self.plain
    }

    /// Continues with a cluster that runs already.
    #[must_use]
    pub fn with_cluster(mut self, cluster: Cluster) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// The cluster, if it has been started; leaves none.
    pub fn take_cluster(&mut self) -> Option<Cluster> {
        self.cluster.take()
    }

    /// Runs `work` while the daemons balance, and counts its moves. Starts the daemons if they do not run yet.
    ///
    /// Table 1 and all studies measure their runs with migration here.
    ///
    /// # Errors
    /// That of `work`, or the daemons do not answer.
    pub(crate) fn balanced(&mut self, lab: &Lab, stop: &StopFlag, work: impl FnOnce() -> Result<Times>) -> Result<LiveRun> {
        let cluster = match self.cluster.take() {
            Some(cluster) => cluster,
            None => {
                lab.set_quota(false)?;
                let cluster = Cluster::boot(lab, &self.spec, stop)?;
                lab.set_quota(true)?;
                cluster
            }
        };
        cluster.set_balance(true)?;
        let before = cluster.stats()?;
        let result = work();
        std::thread::sleep(SETTLE);
        let after = cluster.stats();
        self.cluster = Some(cluster);
        let Times { elapsed_s, entitlement } = result?;
        let (migrations, freezes_ms) = moves_between(&before, &after?);
        Ok(LiveRun { elapsed_s, migrations, freezes_ms, entitlement })
    }
}

/// What is configured on each node to have rotation, or not.
fn rotation_item(on: bool) -> Result<ConfigItem> {
    format!("policy.rotation={on}").parse().map_err(|why| BenchError::Run { what: "the configuration of rotation".into(), why })
}

impl LiveSide for Live {
    fn start(&self) -> &str {
        match self.from {
            Start::Placed => "placed",
            Start::Home => "home",
        }
    }

    fn describe(&self) -> String {
        format!(
            "{} under mosixd on every node, outside its quota, period {} ms, TLS and sealed gossip, migration by CRIU with pre-copy, rotation {}",
            if self.moves_pvm_tasks() { "PVM's own tasks (in rows that start at home: processes)" } else { "processes" },
            self.spec.period_ms,
            if self.rotation { "on" } else { "off" }
        )
    }

    fn rest(&mut self) -> Result<()> {
        self.cluster.iter().try_for_each(|cluster| cluster.set_balance(false))
    }

    fn run(&mut self, lab: &Lab, placement: &[usize], cpu_s: f64, stop: &StopFlag) -> Result<LiveRun> {
        let places: Vec<usize> = match self.from {
            Start::Placed => placement.to_vec(),
            Start::Home => vec![0; placement.len()],
        };
        let (moves_pvm_tasks, burn) = (self.moves_pvm_tasks(), self.burn.clone());
        self.balanced(lab, stop, || {
            if !moves_pvm_tasks {
                return race::run(lab, &burn, &places, cpu_s, stop, &mut |_| Ok(()));
            }
            let tasks = u32::try_from(places.len()).unwrap_or(u32::MAX);
            let run = VirtualMachine::boot(lab, stop)?.run_once(tasks, cpu_s, true)?;
            Ok(Times { elapsed_s: run.elapsed_s, entitlement: run.entitlement })
        })
    }
}
