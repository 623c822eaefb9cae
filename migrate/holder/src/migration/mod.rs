//! Moves of a guest to and from this node.
//!
//! - [`arrival`] lists the phases of a move to this node. It uses [`admission`], [`setup`], [`body`] and [`filling`].
//! - [`hop`] lists the phases of a move from this node. [`hop_state`] orders them, [`source`] and [`dumper`] send the body.
//! - [`requests`] and [`recall`] ask home for a move; [`cpu`] and [`libraries`] find the CPU features that a destination needs.
//! - [`cleanup`] removes what is left of a guest.

mod admission;
pub(crate) mod arrival;
pub(crate) mod body;
mod cleanup;
pub(crate) mod cpu;
pub(crate) mod dumper;
pub(crate) mod filling;
pub(crate) mod hop;
pub(crate) mod hop_state;
pub(crate) mod recall;
pub(crate) mod requests;
mod roles;
mod setup;
pub(crate) mod source;
