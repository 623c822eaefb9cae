//! Home's end: runs the guest's file operations on the real files.

pub(crate) mod directories;
pub(crate) mod fanotify_groups;
pub(crate) mod free_space;
pub mod lock_gate;
pub(crate) mod shared_descriptors;
