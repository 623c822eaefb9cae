//! Tests of the simulator and of its scenarios.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod figures;
mod model;
mod restraint;
mod shares;
