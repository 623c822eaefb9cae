//! The processes of a group, and their stubs.

mod exit;
pub(crate) mod pid_ranges;
pub(crate) mod process_list;
mod remote_fork;
pub mod settings;
pub(crate) mod split;
pub(crate) mod split_off;
pub(crate) mod stub_handoff;
