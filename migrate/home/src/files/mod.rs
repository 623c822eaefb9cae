//! Files that stay at home while their process is remote. A guest's read of such a file is answered here.
//!
//! - [`served`] answers requests for open file descriptions, and [`home_trees`] those for paths in home's directories;
//! - [`environment`] answers for several jobs that share a cache, and [`seats`] keeps the streams of those that have ended;
//! - [`lock_turns`] and [`lock_delegations`] make record locks fair and fast;
//! - [`Files`] is the state in a deputy task, with [`calls`]; [`handlers`] has the deputy's part, and [`open_files`] finds what stubs can close;
//! - [`used_files`] finds what they must open.

mod cached_contents;
mod calls;
pub(crate) mod environment;
mod handlers;
mod home_trees;
mod libraries;
mod lock_delegations;
mod lock_turns;
pub(crate) mod open_files;
pub(crate) mod seats;
pub(crate) mod served;
mod state;
mod system_files;
pub(crate) mod used_files;

pub(crate) use state::FileEvent;
pub(crate) use state::Files;
