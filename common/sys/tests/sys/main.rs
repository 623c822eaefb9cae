//! Tests of ptrace with real processes.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may panic")]

mod hold;
mod killed_tracer;
mod partial;
mod visit;
