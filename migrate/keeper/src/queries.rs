//! [`Procedure`]s by which `mosixctl` asks a node about its jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use mosix_api::control::{Reply, Request};
use mosix_api::procedure::Procedure;
use serde::{Deserialize, Serialize};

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
