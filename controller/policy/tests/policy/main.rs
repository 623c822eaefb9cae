//! Tests of the balancing policy, alone and in a closed loop.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod closed_loop;
mod common;
mod decide;
mod golden;
mod gossip;
mod ledger;
mod rules;
