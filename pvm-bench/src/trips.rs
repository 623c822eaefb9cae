//! Round trips of one byte, and throughput: what [`paths`](crate::paths) and [`channels`](crate::channels) tell.

use std::path::PathBuf;

use clap::Args;
use mosix_lab::default_run_dir;
use serde::{Deserialize, Serialize};

use crate::stats::{extremes_and_median, upper_median};

/// What both commands want to know.
#[derive(Debug, Args)]
pub struct TripArgs {
    /// Rounds; in each all ways have their turn
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) rounds: u32,
    /// MiB that are sent on each way in a round
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) mib: u32,
    /// Also write the result as JSON
    #[arg(long)]
    pub(crate) json: Option<PathBuf>,
    /// Folder for the lab's files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

impl TripArgs {
    pub(crate) fn run_dir(&self) -> PathBuf {
        self.run_dir.clone().unwrap_or_else(default_run_dir)
    }
}

/// What was measured on one way.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Row {
    /// Which one.
    pub path: String,
    /// Of all round trips of one byte.
    pub least_us: f64,
    /// Of the same.
    pub median_us: f64,
    /// Median of the rounds.
    pub mib_per_s: f64,
}

/// The same, while it is measured.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    pub(crate) trips_us: Vec<f64>,
    /// MiB/s, one a round.
    pub(crate) speeds: Vec<f64>,
}

impl Samples {
    pub(crate) fn row(self, path: impl Into<String>) -> Row {
        let (least_us, median_us, _) = extremes_and_median(self.trips_us).unwrap_or((f64::NAN, f64::NAN, f64::NAN));
        Row { path: path.into(), least_us, median_us, mib_per_s: upper_median(&self.speeds).unwrap_or(f64::NAN) }
    }
}

pub(crate) fn print(over: &str, rows: &[Row]) {
    println!("{:44} {:>9} {:>9} {:>9}", format!("one byte there and back, {over}"), "least", "median", "MiB/s");
    for Row { path, least_us, median_us, mib_per_s } in rows {
        println!("{path:44} {least_us:>6.1} us {median_us:>6.1} us {mib_per_s:>9.0}");
    }
}
