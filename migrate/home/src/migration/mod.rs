//! Moves of a group, on home's side.

pub(crate) mod body;
pub mod checkpoint;
pub(crate) mod link;
mod offer;
mod outcome;
pub(crate) mod pending_messages;
mod phases;
pub(crate) mod recall;
