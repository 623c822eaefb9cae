//! Copies a directory: [`pack`] writes a [`Bundle`], and [`unpack`] merges that with the directory at the destination.
//!
//! New files are written beside their places, synced, verified and renamed. So each file is its old or its new version at all times, and
//! an interrupted copy can be repeated. Callers wrap both in [`User::run`].
//!
//! | module | subject |
//! |---|---|
//! | `history` | what a copy and its original had in common |
//! | `plan` | the decision, a pure function of three manifests |
//! | `bundle`, `pax` | the archive |
//! | `tree`, `contents`, `attributes` | files on disk |
//! | `merge`, `apply`, `workspace` | changes to the destination |
//! | `user`, `processes` | credentials, and files that are in use |

mod apply;
mod attributes;
mod bundle;
mod contents;
mod history;
mod merge;
mod pax;
mod plan;
mod processes;
#[cfg(test)]
mod tests;
mod tree;
mod user;
mod workspace;

pub use bundle::{Bundle, pack};
pub(crate) use history::record_arrival;
pub use merge::{Outcome, Rule, remove, unpack};
pub use plan::Conflict;
pub use processes::is_in_use;
pub use tree::Tree;
pub use user::User;

/// Wraps each system call that changes the destination, so that tests can interrupt a copy there.
fn change<T, E: Into<std::io::Error>>(call: impl FnOnce() -> Result<T, E>) -> std::io::Result<T> {
    #[cfg(test)]
    tests::inject_fault()?;
    call().map_err(Into::into)
}
