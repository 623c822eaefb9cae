//! The files that the guest sees.
//!
//! [`Files`] mounts the files and directories that stay at home, and starts their server. [`layout`] and [`trees`] build the guest's mount
//! namespace, and [`node_files`] keeps this node's files reachable in it.

pub(crate) mod environment;
mod layout;
pub(crate) mod node_files;
mod served;
mod trees;

pub(crate) use served::{Files, Home, Replacements};
pub(crate) use trees::enter_container;
