//! Pipes and sockets of a guest.

pub(crate) mod data_path;
pub(crate) mod input;
pub(crate) mod loans;
pub(crate) mod peer_channel;
