//! Table 1: K identical processes on 16 workstations, placed once by PVM, and balanced live.
//!
//! Two sides that know nothing of each other: the static one is [`crate::pvm::VirtualMachine`]; the live one is whatever
//! implements [`LiveSide`]. Each row runs on one and then on the other, in the same lab, and checks itself
//! ([`crate::check`]).
//!
//! Variants on 2 cores, Linux 6.18, each with `--no-home`:
//!
//! | arguments | result |
//! |---|---|
//! | `--rows 40 --no-static --time-scale 60` | 1.1 % above the ideal |
//! | `--slow 13-16:1/3 --rows 16` | PVM takes 1.95 times as long; with `--rotation` 2.34 |
//! | `--rows 24,33 --runs 30 --time-scale 5` | 466 to 489 s and 688 to 730 s; no failures |
//!
//! With 40 tasks, bursts of about 20 moves share the 2 cores, which costs 2 s of a 30 s run. On a slower machine with Linux 7.3, the demo is 0.4 to 2.9 % above the
//! ideal, or 2.5 to 4.4 % with 24 tasks (1.5 % at `--time-scale 30`).

pub mod command;

use mosix_lab::{Lab, Node, StopFlag};

use crate::Result;
use crate::check::Measured;
use crate::paper;
use crate::pvm::VirtualMachine;
use crate::row::{Conditions, Report};
use crate::scale::TimeScale;
use crate::table::{Computer, Table};

/// Most processes of one row.
pub const MAX_PROCESSES: u32 = 1024;

/// How time is taken.
pub(crate) const TIMING: &str = "start signal to last result, all processes started before; paper seconds = real * 300 / time_scale_s";

/// The side that moves running processes.
pub trait LiveSide {
    /// Where its processes start, e.g. `pvm` (PVM's placement) or `home` (all on one node); becomes [`Row::start`].
    fn start(&self) -> &str;

    /// The side in words, for the conditions.
    fn describe(&self) -> String;

    /// Moves nothing until the next [`Self::run`]: the static side comes first, in the same lab.
    ///
    /// # Errors
    /// If it cannot be told.
    fn rest(&mut self) -> Result<()> {
        Ok(())
    }

    /// Runs `processes` processes of `cpu_s` CPU seconds each to their end. `placement` says on which node (index) PVM put each of them.
    /// The quota is on when this is called and must be on when it returns; nothing of the run may be left in the lab.
    ///
    /// # Errors
    /// If a process fails or gets lost.
    fn run(&mut self, lab: &Lab, placement: &[usize], cpu_s: f64, stop: &StopFlag) -> Result<LiveRun>;
}

/// Result of a run with migration.
#[derive(Debug, Clone, PartialEq)]
pub struct LiveRun {
    /// From the start signal to the end of the last process, real seconds.
    pub elapsed_s: f64,
    /// Completed moves.
    pub migrations: u32,
    /// How long the process of each move stood still, ms, as far as it is known.
    pub freezes_ms: Vec<f64>,
    /// Lowest CPU received / CPU entitled of the nodes that were busy all the time.
    pub entitlement: f64,
}

impl Measured for LiveRun {
    fn entitlement(&self) -> f64 {
        self.entitlement
    }
}

/// What to run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Numbers of processes.
    pub rows: Vec<u32>,
    /// T.
    pub scale: TimeScale,
    /// Whether PVM's column is wanted.
    pub with_static: bool,
}

/// The rows of the paper, and 30, which its row 31 seems to have been.
pub fn all_rows() -> Vec<u32> {
    let mut rows: Vec<u32> = paper::TABLE1.iter().map(|row| row.processes).chain([30]).collect();
    rows.sort_unstable();
    rows
}

/// Runs all rows. `live` is `None` for PVM's column alone.
///
/// # Errors
/// The first error; rows measured so far are lost, the lab is as before.
pub fn run(lab: &Lab, options: &Options, mut live: Option<&mut dyn LiveSide>, stop: &StopFlag) -> Result<Report> {
    let computers: Vec<Computer> = lab.nodes().iter().map(|node| Computer { cpus: 1, speed: node.relative_speed }).collect();
    let start = live.as_deref().map_or("none", |live| live.start()).to_owned();
    let mut table = Table::new(options, conditions(lab, options, live.as_deref()), &computers, &start)?;
    let cpu_s = options.scale.cpu_s(speed(lab));
    // One side after the other, not row by row: PVM's daemons are gone when the live side runs, and start only once.
    if options.with_static {
        live.iter_mut().try_for_each(|live| live.rest())?;
        let mut machine = VirtualMachine::boot(lab, stop)?;
        table.static_side(&mut |processes| machine.run_tasks(processes, cpu_s, false))?;
        machine.halt()?;
    }
    if let Some(live) = &mut live {
        table.live_side(&mut |placement| live.run(lab, placement, cpu_s, stop))?;
    }
    Ok(table.finish())
}

/// A process needs its 300 s on a normal node.
fn relative_speeds(lab: &Lab) -> Vec<f64> {
    lab.nodes().iter().map(|node| node.relative_speed).collect()
}

/// Speed of a normal node: the fastest ones.
fn speed(lab: &Lab) -> f64 {
    lab.nodes().iter().map(Node::speed).fold(0.0, f64::max)
}

fn conditions(lab: &Lab, options: &Options, live: Option<&(dyn LiveSide + '_)>) -> Conditions {
    let normal = lab.nodes().first().map(|node| node.quota);
    Conditions {
        nodes: lab.nodes().len(),
        speed: speed(lab),
        relative_speeds: relative_speeds(lab),
        quota_us: normal.map_or(0, |quota| quota.quota_us),
        period_us: normal.map_or(0, |quota| quota.period_us),
        time_scale_s: options.scale.t_s(),
        cpus: std::thread::available_parallelism().map_or(0, std::num::NonZero::get),
        kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().into(),
        static_side: if options.with_static {
            "PVM 3.4, one pvm_spawn, PvmTaskDefault, daemons inside the nodes' quota".into()
        } else {
            "none".into()
        },
        live_side: live.map_or_else(|| "none".into(), LiveSide::describe),
        timing: TIMING.into(),
        repeated: Vec::new(),
        hosts: Vec::new(),
    }
}
