//! Messages between nodes: codec, node identity, TLS, sealed gossip.
//!
//! What every other crate uses to talk to another node, and nothing about *what* is said:
//!
//! * [`cluster`] makes and reads a cluster's folder: its certificate authority, each node's certificate, the gossip key
//!   and the list of members. Being in that list, with a certificate of that authority, *is* being a member.
//! * [`tls`] opens and accepts TLS 1.3 connections on which both sides have proved which member they are.
//! * [`transport`] lets such a connection outlive a reset or an outage of the network.
//! * [`capabilities`] says what the shim at its other end can do.
//! * [`join`] makes a node a member by a token.
//! * [`subject`] says what a connection is about before its handshake, so that another process can accept it.
//! * [`blocking`] hands such a connection to a thread that blocks.
//! * [`frame`] sends typed messages and raw chunks over such a connection (or over any byte stream).
//! * [`gossip`] seals and opens the single datagrams of the load gossip.
//! * [`control`] is the protocol between `mosixctl` and its own node's daemon, [`rules`] what users want by it, [`events`] what the daemon has recorded,
//!   [`metrics`] what its counters mean, [`jobs`] the calls about parked and handed-over jobs.
//! * [`procedure`] adds typed calls to the control protocol.
//! * [`view`] is what `mosixctl top` and the daemon's page show, [`recording`] plays what was recorded of it.
//! * [`older`] recognises the failures that older releases report as text only.
//! * [`words`] and [`format`] put events and figures in words.
//!
//! Everything that arrives is bounded before it is stored and can only yield an error, never a panic.

mod attempts;
pub mod blocking;
pub mod capabilities;
pub mod checkpoint;
pub mod cluster;
pub mod control;
pub mod drain;
pub mod events;
pub mod format;
pub mod frame;
pub mod gossip;
pub mod jobs;
pub mod join;
pub mod metrics;
pub mod older;
pub mod procedure;
pub mod recording;
pub mod rules;
pub mod segments;
pub mod subject;
pub mod tls;
pub mod transport;
pub mod users;
pub mod view;
pub mod words;

/// The release of the calling program: the version of its package, which `cargo xtask dist` passes to the compiler. It is a macro so that a new
/// number recompiles only the programs.
#[macro_export]
macro_rules! release {
    () => {
        match option_env!("MOSIX_PACKAGE_VERSION") {
            Some(version) => version,
            None => concat!(env!("CARGO_PKG_VERSION"), "+unpackaged"),
        }
    };
}
