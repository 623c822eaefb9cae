//! Home's directories. [`calls`] runs each request with the guest's credentials, and [`watch`] reports changes by other processes.

mod automounts;
pub(crate) mod calls;
pub(crate) mod change_log;
pub(crate) mod claims;
pub(crate) mod deleted;
pub(crate) mod descriptions;
mod event_queues;
pub(crate) mod events;
pub(crate) mod guards;
mod handles;
pub(crate) mod homecoming;
pub(crate) mod kept;
mod listeners;
pub(crate) mod mapped_stores;
pub(crate) mod mounts;
mod outdated;
pub(crate) mod retained;
pub(crate) mod rights;
pub(crate) mod rivals;
pub(crate) mod second_open;
pub(crate) mod service;
pub(crate) mod syscalls;
pub(crate) mod visitor;
pub(crate) mod watch;
pub(crate) mod writers;
