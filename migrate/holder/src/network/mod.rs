//! The network of a guest that has sockets.
//!
//! [`namespace`] owns its network namespace and the tunnel to home. [`direct`] carries packets to busy peers without the detour through home.

pub mod direct;
pub(crate) mod namespace;
