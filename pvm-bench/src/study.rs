//! The paper's experiments as *studies*: steps that are measured one after the other, and results that outlive an interruption.
//!
//! 1. A [`Study`] lists its [`Step`]s for a [`Plan`]. The same plan always gives the same steps.
//! 2. [`Session::complete`] measures those that the [`results`] on disk lack, and writes each [`Run`] down at once.
//! 3. The runs become a [`Section`]: tables and figures, for the terminal and for the [`report`](crate::report).
//!
//! | module | content |
//! |---|---|
//! | [`balance`] | `table1`, `fig2`, `fig3`, `hetero`: PVM's placement, left alone or moved by `mosixd` |
//! | [`ring`], [`ipc`] | `table2` and `ipc`: messages |
//! | [`compare`] | the same work started by OpenMPI, GNU parallel and make |
//! | [`draw`], [`ideal`] | random work, and the least time that balancing takes for it |
//! | [`site`] | workstations, daemons, and the check that they got their CPU |

pub mod args;
pub mod balance;
pub mod compare;
pub mod conditions;
pub mod draw;
pub mod ideal;
pub mod ipc;
pub mod results;
pub mod ring;
mod session;
mod site;

use mosix_lab::StopFlag;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::report::section::Section;
use args::{Place, Plan};
use conditions::Conditions;

pub use session::{Session, command};

/// One measurement that is wanted. Equal steps are the same measurement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// Processes that work or talk.
    pub processes: u32,
    /// Their work, or how they talk.
    pub variant: String,
    /// Who placed or connected them.
    pub system: String,
    /// Repetition, from 1.
    pub round: u32,
    /// What random work was drawn from.
    pub seed: Option<u64>,
    /// Real seconds that stand for 300.
    pub time_scale_s: f64,
}

/// What a step gave.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// Which one.
    pub step: Step,
    /// Its figures.
    pub figures: Figures,
}

/// Figures of one run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// How long it took, in `unit`.
    pub value: f64,
    /// `s` of the paper, or `us`.
    pub unit: String,
    /// The least that balancing at no cost would take, in the same unit.
    pub ideal: Option<f64>,
    /// Throughput, for processes that talk.
    pub mib_per_s: Option<f64>,
    /// Processes that were moved.
    pub moves: Option<u32>,
    /// How long a moved process stood still, median, ms.
    pub freeze_p50_ms: Option<f64>,
    /// Which part of the CPU that they were entitled to the workstations got.
    pub served: Option<f64>,
}

/// One run, with all that is known of it: a line of the results.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// Name of the study.
    pub study: String,
    /// What was measured.
    #[serde(flatten)]
    pub step: Step,
    /// What it gave.
    #[serde(flatten)]
    pub figures: Figures,
    /// When, where and by what.
    #[serde(flatten)]
    pub conditions: Conditions,
}

/// An experiment.
pub trait Study {
    /// Its command, and the name of its files.
    fn name(&self) -> &'static str;

    /// What is to be measured, in this order: all of the first round first, so that an interruption leaves a whole picture.
    fn steps(&self, plan: &Plan) -> Vec<Step>;

    /// The same, including steps that cannot be measured here. Their results may be there from earlier or from another machine.
    fn all_steps(&self, plan: &Plan) -> Vec<Step> {
        self.steps(plan)
    }

    /// What cannot be measured here, and why.
    fn missing(&self) -> Vec<String> {
        Vec::new()
    }

    /// About how long a step takes, real seconds.
    fn about_s(&self, step: &Step) -> f64;

    /// The workstations, in words.
    fn setting(&self) -> &'static str;

    /// Starts what all steps need. `first`: the one that is measured first.
    ///
    /// # Errors
    /// If that is impossible here.
    fn open(&self, place: &Place, first: &Step, stop: &StopFlag) -> Result<Box<dyn Bench>>;

    /// Tables and figures of these runs.
    fn section(&self, runs: &[Run]) -> Section;
}

/// Where the steps of a study are measured.
pub trait Bench {
    /// Measures this step, and maybe others with it.
    ///
    /// # Errors
    /// If a process fails, or a run takes far too long. The bench is not used again then.
    fn run(&mut self, step: &Step) -> Result<Vec<Outcome>>;

    /// Takes everything down.
    ///
    /// # Errors
    /// If something remains.
    fn close(self: Box<Self>) -> Result<()>;
}

/// Names of all studies, in the order of the report.
pub const NAMES: [&str; 7] = ["table1", "fig2", "fig3", "hetero", "table2", "ipc", "compare"];

/// The study of this name.
#[must_use]
pub fn find(name: &str) -> Option<Box<dyn Study>> {
    Some(match name {
        "table1" => Box::new(balance::TABLE1),
        "fig2" => Box::new(balance::FIG2),
        "fig3" => Box::new(balance::FIG3),
        "hetero" => Box::new(balance::HETERO),
        "table2" => Box::new(ring::Ring),
        "ipc" => Box::new(ipc::Ipc),
        "compare" => Box::new(compare::Compare),
        _ => return None,
    })
}
