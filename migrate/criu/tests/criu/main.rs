//! Tests with a real CRIU.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may panic")]

mod bed;
mod dump;
mod images;
mod lazy;
mod premem;

/// Not a test: the program that the tests move.
#[test]
fn specimen_program() {
    bed::specimen::run_if_asked();
}
