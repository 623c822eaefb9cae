//! Init's part of [the ordering rule](mosix_protocol::order).
//!
//! [`outbound`] makes the guest's [`changes`] and semaphores wait for its earlier output, which [`pending_output`] detects. [`inbound`]
//! makes input and signals wait for earlier changes by others. `init::uplink` sends each message after the guest's earlier changes.

pub(crate) mod changes;
pub(crate) mod inbound;
pub(crate) mod outbound;
pub(crate) mod pending_output;
