//! Parks a job on disk, and resumes it under a *keeper*, which is its parent and has its terminal, output and exit status. A handover does the
//! first on one node and the second on another.
//!
//! | module | subject |
//! |---|---|
//! | [`scope`] | which processes form a job |
//! | [`layout`] | its streams and files, and whether they allow that |
//! | [`links`], [`joint`] | what links it to other jobs, and the steps in which they are saved and resumed together |
//! | [`save`] | freezes and dumps it; afterwards thaws it, or replaces it by `mosixctl attach` |
//! | [`keep`] | the keeper |
//! | [`launch`] | a job that begins under one |
//! | [`store`] | its directory: the record that decides where it runs, and its output |
//! | [`archive`], [`results`], [`taken`] | directories that travel with it |
//! | [`restorer`], [`images`], [`rights`] | restore a checkpoint on this machine, also for `mosixctl restore` |
//!
//! `mosixd` coordinates. Each [`Task`] runs in a process of its own, which may be in the job's PID namespace, and outlives the daemon.

pub mod archive;
pub mod copy;
pub mod images;
pub mod joint;
pub mod keep;
pub mod launch;
pub mod layout;
pub mod links;
mod place;
pub mod restorer;
pub mod results;
pub mod rights;
pub mod save;
pub mod scope;
mod shell;
pub mod store;
pub mod taken;

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result};
use mosix_transfer::failure::classify;
pub use place::Place;
use serde::{Deserialize, Serialize};

use crate::joint::{JointTask, Pace};
use crate::links::Examination;

/// The only argument with which `mosixctl` runs a [`Task`].
pub const ARGUMENT: &str = "--keeper-task";
/// The only argument with which `mosixctl` does nothing until it is killed. It then keeps a login session open.
pub const IDLE_ARGUMENT: &str = "--keep-session";
/// Name of a keeper's process.
pub const NAME: &str = mosix_sys::keeper::NAME;

/// What a task needs of its node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Site {
    /// The node's name.
    pub name: String,
    /// Path of CRIU.
    pub criu: PathBuf,
    /// The control socket of `mosixd`.
    pub socket: PathBuf,
    /// The cgroups for guests and for this home's moves, and that for keepers.
    pub cgroups: [PathBuf; 3],
    /// Further cgroups that restored processes join.
    pub limits: Vec<PathBuf>,
    /// CPU features of the node.
    pub features: mosix_model::Features,
    /// CPU clocks are to continue.
    pub cpu_clocks: bool,
    /// A job waits when so much of its output has not been read.
    pub output_bytes: u64,
}

/// A line of JSON on standard input, as a pair with its [`Place`]. The answer is one on standard output: a `Result` whose error is a [`MoveError`](mosix_protocol::local::MoveError).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Task {
    /// Returns the [`layout::Layout`] of a running job.
    Examine(save::Order),
    /// Freezes and dumps it, and returns the same.
    Save(Site, store::Folder, save::Order),
    /// Thaws or ends the frozen original, as the record says.
    Settle(Site, store::Folder),
    /// Restores the job, answers, and waits for the end of standard input. If the record then says that the job runs, answers again, and keeps it.
    Keep(Site, store::Folder, keep::Order),
}

impl Task {
    fn run(self, place: Place) -> Result<()> {
        place.enter()?;
        match self {
            Self::Examine(order) => {
                answer(Examination::of(&order.roots, false).and_then(|job| save::expect_alone(&job).map(|()| job.layout)))
            }
            Self::Save(site, folder, order) => answer(save::save(&site, &folder, &order, None)),
            Self::Settle(site, folder) => answer(save::settle(&site, &folder)),
            Self::Keep(site, folder, order) => answer(keep::keep(&site, &folder, &order, Pace::Alone, Vec::new())),
        }
        Ok(())
    }
}

/// Runs the [`Task`] or [`JointTask`] on standard input.
pub fn run_task() {
    if let Err(error) = read_and_run() {
        answer::<()>(Err(error.context("cannot start a process for the job")));
    }
}

fn read_and_run() -> Result<()> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    if let Ok((place, task)) = serde_json::from_str::<(Place, JointTask)>(&line) {
        return task.run(place);
    }
    let (place, task): (Place, Task) =
        serde_json::from_str(&line).context("mosixctl and mosixd have different versions: run `mosixctl renew`")?;
    task.run(place)
}

/// The daemon may have gone.
fn answer<T: Serialize>(result: Result<T>) {
    let line = result.and_then(|value| Ok(serde_json::to_value(value)?)).map_err(|error| classify(&error));
    let _ = writeln!(std::io::stdout(), "{}", serde_json::json!(line));
}
