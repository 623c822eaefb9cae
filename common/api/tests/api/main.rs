//! Tests of the formats that users see or store.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod control;
