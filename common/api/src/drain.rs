//! The call that saves all jobs of a node before a reboot.

use serde::{Deserialize, Serialize};

use crate::jobs::JobRow;
use crate::procedure::Procedure;

/// Stops all jobs, and then saves all of them or none. Only root may call it.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Drain {
    /// Hand no job over.
    pub park: bool,
    /// Change nothing.
    pub dry_run: bool,
    /// Save the other jobs even if some cannot be saved.
    pub force: bool,
}

impl Procedure for Drain {
    const NAME: &'static str = "drain";
    type Output = Drained;
}

/// The result of a [`Drain`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Drained {
    /// Each saved job as it was, and as it is now.
    pub saved: Vec<(JobRow, JobRow)>,
    /// The jobs that cannot be saved, each with the reason as its note.
    pub at_risk: Vec<JobRow>,
}
