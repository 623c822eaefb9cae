//! `pvm-bench pools`: one Python pool with a worker for each node, in the default configuration, with balancing off and on.

use std::path::PathBuf;

use clap::Args;
use mosix_lab::{Folders, Lab, LabSpec, StopFlag, default_run_dir};

use super::everyday::{self, Everyday};
use super::scripts::Script;
use super::{Bench, FULL, WORK, bad, dask_cluster};
use crate::Result;
use crate::cluster::{Cluster, ClusterSpec};

/// The Pythons by their names in `--python`.
const PYTHONS: [(&str, &str); 2] = [("system", "python3"), ("conda", "~/conda/bin/python")];

/// One Python pool with balancing off and on: how much faster does it get?
#[derive(Debug, Args)]
pub struct PoolsArgs {
    /// `multiprocessing.Pool`, `ProcessPoolExecutor`, workers on a `Queue`, or a pool whose tasks open `SharedMemory` and read 256 KiB of it
    #[arg(long, value_delimiter = ',', default_value = "pool", value_parser = ["pool", "futures", "queue", "array"])]
    interface: Vec<String>,
    /// Start methods
    #[arg(long, value_delimiter = ',', default_value = "fork", value_parser = ["fork", "spawn", "forkserver"])]
    method: Vec<String>,
    /// The system's Python, or the newer one of `cargo xtask setup --jobs`
    #[arg(long, value_delimiter = ',', default_value = "system", value_parser = PYTHONS.map(|(name, _)| name))]
    python: Vec<String>,
    /// CPU time of one task, in microseconds
    #[arg(long, value_delimiter = ',', default_value = "25000,6000,1500,200", value_parser = clap::value_parser!(u64).range(1..))]
    task_us: Vec<u64>,
    /// CPU time of all tasks of a job, in seconds
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=3600))]
    work_s: u64,
    /// Run the everyday jobs of dask and scikit-learn instead, at this size in percent; then also on dask's own cluster
    #[arg(long, value_name = "SIZE", num_args = 0..=1, default_missing_value = "100", value_parser = clap::value_parser!(u32).range(10..=10_000))]
    #[arg(conflicts_with_all = ["interface", "method", "python", "task_us", "work_s", "nodes"])]
    frameworks: Option<u32>,
    /// How often each job runs; the table then shows medians and spread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: u32,
    /// Nodes, and workers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Speed of a node as a share of one core
    #[arg(long, default_value_t = 0.3)]
    speed: f64,
    /// Folder with the environment `conda` [default: .tools/jobs]
    #[arg(long, value_name = "DIR")]
    environments: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "pools")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

impl PoolsArgs {
    /// Name and script of each combination.
    fn jobs(&self) -> Vec<(String, String)> {
        let mut jobs = Vec::new();
        for (name, python) in PYTHONS.iter().filter(|(name, _)| self.python.iter().any(|wanted| wanted == name)) {
            for (interface, method) in self.interface.iter().flat_map(|interface| self.method.iter().map(move |method| (interface, method)))
            {
                jobs.extend(self.task_us.iter().map(|task_us| {
                    let (seconds, tasks) = (*task_us as f64 / 1e6, (self.work_s * 1_000_000).div_ceil(*task_us));
                    let prepare = format!("[ \"$1\" != prepare ] || exec cat >pool.py <<'END'\n{}END", include_str!("pool.py"));
                    let run = format!("{python} pool.py {interface} {method} {} {seconds} {tasks}", self.nodes);
                    (format!("{name}-{interface}-{method}-{task_us}us"), format!("# Needs: {python}\n{prepare}\n{run}\n"))
                }));
            }
        }
        jobs
    }
}

/// Starts a lab, runs the jobs, prints, and takes it down.
///
/// # Errors
/// The lab or the cluster does not come up, a job fails, or balancing changes its output.
pub fn command(args: &PoolsArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let (top, run_dir) = (everyday::temporary(WORK)?, args.run_dir.clone().unwrap_or_else(default_run_dir));
    let spec = LabSpec { id: args.id.clone(), run_dir, nodes: args.nodes.into(), speed: args.speed, ..LabSpec::default() };
    let lab = Lab::up_with(&spec, Folders::Own)?.with_failure_logs();
    lab.set_quota(false)?;
    let cluster = Cluster::boot(&lab, &ClusterSpec { balance: false, ..ClusterSpec::default() }, &stop)?;
    let amount = args.frameworks.unwrap_or(FULL);
    let bench = Bench { lab: &lab, cluster: &cluster, work: top.path().join("work"), amount, python: String::new(), stop: &stop };
    let jobs = args.jobs();
    let (scripts, size) = match args.frameworks {
        Some(percent) => (dask_cluster::jobs(), format!("size {percent} %")),
        None => (jobs.iter().map(|(name, text)| Script { name, text }).collect(), format!("{} s of work", args.work_s)),
    };
    let mut wrong = Vec::new();
    let everyday = Everyday::new(&bench, top.path(), args.environments.as_deref())?;
    let report = everyday.run(&scripts.iter().collect::<Vec<_>>(), args.repeat, &mut wrong)?;
    println!("One pool of {0} workers on {0} nodes of speed {1}, {size}:", args.nodes, args.speed);
    print!("{}", report.text_with("", "cargo xtask setup --jobs"));
    if let Some((job, why)) = wrong.first() {
        return Err(bad(job, why.clone()));
    }
    if args.frameworks.is_some() && report.skipped.is_empty() {
        everyday.share_venv()?;
        for script in scripts.iter().flat_map(|script| std::iter::repeat_n(script, args.repeat as usize)) {
            let (start_s, job_s) = dask_cluster::time(&bench, &everyday, script)?;
            println!("{} on dask's own cluster: {job_s:.1} s, after {start_s:.1} s to start the cluster", script.name);
        }
    }
    drop(cluster);
    Ok(lab.down()?)
}
