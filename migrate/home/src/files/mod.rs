//! Files that stay at home while their process is remote.

pub(crate) mod calls;
mod home_trees;
mod lock_delegations;
mod lock_turns;
pub(crate) mod open_files;
pub(crate) mod served;
