//! Open files that stay at home: the FUSE file system that turns each call into a request, with its cache and lock delegation.

mod attributes;
pub(crate) mod cache;
pub(crate) mod delegation;
pub(crate) mod device;
pub(crate) mod filesystem;
pub(crate) mod handles;
pub(crate) mod pipes;
pub(crate) mod polls;
pub(crate) mod reopen;
pub(crate) mod seek;
mod size_limit;
pub(crate) mod unlock_rate;
pub(crate) mod write_behind;
mod writes;
