//! Runs the benchmarks in small labs.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod hosts;
mod migrate;
mod static_side;
mod studies;
