//! A table that is being filled: rows for numbers of processes, first as PVM places them, then with moves.
//!
//! It knows nothing of the machines but their speeds: each side is a function that runs one row.

use indicatif::ProgressBar;
use mosix_policy::optimal::{clairvoyant_s, greedy_unequal_s};

use crate::check::checked;
use crate::paper::WORK_S;
use crate::progress::{self, OVERHEAD_S, duration, say};
use crate::pvm::Run;
use crate::row::{Conditions, Report, Row};
use crate::scale::TimeScale;
use crate::stats::upper_median;
use crate::table1::{LiveRun, MAX_PROCESSES, Options};
use crate::{BenchError, Result};

/// One of the machines.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Computer {
    /// How many processes run at once.
    pub(crate) cpus: u32,
    /// Speed of one CPU, relative to the fastest: a process needs its 300 s on that.
    pub(crate) speed: f64,
}

/// The table.
pub(crate) struct Table {
    report: Report,
    scale: TimeScale,
    computers: Vec<Computer>,
    /// For each row the machine (index) where PVM put each process; without PVM's side, where it would, near enough.
    placements: Vec<Vec<usize>>,
    progress: ProgressBar,
}

impl Table {
    /// An empty one. `start`: see [`Row::start`].
    ///
    /// # Errors
    /// If a row has no processes, or too many.
    pub(crate) fn new(options: &Options, conditions: Conditions, computers: &[Computer], start: &str) -> Result<Self> {
        if let Some(bad) = options.rows.iter().find(|row| !(1..=MAX_PROCESSES).contains(*row)) {
            return Err(BenchError::Run { what: "Table 1".into(), why: format!("{bad} processes; 1 to {MAX_PROCESSES}") });
        }
        let round_robin = |processes: &u32| (0..computers.len()).cycle().take(*processes as usize).collect();
        Ok(Self {
            report: Report { conditions, rows: options.rows.iter().map(|row| empty_row(*row, computers, start)).collect() },
            scale: options.scale,
            computers: computers.to_vec(),
            placements: options.rows.iter().map(round_robin).collect(),
            progress: progress::bar(options.rows.len() as u64),
        })
    }

    /// Fills PVM's column. `run` runs so many processes.
    ///
    /// # Errors
    /// The first one of a run.
    pub(crate) fn static_side(&mut self, run: &mut dyn FnMut(u32) -> Result<Run>) -> Result<()> {
        let Self { report: Report { conditions, rows }, scale, computers, placements, progress } = self;
        progress.reset();
        let about = about(rows, *scale, |row| static_s(row.processes, computers));
        let then = if rows.iter().any(|row| row.start != "none") { "; then with moves" } else { "" };
        say(progress, &format!("{} rows as PVM places them, {about}{then}", rows.len()));
        for (row, placement) in rows.iter_mut().zip(placements) {
            let expected_s = scale.to_real_s(static_s(row.processes, computers)) + OVERHEAD_S;
            let (run, again) =
                progress::during(progress, format!("PVM, {} processes", row.processes), expected_s, || checked(|| run(row.processes)))?;
            row.pvm_s = Some(scale.to_paper_s(run.elapsed_s));
            *placement = run.placement;
            finish(row, run.entitlement, again, conditions, progress);
        }
        Ok(())
    }

    /// Fills the columns of live balancing. `run` runs processes that start on these machines.
    ///
    /// # Errors
    /// The first one of a run.
    pub(crate) fn live_side(&mut self, run: &mut dyn FnMut(&[usize]) -> Result<LiveRun>) -> Result<()> {
        let Self { report: Report { conditions, rows }, scale, placements, progress, .. } = self;
        progress.reset();
        let (mut rest, mut placements) = (rows.as_mut_slice(), placements.iter());
        while let (Some((row, left)), Some(placement)) = (rest.split_first_mut(), placements.next()) {
            let expected_s = scale.to_real_s(row.greedy_s) + OVERHEAD_S;
            let (run, again) =
                progress::during(progress, format!("live, {} processes", row.processes), expected_s, || checked(|| run(placement)))?;
            row.live_s = Some(scale.to_paper_s(run.elapsed_s));
            row.migrations = Some(run.migrations);
            row.freeze_p50_ms = upper_median(&run.freezes_ms);
            finish(row, run.entitlement, again, conditions, progress);
            say(progress, &news(row, left, *scale));
            rest = left;
        }
        Ok(())
    }

    /// Fills both sides, row by row: static, live, and static again. The host's speed drifts, and so affects both alike. The two runs
    /// without a move give the noise. `run` runs so many processes, with or without balancing.
    ///
    /// # Errors
    /// The first one of a run.
    pub(crate) fn alternately(&mut self, run: &mut dyn FnMut(u32, bool) -> Result<LiveRun>) -> Result<()> {
        let Self { report: Report { conditions, rows }, scale, computers, progress, .. } = self;
        let all_runs_s = |row: &Row| alternating_s(row.processes, computers);
        say(
            progress,
            &format!("each row runs as PVM places it, with balancing, and as PVM places it again: {}", about(rows, *scale, all_runs_s)),
        );
        for row in rows {
            let (tasks, unmoved_s) = (row.processes, static_s(row.processes, computers));
            let mut once = |name: &str, paper_s, is_live| {
                let expected_s = scale.to_real_s(paper_s) + OVERHEAD_S;
                progress::during(progress, format!("{name}, {tasks} processes"), expected_s, || run(tasks, is_live))
            };
            let (before, live, after) = (once("PVM", unmoved_s, false)?, once("live", row.greedy_s, true)?, once("PVM", unmoved_s, false)?);
            let mean_s = f64::midpoint(before.elapsed_s, after.elapsed_s);
            (row.pvm_s, row.noise) = (Some(scale.to_paper_s(mean_s)), Some((before.elapsed_s - after.elapsed_s).abs() / mean_s));
            (row.live_s, row.migrations) = (Some(scale.to_paper_s(live.elapsed_s)), Some(live.migrations));
            row.freeze_p50_ms = upper_median(&live.freezes_ms);
            finish(row, live.entitlement, false, conditions, progress);
            say(progress, &times(row));
        }
        Ok(())
    }

    /// What it has become.
    pub(crate) fn finish(self) -> Report {
        self.progress.finish_and_clear();
        self.report
    }
}

fn empty_row(processes: u32, computers: &[Computer], start: &str) -> Row {
    let speeds: Vec<f64> = computers.iter().flat_map(|one| std::iter::repeat_n(one.speed, one.cpus as usize)).collect();
    Row {
        processes,
        greedy_s: greedy_unequal_s(processes, &speeds, WORK_S),
        bound_s: clairvoyant_s(&vec![WORK_S; processes as usize], &speeds),
        start: start.into(),
        pvm_s: None,
        live_s: None,
        noise: None,
        migrations: None,
        freeze_p50_ms: None,
        // The lowest seen so far; every finished side lowers it to a real one.
        entitlement: f64::MAX,
    }
}

/// The least time for the three runs of a row in [`Table::alternately`].
pub(crate) fn alternating_s(processes: u32, computers: &[Computer]) -> f64 {
    2.0 * static_s(processes, computers) + empty_row(processes, computers, "").greedy_s
}

/// How long processes take that are spread evenly and stay: the most burdened machine decides.
fn static_s(processes: u32, computers: &[Computer]) -> f64 {
    let each = processes.div_ceil(u32::try_from(computers.len()).unwrap_or(u32::MAX).max(1));
    let time_s = |one: &Computer| (f64::from(each) / f64::from(one.cpus.max(1))).max(1.0) * WORK_S / one.speed;
    computers.iter().map(time_s).fold(0.0, f64::max)
}

/// A row that is complete.
fn times(row: &Row) -> String {
    let seconds = |name: &str, time: Option<f64>| time.map(|time| format!("{name} {time:.0} s")).into_iter();
    let times: Vec<String> = seconds("PVM", row.pvm_s).chain(seconds("moved", row.live_s)).collect();
    format!("{} processes, start {}: {}", row.processes, row.start, times.join(", "))
}

/// The same, and what is left to do.
fn news(row: &Row, left: &[Row], scale: TimeScale) -> String {
    let left = match left.len() {
        0 => "all rows done".to_owned(),
        rows => format!("{rows} left, {}", about(left, scale, |row| row.greedy_s)),
    };
    format!("{}; {left}", times(row))
}

/// How long these rows will take.
fn about(rows: &[Row], scale: TimeScale, paper_s: impl Fn(&Row) -> f64) -> String {
    duration(rows.iter().map(|row| scale.to_real_s(paper_s(row)) + OVERHEAD_S).sum())
}

/// Writes down how believable a side of a row is.
fn finish(row: &mut Row, entitlement: f64, again: bool, conditions: &mut Conditions, progress: &ProgressBar) {
    row.entitlement = row.entitlement.min(entitlement);
    if again && !conditions.repeated.contains(&row.processes) {
        conditions.repeated.push(row.processes);
    }
    progress.inc(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sides_alternate_and_the_runs_without_a_move_give_the_noise() {
        let options = Options { rows: vec![2, 3], scale: TimeScale::new(300.0).unwrap(), with_static: true };
        let computers = [1.0, 0.5].map(|speed| Computer { cpus: 1, speed });
        let mut table = Table::new(&options, Conditions::default(), &computers, "placed").unwrap();
        let (mut order, mut times) = (Vec::new(), [570.0, 460.0, 630.0].into_iter().cycle());
        let mut run = |processes, is_live| {
            order.push((processes, is_live));
            Ok(LiveRun { elapsed_s: times.next().unwrap(), migrations: 1, freezes_ms: Vec::new(), entitlement: 1.0 })
        };
        table.alternately(&mut run).unwrap();
        assert_eq!(order, [(2, false), (2, true), (2, false), (3, false), (3, true), (3, false)]);
        let row = &table.finish().rows[0];
        assert_eq!((row.pvm_s, row.live_s, row.noise), (Some(600.0), Some(460.0), Some(0.1)));
    }

    #[test]
    fn a_finished_row_tells_what_is_left() {
        let row = |processes, greedy_s, pvm_s, live_s| Row {
            processes,
            greedy_s,
            bound_s: 300.0,
            start: "placed".into(),
            pvm_s,
            live_s,
            noise: None,
            migrations: None,
            freeze_p50_ms: None,
            entitlement: 1.0,
        };
        let scale = TimeScale::new(10.0).unwrap();
        let (done, left) = (row(24, 450.0, Some(600.4), Some(466.0)), [row(25, 525.0, None, None), row(33, 705.0, None, None)]);
        assert_eq!(news(&done, &left, scale), "24 processes, start placed: PVM 600 s, moved 466 s; 2 left, about 45 s");
        let home = Row { pvm_s: None, ..done };
        assert_eq!(news(&home, &[], scale), "24 processes, start placed: moved 466 s; all rows done");
        assert_eq!(about(&vec![home; 20], scale, |row| row.greedy_s), "about 6 min");
    }
}
