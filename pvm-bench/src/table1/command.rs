//! `pvm-bench table1`: in a lab, or on the nodes of a real cluster.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::bail;
use clap::Args;
use clap::builder::ArgPredicate;
use mosix_lab::{Lab, StopFlag};

use super::{Options, all_rows};
use crate::check::MIN_ENTITLEMENT;
use crate::cluster::Cluster;
use crate::free::FreeMigration;
use crate::hosts::Hosts;
use crate::lab_args::LabArgs;
use crate::live::{Live, Start};
use crate::row::{Report, hosts_table, report_table};
use crate::scale::{TimeScale, time_scale};
use crate::{Result, save_json, up};

/// What only a lab can do.
const LAB_ONLY: [&str; 11] = ["home_rows", "no_home", "keep", "control", "plain", "rotation", "nodes", "speed", "slow", "id", "run_dir"];

/// The paper's Table 1: K identical processes of 300 s on 16 workstations
#[derive(Debug, Args)]
pub struct Table1Args {
    /// Run on these nodes of a real cluster, not in a lab: names from `mosixctl status`, this machine's among them
    #[arg(long, value_delimiter = ',', value_name = "NAMES", conflicts_with_all = LAB_ONLY)]
    hosts: Vec<String>,
    /// Numbers of processes [default: the paper's, and 30; with --hosts from their CPUs]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<u32>,
    /// Real seconds that stand for the paper's 300; with --hosts 30 by default
    #[arg(long, default_value = "10", default_value_if("hosts", ArgPredicate::IsPresent, "30"), value_parser = time_scale)]
    time_scale: TimeScale,
    /// Numbers of processes that are started on one node, their user's home, and spread from there
    #[arg(long, value_delimiter = ',', default_value = "17")]
    home_rows: Vec<u32>,
    /// Leave these rows out
    #[arg(long)]
    no_home: bool,
    /// Repetitions of everything; the table then shows the median and the spread
    #[arg(long, visible_alias = "repeat", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Leave the lab and its daemons up, and tell how to look around
    #[arg(long)]
    keep: bool,
    /// PVM's column only
    #[arg(long, conflicts_with_all = ["control", "keep"])]
    static_only: bool,
    /// As the live column, run the control: greedy balancing with migration that costs nothing
    #[arg(long)]
    control: bool,
    /// Live rows move plain processes, not PVM's own tasks
    #[arg(long, conflicts_with_all = ["control", "static_only"])]
    plain: bool,
    /// Live with rotation: what balancing leaves unequal is shared by taking turns
    #[arg(long, conflicts_with_all = ["control", "static_only"])]
    rotation: bool,
    /// Leave PVM's column out
    #[arg(long, conflicts_with = "static_only")]
    no_static: bool,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    #[command(flatten)]
    lab: LabArgs,
}

/// The processes that start at home need longer runs: the paper's 300 s are three times as many of ours.
const HOME_SCALE: f64 = 3.0;

/// Runs the table, prints it, and takes the lab down unless it is to be kept.
///
/// # Errors
/// The first error; the lab is taken down then.
pub fn command(args: Table1Args) -> anyhow::Result<()> {
    let stop = StopFlag::install()?;
    if !args.hosts.is_empty() {
        let mut hosts = Hosts::connect(&args.hosts, &stop)?;
        let options = args.options(|| hosts.rows());
        let reports = args.repeat(|| hosts.table(&options, !args.static_only, &stop))?;
        drop(hosts);
        return show(&reports, args.json.as_deref());
    }
    let started = Instant::now();
    let lab = args.lab.up(args.keep)?;
    eprintln!("lab: {} workstations up in {:.1} s", lab.nodes().len(), started.elapsed().as_secs_f64());
    let (options, mut cluster) = (args.options(all_rows), None);
    let reports = args.repeat(|| {
        if args.static_only {
            super::run(&lab, &options, None, &stop)
        } else if args.control {
            super::run(&lab, &options, Some(&mut FreeMigration::new()?), &stop)
        } else {
            args.run_live(&lab, &options, &mut cluster, &stop)
        }
    })?;
    if let Some(cluster) = &cluster {
        println!("{}", status_table(&cluster.status(0)?));
    }
    show(&reports, args.json.as_deref())?;
    match cluster.filter(|_| args.keep) {
        Some(cluster) => {
            lab.set_quota(true)?;
            up::leave(&lab, cluster);
        }
        None => lab.down()?,
    }
    Ok(())
}

impl Table1Args {
    fn options(&self, default_rows: impl FnOnce() -> Vec<u32>) -> Options {
        let rows = if self.rows.is_empty() { default_rows() } else { self.rows.clone() };
        Options { rows, scale: self.time_scale, with_static: !self.no_static }
    }

    fn repeat(&self, mut table: impl FnMut() -> Result<Report>) -> Result<Vec<Report>> {
        let announce = |run: &u32| {
            if self.runs > 1 {
                eprintln!("run {run} of {}", self.runs);
            }
        };
        (1..=self.runs).inspect(announce).map(|_| table()).collect()
    }

    /// PVM's side, the live side from PVM's placement, and the live side from one node. All runs use the daemons of `cluster`.
    fn run_live(&self, lab: &Lab, options: &Options, cluster: &mut Option<Cluster>, stop: &StopFlag) -> Result<Report> {
        let mut run = |start, options: &Options| -> Result<Report> {
            let mut live = Live::new(start, options.scale, self.rotation)?.with_plain(self.plain);
            if let Some(cluster) = cluster.take() {
                live = live.with_cluster(cluster);
            }
            let report = super::run(lab, options, Some(&mut live), stop)?;
            *cluster = live.take_cluster();
            Ok(report)
        };
        let mut report = run(Start::Placed, options)?;
        if !self.no_home && !self.home_rows.is_empty() {
            let options = Options { rows: self.home_rows.clone(), scale: options.scale.times(HOME_SCALE), with_static: false };
            report.add_home_rows(run(Start::Home, &options)?);
        }
        Ok(report)
    }
}

fn show(reports: &[Report], json: Option<&Path>) -> anyhow::Result<()> {
    let Some(first) = reports.first() else { bail!("nothing was measured") };
    println!("{}", report_table(reports));
    println!("live side: {}", first.conditions.live_side);
    let scale = format!("times in seconds of the paper; {} real seconds stand for 300", first.conditions.time_scale_s);
    if first.conditions.hosts.is_empty() {
        println!("{scale} ({HOME_SCALE} times as many in rows that start at home)");
    } else {
        println!("{scale}, the work of one process on a CPU of the fastest host\n{}", hosts_table(&first.conditions.hosts));
    }
    for row in reports.iter().flat_map(|report| &report.rows).filter(|row| row.entitlement < MIN_ENTITLEMENT) {
        println!("row {}: not to be trusted, the nodes got only {:.3} of their CPU", row.processes, row.entitlement);
    }
    let all = Report { conditions: first.conditions.clone(), rows: reports.iter().flat_map(|report| report.rows.clone()).collect() };
    Ok(save_json(&all, json)?)
}

fn status_table(status: &mosix_api::control::Status) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING).set_header(["node", "state", "speed", "cpus", "load", "free MiB", "guests", "away"]);
    for node in &status.nodes {
        table.add_row([
            node.name.clone(),
            node.state.clone(),
            format!("{:.3}", node.speed),
            node.cpus.to_string(),
            format!("{:.2}", node.load),
            (node.memory_free_bytes >> 20).to_string(),
            node.guests.to_string(),
            node.away.to_string(),
        ]);
    }
    format!("{}\n{table}\n", status.health)
}
