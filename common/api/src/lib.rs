//! What users see or store. **These types only grow**: a field keeps its name and meaning, and a new one has a default.
//!
//! * [`control`] is the protocol between `mosixctl` and its own node's daemon. [`procedure`] adds typed calls to it, such as those of
//!   [`drain`], [`job_calls`] and [`users`].
//! * [`output`] lists all that `mosixctl --json` prints.
//! * [`jobs`] has the calls about parked and handed-over jobs, [`checkpoint`] the format of checkpoints, and [`rules`] the rules of users.
//! * [`stored`] has the files of jobs and of the daemon.
//! * [`events`] is what the daemon records in [`segments`], and [`metrics`] says what its counters mean.
//! * [`view`] is what `mosixctl top` and the daemon's page show, and [`recording`] plays what was recorded of it.
//! * [`words`] and [`format`](mod@format) put events and figures in words.

pub mod checkpoint;
pub mod control;
pub mod drain;
pub mod events;
pub mod format;
pub mod job_calls;
pub mod jobs;
pub mod metrics;
pub mod output;
pub mod procedure;
pub mod recording;
pub mod rules;
pub mod segments;
pub mod stored;
pub mod users;
pub mod view;
pub mod words;

/// The release of the calling program: the version of its package, which `cargo xtask dist` passes to the compiler. It is a macro so that a new
/// number recompiles only the programs.
#[macro_export]
macro_rules! release {
    () => {
        match option_env!("MOSIX_PACKAGE_VERSION") {
            Some(version) => version,
            None => concat!(env!("CARGO_PKG_VERSION"), "+unpackaged"),
        }
    };
}
