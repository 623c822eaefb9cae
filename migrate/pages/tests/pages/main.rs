//! Tests of copying memory, with real processes and with models.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may panic")]

mod bed;
mod check;
mod dynamics;
mod live;
mod sink;
