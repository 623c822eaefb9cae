//! A guest's network.

pub mod direct;
pub(crate) mod namespace;
