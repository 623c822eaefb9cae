//! Home's files.

pub(crate) mod homecoming;
pub mod open_files;
pub(crate) mod relay;
