//! The files that the guest sees.
//!
//! [`Files`] mounts the files and directories that stay at home, and starts their server. [`layout`] and [`trees`] build the guest's mount
//! namespace, and [`node_files`] keeps this node's files reachable in it. [`refresh_queue`] delays orders until cached files are current.

mod layout;
pub(crate) mod node_files;
pub(crate) mod pid_files;
pub(crate) mod refresh_queue;
mod served;
mod trees;
pub(crate) mod unlocks;

pub(crate) use served::{Files, Home, Replacements};
