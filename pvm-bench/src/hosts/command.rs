//! `pvm-bench hosts`: the comparison on the cluster of this machine, with nothing to choose.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use mosix_lab::StopFlag;

use super::Hosts;
use crate::paper::WORK_S;
use crate::report::chart::{Axis, Chart, Series, Source};
use crate::row::{Report, Row, hosts_table, report_table};
use crate::scale::{TimeScale, time_scale};
use crate::stats::Spread;
use crate::table1::Options;

/// A task lasts as long as this many moves, within [`TASK_S`]: in the paper a move is short beside a task.
const MOVES_PER_TASK: f64 = 10.0;
const TASK_S: (f64, f64) = (30.0, 300.0);
/// What the runs of `--quick` may take together, without the starts of PVM.
const QUICK_S: f64 = 300.0;

/// Static PVM against live balancing on all nodes of this machine's cluster; writes a table and a figure
#[derive(Debug, Args)]
pub(crate) struct HostsArgs {
    /// Directory for table.txt, figure.svg and result.json
    #[arg(long, default_value = "comparison", value_name = "DIR")]
    out: PathBuf,
    /// Only one row, with tasks so short that its runs take five minutes
    #[arg(long, conflicts_with = "rows")]
    quick: bool,
    /// Numbers of tasks [default: from the number of CPUs]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<u32>,
    /// Seconds that a task takes on the fastest CPU [default: as long as 10 moves, from 30 to 300]
    #[arg(long, value_parser = time_scale)]
    time_scale: Option<TimeScale>,
    /// Repetitions; the table then shows the median and the spread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

pub(crate) fn command(args: &HostsArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    // Nobody must take the results of an earlier comparison for those of one that has failed.
    let _ = std::fs::rename(args.out.join("result.json"), args.out.join("earlier.json"));
    eprintln!("checking the hosts, and measuring their speeds");
    let mut hosts = Hosts::connect(&[], &stop)?;
    std::fs::create_dir_all(&args.out).with_context(|| format!("cannot create {}", args.out.display()))?;
    let quick = args.quick.then(|| hosts.quick_row());
    let scale = match args.time_scale {
        Some(scale) => scale,
        None => {
            let task_s = (hosts.longest_move_s()? * MOVES_PER_TASK).clamp(TASK_S.0, TASK_S.1);
            let longest_s = quick.map_or(task_s, |(_, paper_s)| (QUICK_S * WORK_S / paper_s).max(1.0));
            TimeScale::new(task_s.min(longest_s).round()).map_err(anyhow::Error::msg)?
        }
    };
    let task = format!("A task takes {} s on the fastest CPU; the table counts that as the paper's 300 s.", scale.t_s());
    eprintln!("{task}");
    let legend = format!("{task}\nThe noise is the difference between the two runs without a move, before and after the live one.");
    let rows = quick.map_or_else(|| if args.rows.is_empty() { hosts.rows() } else { args.rows.clone() }, |(row, _)| vec![row]);
    let options = Options { rows, scale, with_static: true };
    let mut reports = Vec::new();
    for run in 1..=args.runs {
        eprintln!("run {run} of {}", args.runs);
        reports.push(hosts.table(&options, true, &stop)?);
        // After each run, so that an interrupted comparison keeps its results.
        let table = format!("{}\n{legend}\n{}\n", report_table(&reports), hosts_table(&reports[0].conditions.hosts));
        print!("{table}");
        let figure = figure(&options.rows, &reports).svg_with_legend()?;
        for (name, text) in [("table.txt", table), ("figure.svg", figure), ("result.json", serde_json::to_string_pretty(&reports)?)] {
            std::fs::write(args.out.join(name), text).with_context(|| format!("cannot write {name} in {}", args.out.display()))?;
        }
    }
    println!("table.txt, figure.svg and result.json are in {}", std::path::absolute(&args.out)?.display());
    Ok(())
}

fn figure(rows: &[u32], reports: &[Report]) -> Chart {
    let series = |name: &str, colour, source, time_s: fn(&Row) -> Option<f64>| {
        let point = |at: usize| Some((at as f64, Spread::of(reports.iter().filter_map(|report| time_s(report.rows.get(at)?)))?));
        Series { name: name.to_owned(), colour, source, points: (0..rows.len()).filter_map(point).collect() }
    };
    Chart {
        title: String::new(),
        y: "seconds of the paper".to_owned(),
        series: vec![
            series("static PVM", (213, 94, 0), Source::Here, |row| row.pvm_s),
            series("live balancing", (0, 114, 178), Source::Here, |row| row.live_s),
            series("ideal", (150, 150, 150), Source::Theory, |row| Some(row.greedy_s)),
        ],
        axis: Axis::Groups(rows.iter().map(|tasks| format!("{tasks} tasks")).collect()),
        narrow: false,
    }
}
