//! A guest's files that stay at home. The agent serves them to the guest ([`mosix_files`]).
//!
//! [`relay`] carries the agent's requests to home, [`open_files`] reports closed files, `used_files` new ones, and [`homecoming`] hands file locks back to a guest
//! that returns home.

pub(crate) mod homecoming;
pub mod open_files;
pub(crate) mod relay;
mod used_files;
