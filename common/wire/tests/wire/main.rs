//! Tests of keys, membership and the transport between nodes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cluster;
mod frame;
mod gossip;
mod join;
mod list;
mod resume;
mod tls;
