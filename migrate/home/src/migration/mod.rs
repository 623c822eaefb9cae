//! Moves of a group, on home's side. To read a move from its offer to its end, start with [`phases`].
//!
//! - [`Migration`] is the state of one move, and [`Holder`] the node that has the guest, with the messages that wait for it;
//! - [`begin`] checks an [`order`], [`driver`] feeds the commit state machine, [`phases`] executes its steps, and [`outcome`] answers the order;
//! - [`offer`] describes the group for the destination, [`link`] carries the messages, and [`body`] dumps the original processes;
//! - [`filling`] is the end of a post-copy;
//! - [`rebuild`] is the destination of a move home;
//! - [`requests`], [`recall`] and [`checkpoint`] order moves for the holder, for a system call, and for a user who saves a process.

mod begin;
pub(crate) mod body;
pub mod checkpoint;
mod driver;
mod filling;
mod holder;
pub(crate) mod link;
mod offer;
pub(crate) mod order;
mod outcome;
mod pending_messages;
mod phases;
pub(crate) mod rebuild;
pub(crate) mod recall;
pub(crate) mod recent;
mod requests;
pub(crate) mod site_rules;
mod state;
mod surroundings;

pub(crate) use holder::Holder;
pub(crate) use state::Migration;
pub(crate) use state::MigrationEvent;
