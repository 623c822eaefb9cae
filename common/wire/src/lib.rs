//! Messages between nodes: codec, node identity, TLS, sealed gossip.
//!
//! What every other crate uses to talk to another node, and nothing about *what* is said:
//!
//! * [`cluster`] makes and reads a cluster's folder: its certificate authority, each node's certificate, the gossip key
//!   and the list of members. Being in that list, with a certificate of that authority, *is* being a member.
//! * [`tls`] opens and accepts TLS 1.3 connections on which both sides have proved which member they are.
//! * [`transport`] lets such a connection outlive a reset or an outage of the network.
//! * [`join`] makes a node a member by a token.
//! * [`subject`] says what a connection is about before its handshake, so that another process can accept it.
//! * [`blocking`] hands such a connection to a thread that blocks.
//! * [`frame`] sends typed messages and raw chunks over such a connection (or over any byte stream).
//! * [`gossip`] seals and opens the single datagrams of the load gossip.
//!
//! Everything that arrives is bounded before it is stored and can only yield an error, never a panic.

mod attempts;
pub mod blocking;
pub mod cluster;
pub mod frame;
pub mod gossip;
pub mod join;
pub mod subject;
pub mod tls;
pub mod transport;
