//! Tests of served files and directories, through real mounts.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod environment;
mod served;
mod trees;
