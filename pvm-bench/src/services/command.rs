//! The command line of `pvm-bench services`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mosix_lab::{StopFlag, default_run_dir};

use super::catalog::{CASES, Case};
use super::{Options, Route, Row, run_and_kill};
use crate::cluster::ConfigItem;
use crate::lab_args::unlimited_lab;
use crate::{BenchError, Result, save_json};

/// Well-known servers and clients that are moved while they are used.
#[derive(Debug, Args)]
pub struct ServicesArgs {
    /// Only cases whose name contains this
    #[arg(long, default_value = "")]
    only: String,
    /// Seconds between two moves
    #[arg(long, default_value_t = 5.0, value_parser = seconds)]
    every: f64,
    /// Seconds for which each service is used
    #[arg(long = "for", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=86400))]
    seconds: u64,
    /// Workstations
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Kill the next node's mosixd each time after so many seconds, and start it again
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=86_400))]
    kill_every: Option<u32>,
    /// Reset all connections between the nodes each time after so many seconds
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    reset_every: Option<u64>,
    /// A setting for all daemons, as in their configuration file: TABLE.KEY=VALUE; may be given again
    #[arg(long)]
    config: Vec<ConfigItem>,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "services")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

fn seconds(text: &str) -> std::result::Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| format!("`{text}` is not a number of seconds"))?;
    if (0.1..=3600.0).contains(&number) { Ok(number) } else { Err("0.1 to 3600 seconds".into()) }
}

/// Starts a lab, runs the cases, prints, and takes the lab down.
///
/// # Errors
/// What [`run`] says; no such case; a result that cannot be written; a case of which somebody noticed that it was moved, or that was not.
pub fn command(args: &ServicesArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let cases: Vec<Case> = CASES.iter().filter(|case| case.name.contains(&args.only)).copied().collect();
    let routes: Vec<Route> = [Route::Default, Route::Direct].into_iter().filter(|route| route.name().contains(&args.only)).collect();
    if cases.is_empty() && routes.is_empty() {
        return Err(bad(format!("no case has `{}` in its name", args.only)));
    }
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let work = run_dir.join(format!("{}-files", args.id));
    let nodes = usize::from(args.nodes);
    let lab = unlimited_lab(&args.id, run_dir, nodes)?;
    let options = Options { every: Duration::from_secs_f64(args.every), seconds: args.seconds, config: args.config.clone() };
    let pause = args.kill_every.map(|seconds| Duration::from_secs(seconds.into()));
    let run = || run_and_kill(&lab, (&cases, &routes), &work, &options, (pause, &stop), |row| print!("{}", row.text()));
    let (result, resets) = crate::resets::during(&lab, args.reset_every.map(Duration::from_secs), run);
    let (rows, killed) = result?;
    lab.down()?;
    save_json(&rows, args.json.as_deref())?;
    let good = rows.iter().filter(|row| row.is_good()).count();
    let moves: usize = rows.iter().map(|row: &Row| row.moves.len()).sum();
    if args.reset_every.is_some() {
        println!("{resets} connections were reset meanwhile");
    }
    if killed > 0 {
        println!("mosixd was killed {killed} times meanwhile");
    }
    println!("{good} of {} services moved and nobody noticed; {moves} moves", rows.len());
    if good == rows.len() { Ok(()) } else { Err(bad(format!("{} were noticed, or did not move", rows.len() - good))) }
}

fn bad(why: String) -> BenchError {
    BenchError::Run { what: "moving services".into(), why }
}
