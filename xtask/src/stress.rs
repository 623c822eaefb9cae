//! `cargo xtask test --stress`: repeats tests while all CPUs are busy, with other delays at the fail points in each run.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use clap::Args;

use crate::junit::Counts;

/// The lab tests pass this variable's value on to the fail points of their nodes.
pub(crate) const SEED_VARIABLE: &str = "MOSIX_STRESS_SEED";

/// Options of `cargo xtask test`.
#[derive(Debug, Args)]
pub(crate) struct Stress {
    /// Repeat the tests whose names contain NAME under load, with delays at the fail points, until one fails
    #[arg(long = "stress", id = "stress", value_name = "NAME", conflicts_with_all = ["quick", "smoke", "full"])]
    pub(crate) name: Option<String>,
    /// Number of runs of --stress
    #[arg(long, requires = "stress", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Seed of the delays in the first run; each further run adds 1
    #[arg(long, requires = "stress", default_value_t = 1)]
    seed: u32,
}

impl Stress {
    /// Calls `run` with each seed, and stops at the first failure.
    pub(crate) fn repeat(&self, mut run: impl FnMut(u32) -> Result<Counts>) -> Result<Counts> {
        under_load(|| {
            let mut counts = Counts::default();
            for seed in (0..self.runs).map(|index| self.seed.wrapping_add(index)) {
                counts.add(run(seed)?);
                if counts.failed > 0 {
                    println!("xtask: `--seed {seed}` repeats the delays of the failed run");
                    break;
                }
            }
            Ok(counts)
        })
    }
}

fn under_load<T>(work: impl FnOnce() -> T) -> T {
    static IS_LOADED: AtomicBool = AtomicBool::new(false);
    IS_LOADED.store(true, Ordering::Relaxed);
    for _ in 0..crate::test::cpus() {
        std::thread::spawn(|| {
            while IS_LOADED.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
    }
    let result = work();
    IS_LOADED.store(false, Ordering::Relaxed);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_ends_the_runs() {
        let run = |seed| Ok(Counts { passed: usize::from(seed != 7), failed: usize::from(seed == 7), ..Counts::default() });
        let counts = Stress { name: None, runs: 10, seed: 5 }.repeat(run).unwrap();
        assert_eq!((counts.passed, counts.failed), (2, 1));
    }
}
