//! Options that all studies have.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::Args;
use mosix_lab::default_run_dir;

use crate::scale::{TimeScale, time_scale};

/// Times the time scale where nothing moves: only the period of the workstations' CPU quota limits how fast time may run.
pub(super) const STILL: f64 = 0.6;
/// Where processes move: that takes real time, which should be short beside their work.
pub(super) const MOVING: f64 = 1.4;

/// What to measure, how often, and where results are kept
#[derive(Debug, Clone, Args)]
pub struct StudyArgs {
    /// Few points, one run of each
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// All points, several runs of each
    #[arg(long)]
    full: bool,
    /// Runs of each point [default: 1; with --full 2 or 3, as many as there is time for]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: Option<u32>,
    /// Random work is drawn from this number
    #[arg(long, default_value_t = 1996)]
    seed: u64,
    /// Real seconds that stand for the paper's 300; where processes move they are more, where nothing moves fewer
    #[arg(long, default_value = "5", value_parser = time_scale)]
    time_scale: TimeScale,
    /// Measure again what is already there. Without it an interrupted command continues where it was
    #[arg(long)]
    fresh: bool,
    /// Folder for results, as JSON and CSV [default: results in the lab's folder]
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "study")]
    id: String,
    /// Folder for the lab's files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

/// How much is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// Few points, once.
    Quick,
    /// All points, once.
    Once,
    /// All points, several times.
    Full,
}

/// What is to be measured.
#[derive(Debug, Clone)]
pub struct Plan {
    /// How much.
    pub size: Size,
    /// Runs of each point, if the user has chosen.
    pub repeat: Option<u32>,
    /// For random work.
    pub seed: u64,
    /// How long the paper's seconds are.
    pub scale: TimeScale,
}

/// Where labs are made.
#[derive(Debug, Clone)]
pub struct Place {
    /// Id of the lab.
    pub id: String,
    /// Folder for its files.
    pub run_dir: PathBuf,
    /// Workstations.
    pub nodes: usize,
}

impl StudyArgs {
    /// What they ask for.
    pub(crate) fn plan(&self) -> Plan {
        let size = if self.quick {
            Size::Quick
        } else if self.full {
            Size::Full
        } else {
            Size::Once
        };
        Plan { size, repeat: self.repeat, seed: self.seed, scale: self.time_scale }
    }

    pub(crate) fn place(&self) -> Place {
        let run_dir = self.run_dir.clone().unwrap_or_else(default_run_dir);
        Place { id: self.id.clone(), run_dir, nodes: crate::paper::NODES as usize }
    }

    /// Folder of the results.
    pub(crate) fn results(&self) -> PathBuf {
        self.results.clone().unwrap_or_else(|| self.run_dir.clone().unwrap_or_else(default_run_dir).join("results"))
    }

    pub(crate) fn is_fresh(&self) -> bool {
        self.fresh
    }
}

impl Plan {
    /// Repetitions; `full`: how many of them a full measurement has.
    #[must_use]
    pub fn rounds(&self, full: u32) -> RangeInclusive<u32> {
        1..=self.repeat.unwrap_or(if self.size == Size::Full { full } else { 1 })
    }

    /// `few` for a quick measurement, else `all`.
    #[must_use]
    pub fn choose<'a, T>(&self, few: &'a [T], all: &'a [T]) -> &'a [T] {
        if self.size == Size::Quick { few } else { all }
    }

    /// The command by which a study is measured in this way.
    #[must_use]
    pub fn command(&self, study: &str) -> String {
        let size = match self.size {
            Size::Quick => " --quick",
            Size::Once => "",
            Size::Full => " --full",
        };
        let repeat = self.repeat.map(|repeat| format!(" --repeat {repeat}")).unwrap_or_default();
        // `pvm-bench table1` is older, and has options of its own.
        let study = if study == "table1" { "report --only table1" } else { study };
        format!("pvm-bench {study}{size}{repeat} --seed {} --time-scale {}", self.seed, self.scale.t_s())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_names_its_command() {
        let plan = Plan { size: Size::Full, repeat: None, seed: 7, scale: TimeScale::new(5.0).unwrap() };
        assert_eq!(plan.command("fig2"), "pvm-bench fig2 --full --seed 7 --time-scale 5");
        assert!(plan.command("table1").starts_with("pvm-bench report --only table1 --full"));
        assert_eq!((plan.rounds(3), plan.choose(&[1], &[1, 2])), (1..=3, &[1, 2][..]));
        let plan = Plan { size: Size::Quick, repeat: Some(2), ..plan };
        assert_eq!(plan.command("fig2"), "pvm-bench fig2 --quick --repeat 2 --seed 7 --time-scale 5");
        assert_eq!((plan.rounds(3), plan.choose(&[1], &[1, 2])), (1..=2, &[1][..]));
    }
}
