//! The command line of `pvm-bench differential`.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::{Args, ValueEnum};
use mosix_lab::{Lab, LabSpec, StopFlag, default_run_dir};

use super::program::{Step, Subject};
use super::{Options, bad, run};
use crate::cluster::ConfigItem;
use crate::{Result, failed};

/// Only the lab's own check reads it: the speed limit is off.
const SPEED: f64 = 0.2;

/// Random programs, run at home and with moves.
#[derive(Debug, Args)]
pub struct DifferentialArgs {
    /// Number of programs [default: 100, or 1 with --replay]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    programs: Option<u64>,
    /// Seed of the first program; the others count up from it
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only these subjects, e.g. files,locks; a seed then gives another program
    #[arg(long, value_delimiter = ',', value_name = "SUBJECTS")]
    only: Vec<Subject>,
    /// Run the steps in this file, one on each line, as they are printed for a difference
    #[arg(long, value_name = "FILE", conflicts_with = "only")]
    replay: Option<PathBuf>,
    /// Work below this directory of the first node; may be given again [default: /tmp, /dev/shm and the data disk in turn]
    #[arg(long)]
    dir: Vec<PathBuf>,
    /// Programs that run at once
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: u16,
    /// Continue after a difference, and print the first one of each kind
    #[arg(long)]
    keep_going: bool,
    /// A setting for all daemons, as in their configuration file: TABLE.KEY=VALUE; may be given again
    #[arg(long)]
    config: Vec<ConfigItem>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "differential")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// Starts a lab, runs the programs, prints, and takes the lab down.
///
/// # Errors
/// What [`run`] says, or a program differs.
pub fn command(args: DifferentialArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let absolute = |dir: &PathBuf| std::path::absolute(dir).map_err(failed(format!("finding {}", dir.display())));
    let options = Options {
        seed: args.seed,
        programs: args.programs.unwrap_or(if args.replay.is_some() { 1 } else { 100 }),
        subjects: if args.only.is_empty() { Subject::value_variants().to_vec() } else { args.only },
        replay: args.replay.as_deref().map(read_steps).transpose()?,
        dirs: args.dir.iter().map(absolute).collect::<Result<_>>()?,
        jobs: args.jobs.into(),
        keep_going: args.keep_going,
        config: args.config,
    };
    let run_dir = args.run_dir.unwrap_or_else(default_run_dir);
    let lab = Lab::up(&LabSpec { id: args.id, run_dir, nodes: 3, speed: SPEED, ..LabSpec::default() })?.with_failure_logs();
    let started = Instant::now();
    let report = run(&lab, &options, &stop, |difference| println!("{difference}"))?;
    report.moves.refused.iter().for_each(|(why, count)| println!("{count:6} refused: {why}"));
    report.differences.iter().for_each(|(kind, count)| println!("{count:6} differ in {kind}"));
    let (refused, differ): (u64, u64) = (report.moves.refused.values().sum(), report.differences.values().sum());
    println!(
        "{} programs, {differ} differ; {} operations, {} moves, {refused} moves refused; {:.0} s",
        report.programs,
        report.operations,
        report.moves.done,
        started.elapsed().as_secs_f64()
    );
    match (differ, report.moves.done) {
        (0, 0) => Err(bad("no process moved, so nothing was tested".into())),
        (0, _) => Ok(lab.down()?),
        _ => Err(bad(format!("{differ} programs gave other results with moves"))),
    }
}

fn read_steps(file: &Path) -> Result<Vec<Step>> {
    let text = std::fs::read_to_string(file).map_err(failed(format!("reading {}", file.display())))?;
    text.lines().filter(|line| !line.trim().is_empty()).map(|line| line.parse().map_err(bad)).collect()
}
