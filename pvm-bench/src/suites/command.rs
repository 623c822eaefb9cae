//! The command line of `pvm-bench suites`.

use std::path::PathBuf;

use clap::Args;
use mosix_lab::{StopFlag, default_run_dir};

use super::catalog::{CASES, Case, POOLS};
use super::{Row, run};
use crate::cluster::ConfigItem;
use crate::lab_args::unlimited_lab;
use crate::{BenchError, Result, save_json};

/// Test suites of others, run by programs that are moved all the time.
#[derive(Debug, Args)]
pub struct SuitesArgs {
    /// Only cases whose name contains this
    #[arg(long, default_value = "")]
    only: String,
    /// Seconds between two moves [default: 3 or 5]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3600))]
    every: Option<u64>,
    /// In a folder that only the first workstation has
    #[arg(long)]
    apart: bool,
    /// Workstations
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// A setting for all daemons, as in their configuration file: TABLE.KEY=VALUE; may be given again
    #[arg(long)]
    config: Vec<ConfigItem>,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "suites")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// Starts a lab, runs the cases, prints, and takes the lab down.
///
/// # Errors
/// What [`run`] says; no such case; a result that cannot be written; a case whose verdict moved is another than unmoved.
pub fn command(args: &SuitesArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let cases: Vec<Case> = CASES.iter().chain(POOLS).filter(|case| case.name.contains(&args.only)).copied().collect();
    let cases: Vec<Case> = cases.into_iter().map(|case| Case { every_s: args.every.unwrap_or(case.every_s), ..case }).collect();
    if cases.is_empty() {
        return Err(bad(format!("no case has `{}` in its name", args.only)));
    }
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let work = run_dir.join(format!("{}-files", args.id));
    let nodes = usize::from(args.nodes);
    let lab = unlimited_lab(&args.id, run_dir, nodes)?;
    let rows = run(&lab, &cases, (&work, args.apart), &args.config, &stop, |row| print!("{}", row.text()))?;
    lab.down()?;
    save_json(&rows, args.json.as_deref())?;
    let count = |wanted: fn(&Row) -> bool| rows.iter().filter(|row| wanted(row)).count();
    let (same, stayed, differ) = (count(|row| row.same && row.moves > 0), count(|row| row.same && row.moves == 0), count(|row| !row.same));
    let moves = rows.iter().map(|row| row.moves).sum::<u32>();
    println!("{same} moved and as unmoved, {differ} not as unmoved, {stayed} never moved; {moves} moves");
    if differ == 0 { Ok(()) } else { Err(bad(format!("{differ} noticed that they were moved"))) }
}

fn bad(why: String) -> BenchError {
    BenchError::Run { what: "suites of others".into(), why }
}
