//! Home's ends of a group's pipes, Unix sockets and terminal.
//!
//! - [`Channels`] is their state in a deputy task, and [`relay`] passes data between them and the guest;
//! - [`stdio`] owns the descriptors, with [`input`], [`writers`] and [`output`], [`terminal`], [`socket`], [`unix_datagrams`], [`flow_control`] and [`planned`];
//! - [`descriptors`] passes file descriptors through sockets;
//! - [`blocking`] resets a flag that a process has left on its pipes;
//! - [`data_path`] lets data bypass the deputy's event queue;
//! - [`peer_channel`] and [`peer_setup`] connect two guests directly, without home;
//! - [`split_channels`] keeps a split-off process connected with the rest of its group.

pub(crate) mod blocking;
pub(crate) mod data_path;
pub(crate) mod descriptors;
mod flow_control;
pub(crate) mod input;
mod output;
pub(crate) mod peer_channel;
mod peer_setup;
pub(crate) mod pipe_turns;
pub(crate) mod planned;
mod relay;
mod socket;
pub(crate) mod split_channels;
mod state;
pub(crate) mod stdio;
mod terminal;
mod unix_datagrams;
pub(crate) mod unread;
mod writers;

pub(crate) use state::ChannelEvent;
pub(crate) use state::Channels;
