//! Results: rows and the conditions under which they hold, as JSON and as a table.

use comfy_table::{CellAlignment, Table, presets};
use serde::{Deserialize, Serialize};

use crate::paper;
use crate::stats::{Spread, percent};

/// One row of Table 1. All times in seconds of the paper (one process = 300 s).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Number of processes.
    pub processes: u32,
    /// Greedy balancing without cost: the paper's column "optimal", or what it would be for the speeds of this lab's nodes.
    pub greedy_s: f64,
    /// What no schedule can beat.
    pub bound_s: f64,
    /// Where the live side's processes started: `none` without a live side, else as it calls it.
    pub start: String,
    /// Static placement by PVM.
    pub pvm_s: Option<f64>,
    /// Live balancing.
    pub live_s: Option<f64>,
    /// By how much two runs without a move have differed, as a share of their mean. Only on real machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub noise: Option<f64>,
    /// Moves during the live run.
    pub migrations: Option<u32>,
    /// How long a moved process stood still, median, ms.
    pub freeze_p50_ms: Option<f64>,
    /// Lowest CPU received / CPU entitled of the row's runs; 1 on real machines, where it is not measured.
    pub entitlement: f64,
}

/// A real machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostRow {
    /// Its name.
    pub name: String,
    /// Its CPUs.
    pub cpus: u32,
    /// Speed of one of them, relative to the fastest host.
    pub speed: f64,
    /// Its kernel.
    pub kernel: String,
}

/// Under what conditions the rows were measured.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    /// Nodes in the lab, or real machines.
    pub nodes: usize,
    /// Speed of a normal node (the fastest) as a share of one core.
    pub speed: f64,
    /// Speed of each node, relative to a normal one.
    pub relative_speeds: Vec<f64>,
    /// Its quota, microseconds per period; 0 on real machines, which have none.
    pub quota_us: u64,
    /// The period, microseconds.
    pub period_us: u64,
    /// Real seconds that stand for 300.
    pub time_scale_s: f64,
    /// CPUs of the machine, or of all real ones.
    pub cpus: usize,
    /// Its kernel, or those of the real ones.
    pub kernel: String,
    /// The static side, in words.
    pub static_side: String,
    /// The live side, in words.
    pub live_side: String,
    /// How time was taken.
    pub timing: String,
    /// Rows with a run that was repeated because the nodes were starved.
    pub repeated: Vec<u32>,
    /// The real machines; none in a lab.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostRow>,
}

impl Conditions {
    /// Whether the nodes are as many and as equal as the paper's: else its figures say nothing about these.
    fn are_the_papers(&self) -> bool {
        self.hosts.is_empty() && self.nodes == paper::NODES as usize && self.relative_speeds.iter().all(|speed| (speed - 1.0).abs() < 1e-6)
    }
}

/// Everything.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The conditions.
    pub conditions: Conditions,
    /// The rows, in the order asked for.
    pub rows: Vec<Row>,
}

impl Report {
    /// Takes in the rows of runs that start at home. PVM's time for the same number is the one measured already.
    pub fn add_home_rows(&mut self, home: Report) {
        for mut row in home.rows {
            row.pvm_s = self.rows.iter().find(|known| known.processes == row.processes).and_then(|known| known.pvm_s);
            self.rows.push(row);
        }
        self.conditions.repeated.extend(home.conditions.repeated);
    }
}

/// For people: the real machines, one a line.
pub fn hosts_table(hosts: &[HostRow]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["host", "CPUs", "speed", "kernel"]);
    table.add_rows(hosts.iter().map(|host| [host.name.clone(), host.cpus.to_string(), format!("{:.2}", host.speed), host.kernel.clone()]));
    table
}

/// Where a column means something.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shown {
    Everywhere,
    InLab,
    OnHosts,
}

const COLUMNS: [(&str, Shown); 14] = [
    ("processes", Shown::Everywhere),
    ("start", Shown::InLab),
    ("bound", Shown::Everywhere),
    ("greedy", Shown::Everywhere),
    ("PVM", Shown::Everywhere),
    ("vs paper", Shown::InLab),
    ("live", Shown::Everywhere),
    ("vs greedy", Shown::Everywhere),
    ("moves", Shown::Everywhere),
    ("each ms", Shown::Everywhere),
    ("PVM slower by", Shown::Everywhere),
    ("noise", Shown::OnHosts),
    ("paper says", Shown::InLab),
    ("entitled", Shown::InLab),
];

/// For people: one line for each number of processes and start, over all runs.
pub fn report_table(reports: &[Report]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    let Some(first) = reports.first() else { return table };
    let hidden = if first.conditions.hosts.is_empty() { Shown::OnHosts } else { Shown::InLab };
    let shown = |cells: [String; 14]| cells.into_iter().zip(COLUMNS).filter(move |(_, (_, shown))| *shown != hidden).map(|(cell, _)| cell);
    table.set_header(shown(COLUMNS.map(|(name, _)| name.to_owned())));
    for (index, row) in first.rows.iter().enumerate() {
        let all: Vec<&Row> = reports.iter().filter_map(|report| report.rows.get(index)).collect();
        table.add_row(shown(line(row, &all, first.conditions.are_the_papers())));
    }
    for column in table.column_iter_mut() {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn line(row: &Row, all: &[&Row], as_the_paper: bool) -> [String; 14] {
    let paper = paper::table1_row(row.processes).filter(|_| as_the_paper);
    let pvm = Spread::of(all.iter().filter_map(|row| row.pvm_s));
    let live = Spread::of(all.iter().filter_map(|row| row.live_s));
    let moves = Spread::of(all.iter().filter_map(|row| row.migrations).map(f64::from));
    let freeze = Spread::of(all.iter().filter_map(|row| row.freeze_p50_ms));
    let median = |spread: &Option<Spread>| spread.map(|spread| spread.median);
    [
        row.processes.to_string(),
        row.start.clone(),
        seconds(Some(row.bound_s)),
        seconds(Some(row.greedy_s)),
        pvm.map_or_else(dash, |spread| spread.text(1)),
        percent(median(&pvm), paper.map(|p| p.pvm_s)),
        live.map_or_else(dash, |spread| spread.text(1)),
        percent(median(&live), Some(row.greedy_s)),
        moves.map_or_else(dash, |spread| spread.text(0)),
        freeze.map_or_else(dash, |spread| spread.text(0)),
        percent(median(&pvm), median(&live)),
        all.iter().filter_map(|row| row.noise).reduce(f64::max).map_or_else(dash, |noise| format!("{:.1} %", noise * 100.0)),
        percent(paper.map(|p| p.pvm_s), paper.map(|p| p.pvm_on_mosix_s)),
        format!("{:.3}", all.iter().map(|row| row.entitlement).fold(f64::MAX, f64::min)),
    ]
}

fn dash() -> String {
    "-".into()
}

fn seconds(value: Option<f64>) -> String {
    value.map_or_else(dash, |value| format!("{value:.1}"))
}
