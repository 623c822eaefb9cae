//! The paper's experiments on a [lab](mosix_lab), and Table 1 on real machines: static placement by the real PVM against live balancing.
//!
//! * [`study`]: all experiments of the paper, with results that outlive an interruption. [`report`]: one page that compares them.
//! * [`paper`]: what the paper measured.
//! * [`scale`]: how the paper's seconds become ours.
//! * [`check`]: a run is only believed if the nodes got the CPU they were entitled to.
//! * [`pvm`]: a PVM virtual machine on a lab, and its static runs.
//! * [`table1`]: Table 1: both sides, row by row; the live side comes in by the trait [`table1::LiveSide`].
//! * [`hosts`]: Table 1 on real machines.
//! * [`cluster`], [`live`]: `mosixd` on every node, and the live side that it makes.
//! * [`free`]: the control, a [`table1::LiveSide`] whose migrations cost nothing: it shows what this lab can reach.
//! * [`harm`]: whether balancing makes ordinary jobs slower.
//! * [`idle`]: what the daemons of an idle cluster cost.
//! * [`migrate`]: how long a process stands still when it is moved.
//! * [`paths`]: what the way to a server costs that has moved.
//! * [`channels`]: what pipes and Unix sockets cost between two processes of one home, wherever they are.
//! * [`trips`]: how the last two tell.
//! * [`files`]: what the use of home's folders costs where they are not. [`sqlite`]: what a locked file costs.
//! * [`soak`]: a thousand moves under load: is anything lost, doubled, damaged or left behind?
//! * [`differential`]: random programs must give the same results with moves as at home.
//! * [`zdtm`]: CRIU's own test suite, moved. [`suites`]: CPython's tests and stress-ng, moved while they run.
//! * [`services`]: well-known servers and clients, moved while they are used.
//! * [`sim`]: scenarios for the simulator.
//! * [`cli`]: the command line.
//! * [`row`]: what is printed and written as JSON. [`stats`]: medians and ranges.

pub mod burst;
pub mod channels;
pub mod check;
pub mod cli;
pub mod cluster;
pub mod compile;
pub mod differential;
mod echo;
pub mod files;
mod folders;
pub mod free;
pub mod harm;
pub mod hosts;
pub mod idle;
mod killer;
mod lab_args;
pub mod live;
mod machines;
pub mod memory_limit;
pub mod migrate;
mod pages;
mod paging;
pub mod paper;
pub mod paths;
mod progress;
pub mod pvm;
mod race;
pub mod report;
pub mod resets;
pub mod row;
pub mod scale;
pub mod services;
pub mod sim;
pub mod soak;
pub mod sqlite;
pub mod stats;
pub mod study;
pub mod suites;
mod table;
pub mod table1;
pub mod trips;
pub mod up;
pub mod zdtm;

/// Jobs run as `nobody`: by default root's processes do not move, `mpirun` refuses root, and some programs need an entry in the user database.
const USER: u32 = 65534;

/// Result of the benchmark's operations.
pub type Result<T> = std::result::Result<T, BenchError>;

/// Errors of the benchmark. The lab and PVM are taken down by dropping them, whatever the error.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The lab failed.
    #[error(transparent)]
    Lab(#[from] mosix_lab::LabError),
    /// PVM is not installed or not usable.
    #[error("PVM: {0}")]
    Pvm(String),
    /// A run did not do what it should.
    #[error("{what}: {why}")]
    Run {
        /// Which run.
        what: String,
        /// What happened.
        why: String,
    },
    /// A file operation failed.
    #[error("{action}: {source}")]
    Io {
        /// What was tried.
        action: String,
        /// Why it failed.
        source: std::io::Error,
    },
}

/// Turns an I/O error into a [`BenchError`] that names the action.
pub(crate) fn failed(action: impl Into<String>) -> impl FnOnce(std::io::Error) -> BenchError {
    let action = action.into();
    move |source| BenchError::Io { action, source }
}

/// Writes the result of a command to the file of its option `--json`, if there is one.
pub(crate) fn save_json(result: &impl serde::Serialize, file: Option<&std::path::Path>) -> Result<()> {
    let Some(path) = file else { return Ok(()) };
    let write = || std::fs::write(path, serde_json::to_string_pretty(result)?);
    write().map_err(failed(format!("writing {}", path.display())))
}
