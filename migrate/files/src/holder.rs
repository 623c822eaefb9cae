//! The holder's end: a FUSE server in the guest's namespaces ([`server`]), connected to home ([`connection`]). Home's directories may instead be served by an
//! [`environment`].

mod arrays;
pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod directories;
pub(crate) mod environment;
pub(crate) mod hooks;
pub(crate) mod kernel;
pub(crate) mod long_writes;
pub(crate) mod mapped_locks;
pub(crate) mod maps;
mod memory;
pub(crate) mod mount;
pub(crate) mod order;
pub(crate) mod orders;
pub(crate) mod requests;
pub(crate) mod restart;
pub(crate) mod room;
pub(crate) mod server;
pub(crate) mod shared;
pub(crate) mod shared_descriptors;
pub(crate) mod waiters;
pub(crate) mod write_queue;
