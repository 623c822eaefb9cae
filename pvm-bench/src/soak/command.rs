//! The command line of `pvm-bench soak`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mosix_lab::{StopFlag, default_run_dir};

use super::{Moves, Options, Report, soak};
use crate::cluster::ConfigItem;
use crate::lab_args::unlimited_lab;
use crate::migrate::bad;
use crate::{Result, save_json};

/// Many moves under load: is anything lost, doubled, damaged or left behind?
#[derive(Debug, Args)]
pub struct SoakArgs {
    /// Completed moves, all processes together
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    moves: u32,
    /// Move processes that write faster than their pages travel, and count only moves with a post-copy
    #[arg(long)]
    postcopy: bool,
    /// Workstations
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Start of the random numbers
    #[arg(long, default_value_t = 1)]
    seed: u64,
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
    #[arg(long, default_value = "soak")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// Starts a lab, soaks, prints, and takes it down.
///
/// # Errors
/// What [`super::run`] says; a result that cannot be written; and, after everything has been printed, that it was not sound.
pub fn command(args: &SoakArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let nodes = usize::from(args.nodes);
    let lab = unlimited_lab(&args.id, run_dir, nodes)?;
    let options = Options {
        moves: args.moves,
        seed: args.seed,
        config: args.config.clone(),
        kill_every: args.kill_every.map(|seconds| Duration::from_secs(seconds.into())),
    };
    let counted = if args.postcopy { Moves::PostCopies } else { Moves::Any };
    let (report, resets) = crate::resets::during(&lab, args.reset_every.map(Duration::from_secs), || soak(&lab, &options, counted, &stop));
    let report = report?;
    lab.down()?;
    show(&report);
    if args.reset_every.is_some() {
        println!("{resets} connections were reset meanwhile");
    }
    save_json(&report, args.json.as_deref())?;
    let is_complete = !args.postcopy || report.postcopies.values().sum::<u32>() >= args.moves;
    if is_complete && report.is_sound(args.moves) { Ok(()) } else { Err(bad("not everything was as it must be, see above")) }
}

fn show(report: &Report) {
    println!(
        "{} moves in {:.0} s; {} pages checked, {} wrong; {} processes lost, {} doubled",
        report.moves, report.seconds, report.checked_pages, report.bad_pages, report.lost, report.doubled
    );
    for (name, count) in &report.postcopies {
        println!("{count} moves of {name} ended with a post-copy");
    }
    if report.killed > 0 {
        println!("mosixd was killed {} times meanwhile", report.killed);
    }
    for (name, cpu) in &report.cpu {
        println!("CPU time of a move of {name}: {:.0} ms at its source, {:.0} ms at its target", cpu.source_ms, cpu.target_ms);
    }
    for (reason, count) in &report.stayed {
        println!("{count} times a process stayed: {reason}");
    }
    report.failures.iter().for_each(|failure| println!("failure: {failure}"));
    report.left_behind.iter().for_each(|left| println!("left behind: {left}"));
    if report.left_behind.is_empty() {
        println!("nothing left behind: processes, namespaces, mounts, control groups, descriptors, tmpfs");
    }
    let mib = |now: u64, then: u64| (now as f64 - then as f64) / f64::from(1 << 20);
    println!(
        "machine, everybody's: Shmem {:+.1} MiB, unreclaimable slab {:+.1} MiB; daemons' resident memory {:+.1} MiB",
        mib(report.after.machine_shmem_bytes, report.before.machine_shmem_bytes),
        mib(report.after.machine_slab_bytes, report.before.machine_slab_bytes),
        mib(report.after.daemons_rss_bytes, report.before.daemons_rss_bytes)
    );
    println!("kernel {}, load average {}", report.kernel, report.load_average);
}
