//! The guest's files.

pub(crate) mod layout;
pub(crate) mod node_files;
pub(crate) mod served;
pub(crate) mod trees;
pub(crate) mod unnamed;
