//! Home's end: runs the guest's file operations on the real files.

pub(crate) mod descriptors;
pub(crate) mod directories;
pub mod lock_gate;
