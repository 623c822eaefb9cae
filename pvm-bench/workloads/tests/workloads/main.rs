//! Runs the programs that the benchmarks move.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod burn;
mod churn;
mod shuffle;
