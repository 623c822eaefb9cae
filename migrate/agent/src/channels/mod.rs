//! The guest's pipes, sockets and terminal.

pub(crate) mod channel;
pub(crate) mod credit;
pub(crate) mod ownership;
pub(crate) mod pipe_fairness;
pub(crate) mod pty;
pub(crate) mod socket_pair;
pub(crate) mod terminal_readers;
