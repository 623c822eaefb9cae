//! Home's directories: the FUSE file system that answers a guest's calls from its cache, or asks home.

pub(crate) mod answers;
pub(crate) mod attributes;
pub(crate) mod behind;
mod cached_calls;
pub(crate) mod closing;
mod deferred_closes;
pub(crate) mod filesystem;
pub(crate) mod groups;
pub(crate) mod guest;
pub mod identity;
pub(crate) mod job;
mod jobs;
pub(crate) mod leaving;
pub(crate) mod listing;
pub(crate) mod locks;
pub(crate) mod mappings;
mod metadata;
pub(crate) mod mount_points;
mod name_leases;
pub(crate) mod names;
mod opens;
#[cfg(test)]
mod order_model;
pub(crate) mod programs;
mod read_ahead;
pub(crate) mod renamed;
mod renamed_directories;
pub(crate) mod served_locks;
pub(crate) mod special;
pub(crate) mod statx;
pub(crate) mod store;
mod unused;
mod writes;
