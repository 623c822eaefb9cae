//! [`Procedure`]s that show who uses the cluster. Every user of every member may call them.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::control::ProcessRow;
use crate::jobs::JobRow;
use crate::procedure::Procedure;

/// The names of the procedures that a node answers for any member, whatever its role.
pub const PUBLIC: [&str; 2] = [ListHome::NAME, Usage::NAME];

/// Asks a node for its [`Home`].
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct ListHome {}

impl Procedure for ListHome {
    const NAME: &'static str = "list_home";
    type Output = Home;
}

/// Asks for the [`Home`] of each node that is up. The answers may be some seconds old.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct ListHomes {}

impl Procedure for ListHomes {
    const NAME: &'static str = "list_homes";
    type Output = Vec<Home>;
}

/// What all users have started on one node. Commands are shown without their arguments.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Home {
    /// The node.
    pub name: String,
    /// Its processes that are away or want a CPU.
    pub processes: Vec<ProcessRow>,
    /// Its rows of `mosixctl jobs`.
    pub jobs: Vec<JobRow>,
    /// The names that their users have there.
    pub users: BTreeMap<u32, String>,
}

/// Asks a node for the CPU time that it has lent.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct Usage {
    /// In seconds since 1970. The hour that contains it counts as a whole.
    pub since_s: u64,
}

impl Procedure for Usage {
    const NAME: &'static str = "usage";
    type Output = Vec<Loan>;
}

/// The CPU time that the guests of one user and home have used on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Loan {
    /// The user.
    pub uid: u32,
    /// The node that has borrowed it.
    pub home: String,
    /// The node that has lent it.
    pub node: String,
    /// User and system time.
    pub cpu_s: f64,
}
