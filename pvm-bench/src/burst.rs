//! `pvm-bench burst`: many equal jobs through `xargs -P` on one node, beside other ways to spread them.
//!
//! The nodes share no folder, and have the default configuration. The daemons run inside the nodes' quota, so the cost of placing counts.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use mosix_lab::{Exec, Folders, Lab, LabSpec, Node, StopFlag, default_run_dir, find_beside};
use nix::sys::signal::Signal;

use crate::cluster::{Cluster, ClusterSpec, ConfigItem};
use crate::stats::extremes_and_median;
use crate::{BenchError, Result, USER, folders};

const TICK: Duration = Duration::from_millis(20);
/// For the loads of the last run to fade.
const SETTLE: Duration = Duration::from_secs(3);

/// Who chooses the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Way {
    /// One `xargs` on each node, with an equal share of the jobs
    Hand,
    /// One `xargs` on the first node, with balancing on
    Mosix,
    /// GNU `parallel -S`, by the lab's `rsh`
    Parallel,
    /// One `xargs` on the first node, with balancing off
    Home,
}

/// A burst of short jobs through `xargs -P`, beside placement by hand and `parallel -S`
#[derive(Debug, Args)]
pub struct BurstArgs {
    /// Number of jobs
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    jobs: u32,
    /// CPU time of one job, in ms
    #[arg(long, default_value_t = 1500)]
    cpu_ms: u32,
    /// Run this command as the job instead, e.g. "sleep 1"
    #[arg(long, conflicts_with = "cpu_ms")]
    command: Option<String>,
    /// Jobs at a time in the whole cluster
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=4096))]
    width: u32,
    /// What to compare; times are also given relative to the first
    #[arg(long, value_delimiter = ',', default_value = "hand,mosix,parallel")]
    ways: Vec<Way>,
    /// How often each way runs, in turns
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: u32,
    /// Nodes
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Speed of a node as a share of one core
    #[arg(long, default_value_t = 0.4)]
    speed: f64,
    /// A setting of the daemons, e.g. policy.place=false
    #[arg(long, value_name = "KEY=VALUE")]
    config: Vec<ConfigItem>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "burst")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// One run: seconds, CPU seconds of all nodes, placements, and all moves.
type Run = [f64; 4];

/// Starts a lab, runs the bursts, prints, and takes it down.
///
/// # Errors
/// The lab or the cluster does not come up, or a job fails.
pub fn command(args: &BurstArgs) -> Result<()> {
    let (stop, run_dir) = (StopFlag::install()?, args.run_dir.clone().unwrap_or_else(default_run_dir));
    let spec = LabSpec { id: args.id.clone(), run_dir, nodes: args.nodes.into(), speed: args.speed, ..LabSpec::default() };
    let lab = Lab::up_with(&spec, Folders::Own)?.with_failure_logs();
    let burn = folders::install(&lab, &find_beside("burn")?)?;
    let job =
        args.command.clone().unwrap_or_else(|| format!("{} --no-barrier --cpu-s {}", burn.display(), f64::from(args.cpu_ms) / 1000.0));
    lab.set_quota(false)?;
    let cluster = Cluster::boot_inside_quota(&lab, &ClusterSpec { config: args.config.clone(), ..ClusterSpec::default() }, &stop)?;
    lab.set_quota(true)?;
    let mut runs = vec![Vec::new(); args.ways.len()];
    for _ in 0..args.repeat {
        for (way, runs) in args.ways.iter().zip(&mut runs) {
            cluster.set_balance(*way == Way::Mosix)?;
            std::thread::sleep(SETTLE);
            let run = measure(&lab, &cluster, &lines(args, &lab, *way, &job), &stop)?;
            eprintln!("{way:?}: {:.1} s", run[0]);
            runs.push(run);
        }
    }
    println!(
        "{} jobs of `{job}`, {} at a time, on {} nodes of speed {}; medians of {}:",
        args.jobs, args.width, args.nodes, args.speed, args.repeat
    );
    println!("{}", table(&args.ways, &runs));
    drop(cluster);
    Ok(lab.down()?)
}

/// The shell's command line for the first node, the second one, and so on.
fn lines(args: &BurstArgs, lab: &Lab, way: Way, job: &str) -> Vec<String> {
    let nodes = u32::from(args.nodes);
    let (xargs, each) = (|jobs, width| format!("seq {jobs} | xargs -P {width} -I@ {job}"), args.width.div_ceil(nodes));
    match way {
        Way::Mosix | Way::Home => vec![xargs(args.jobs, args.width)],
        Way::Hand => (0..nodes).map(|node| xargs((args.jobs + node) / nodes, each)).collect(),
        Way::Parallel => {
            let others: Vec<String> = lab.nodes().iter().skip(1).map(|node| format!("{each}/{}", node.name)).collect();
            let rsh = lab.dir().join("bin/rsh");
            vec![format!("seq {} | HOME=/tmp parallel --will-cite -N0 --ssh {rsh:?} -S {each}/:,{} {job}", args.jobs, others.join(","))]
        }
    }
}

fn measure(lab: &Lab, cluster: &Cluster, lines: &[String], stop: &StopFlag) -> Result<Run> {
    let started = Instant::now();
    let read = || -> Result<Run> {
        let seconds = started.elapsed().as_secs_f64();
        let cpu: Duration = lab.nodes().iter().map(|node| node.cgroup.usage()).sum::<mosix_lab::Result<_>>()?;
        let placed: u64 = cluster.stats()?.iter().map(|stats| stats.placed).sum();
        Ok([seconds, cpu.as_secs_f64(), placed as f64, cluster.migrations()? as f64])
    };
    let before = read()?;
    let start = |(node, line): (&Node, &String)| {
        let argv = ["bash", "-o", "pipefail", "-c", &format!("{line} 2>&1 | cat >/dev/null")].map(str::to_owned);
        node.spawn(Exec::new(argv).cwd("/tmp").run_as(USER, USER).signal_on_disconnect(Signal::SIGKILL))
    };
    for mut child in lab.nodes().iter().zip(lines).map(start).collect::<mosix_lab::Result<Vec<_>>>()? {
        let status = loop {
            stop.check()?;
            if let Some(status) = child.wait_for(Some(TICK))? {
                break status;
            }
        };
        if !status.success() {
            return Err(BenchError::Run { what: "a burst".into(), why: format!("`{}` ended with {status}", lines.join("; ")) });
        }
    }
    let after = read()?;
    Ok(std::array::from_fn(|column| after[column] - before[column]))
}

fn table(ways: &[Way], runs: &[Vec<Run>]) -> comfy_table::Table {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING).set_header(["way", "s", "CPU, s", "placed", "all moves", "relative", "least-most"]);
    for (way, own) in ways.iter().zip(runs) {
        let median = |column: usize| extremes_and_median(own.iter().map(|run| run[column])).unwrap_or_default().1;
        let (least, ratio, most) = extremes_and_median(own.iter().zip(&runs[0]).map(|(run, first)| run[0] / first[0])).unwrap_or_default();
        let figures = [format!("{:.1}", median(0)), format!("{:.1}", median(1)), median(2).to_string(), median(3).to_string()];
        table.add_row(
            [format!("{way:?}").to_lowercase()].into_iter().chain(figures).chain([format!("{ratio:.2}"), format!("{least:.2}-{most:.2}")]),
        );
    }
    table
}
