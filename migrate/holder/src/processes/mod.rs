//! A guest's processes.

pub(crate) mod attributes;
pub(crate) mod placeholder;
pub(crate) mod proxies;
pub mod settings;
pub(crate) mod split;
