//! Home's ends of a group's pipes, Unix sockets and terminal.

pub(crate) mod data_path;
mod flow_control;
mod output;
pub(crate) mod peer_channel;
mod relay;
mod socket;
pub(crate) mod split_channels;
pub(crate) mod stdio;
mod unix_datagrams;
