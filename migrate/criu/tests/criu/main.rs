//! Tests with a real CRIU, and a model of the events of post-copy.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may panic")]

mod bed;
mod change_order;
mod dump;
mod lazy;
mod premem;

/// Not a test: the program that the tests move.
#[test]
fn specimen_program() {
    bed::specimen::run_if_asked();
}
