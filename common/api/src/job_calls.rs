//! [`Procedure`]s by which `mosixctl` asks a node about its jobs, starts and removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::control::{Reply, Request};
use crate::jobs::{Bytes, JobRow};
use crate::procedure::Procedure;

/// Asks whether the node may be about to shut down: it has been evicted or drained, or its daemon is stopping.
#[derive(Debug, Serialize, Deserialize)]
pub struct IsDrained;

impl Procedure for IsDrained {
    const NAME: &'static str = "is_drained";
    type Output = bool;
}

/// Asks for the node's [`Uncollected`] results (root).
#[derive(Debug, Serialize, Deserialize)]
pub struct ListUncollected;

impl Procedure for ListUncollected {
    const NAME: &'static str = "list_uncollected";
    type Output = Uncollected;
}

/// Results that have not reached their users, by the names of their jobs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Uncollected {
    /// The directories of this node's jobs that have not been fetched.
    pub directories: BTreeMap<String, Vec<PathBuf>>,
    /// This node's jobs with output that `attach` has not delivered.
    pub output: BTreeSet<String>,
    /// The jobs that have taken a directory of this node elsewhere. Only their homes know whether it has been fetched.
    pub taken_away: BTreeSet<String>,
}

/// Explains, migrates or periodically checkpoints a process whose home is the node.
#[derive(Debug, Serialize, Deserialize)]
pub struct AtHome(pub Request);

impl Procedure for AtHome {
    const NAME: &'static str = "at_home";
    type Output = Reply;
}

/// Starts a job as the caller, on the caller's node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Start {
    /// The program and its arguments.
    pub words: Vec<Bytes>,
    /// The names and values of its variables.
    pub environment: Vec<(Bytes, Bytes)>,
    /// Its working directory.
    pub dir: Bytes,
    /// How often it is started again if one of its processes is lost.
    pub retries: u32,
}

impl Procedure for Start {
    const NAME: &'static str = "start";
    type Output = JobRow;
}

/// Reports that a download is unpacked and on disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Fetched {
    /// The job's name.
    pub job: String,
    /// The token of the downloads.
    pub token: u64,
    /// The directories, each with whether its copy was checked against a manifest, not against timestamps.
    pub directories: Vec<(PathBuf, bool)>,
}

impl Procedure for Fetched {
    const NAME: &'static str = "fetched";
    type Output = ();
}

/// Removes an ended job even if it has unfetched results. Returns their directories, which stay.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForceRemove {
    /// The job's name.
    pub job: String,
}

impl ForceRemove {
    /// For the job with this name.
    pub fn new(job: &str) -> Self {
        Self { job: job.to_owned() }
    }
}

impl Procedure for ForceRemove {
    const NAME: &'static str = "force-remove";
    type Output = Vec<PathBuf>;
}
