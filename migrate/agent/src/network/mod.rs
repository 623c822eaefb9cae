//! The guest's resolver and named Unix sockets.

pub(crate) mod datagrams;
pub(crate) mod listener;
pub(crate) mod mount_point;
pub(crate) mod peer_sockets;
pub(crate) mod resolver;
pub(crate) mod unix_address;
