//! Tests of ptrace with real processes, and a model of the events of a userfaultfd.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may panic")]

mod change_order;
mod hold;
mod killed_tracer;
mod partial;
mod timeouts;
mod visit;
