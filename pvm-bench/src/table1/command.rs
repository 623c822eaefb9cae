//! `pvm-bench table1`: in a lab, or on the nodes of a real cluster.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, bail};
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
use crate::{save_json, up};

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
        return run_on_hosts(args, &stop);
    }
    let Table1Args {
        hosts: _,
        rows,
        time_scale,
        home_rows,
        no_home,
        runs,
        keep,
        static_only,
        control,
        rotation,
        plain,
        no_static,
        json,
        lab,
    } = args;
    let options = Options { rows: if rows.is_empty() { all_rows() } else { rows }, scale: time_scale, with_static: !no_static };
    let started = Instant::now();
    let lab = lab.up(keep)?;
    eprintln!("lab: {} workstations up in {:.1} s", lab.nodes().len(), started.elapsed().as_secs_f64());
    let what = if static_only {
        Side::Static
    } else if control {
        Side::Control
    } else {
        Side::Live { home_rows: if no_home { Vec::new() } else { home_rows }, rotation, plain }
    };
    let result = measure(&lab, &options, &what, runs, &stop).and_then(|(reports, cluster)| {
        show(&reports, json.as_deref())?;
        Ok(cluster)
    });
    match result {
        Ok(Some(cluster)) if keep => {
            lab.set_quota(true)?;
            up::leave(&lab, cluster);
            Ok(())
        }
        other => {
            drop(other?);
            Ok(lab.down()?)
        }
    }
}

fn run_on_hosts(args: Table1Args, stop: &StopFlag) -> anyhow::Result<()> {
    let mut hosts = Hosts::connect(&args.hosts, stop)?;
    let rows = if args.rows.is_empty() { hosts.rows() } else { args.rows };
    let options = Options { rows, scale: args.time_scale, with_static: !args.no_static };
    let mut reports = Vec::new();
    for run in 1..=args.runs {
        announce(run, args.runs);
        reports.push(hosts.table(&options, !args.static_only, stop)?);
    }
    drop(hosts);
    show(&reports, args.json.as_deref())
}

enum Side {
    Static,
    Control,
    Live { home_rows: Vec<u32>, rotation: bool, plain: bool },
}

fn measure(lab: &Lab, options: &Options, side: &Side, runs: u32, stop: &StopFlag) -> anyhow::Result<(Vec<Report>, Option<Cluster>)> {
    let mut reports = Vec::new();
    let mut cluster = None;
    for run in 1..=runs {
        announce(run, runs);
        match side {
            Side::Static => reports.push(super::run(lab, options, None, stop)?),
            Side::Control => reports.push(super::run(lab, options, Some(&mut FreeMigration::new()?), stop)?),
            Side::Live { home_rows, rotation, plain } => {
                let (report, left) = live_run(lab, options, (home_rows, *rotation, *plain), cluster.take(), stop)?;
                reports.push(report);
                cluster = Some(left);
            }
        }
    }
    if let Some(cluster) = &cluster {
        println!("{}", status_table(&cluster.status(0)?));
    }
    Ok((reports, cluster))
}

fn announce(run: u32, runs: u32) {
    if runs > 1 {
        eprintln!("run {run} of {runs}");
    }
}

/// PVM's side, the live side from PVM's placement, and the live side from one node.
fn live_run(
    lab: &Lab,
    options: &Options,
    (home_rows, rotation, plain): (&[u32], bool, bool),
    cluster: Option<Cluster>,
    stop: &StopFlag,
) -> anyhow::Result<(Report, Cluster)> {
    let mut live = Live::new(Start::Placed, options.scale, rotation)?.with_plain(plain);
    if let Some(cluster) = cluster {
        live = live.with_cluster(cluster);
    }
    let mut report = super::run(lab, options, Some(&mut live), stop)?;
    let mut cluster = live.take_cluster();
    if !home_rows.is_empty() {
        let scale = options.scale.times(HOME_SCALE);
        let mut from_home = Live::new(Start::Home, scale, rotation)?;
        if let Some(cluster) = cluster.take() {
            from_home = from_home.with_cluster(cluster);
        }
        let home_options = Options { rows: home_rows.to_vec(), scale, with_static: false };
        let home = super::run(lab, &home_options, Some(&mut from_home), stop)?;
        cluster = from_home.take_cluster();
        report.add_home_rows(home);
    }
    Ok((report, cluster.context("no live run was asked for: give --rows or --home-rows")?))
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

fn status_table(status: &mosix_wire::control::Status) -> String {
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
