//! All that `mosixctl --json` prints. It can print only the [`Printed`] types, so [`all`] is complete.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use schemars::{JsonSchema, Schema, schema_for};
use serde::Serialize;

use crate::checkpoint::{Checkpoint, PlanRow};
use crate::control::{Capacity, Check, Explained, GuestRow, Moved, ProcessRow, Stance, Stats, Status};
use crate::events::Event;
use crate::jobs::JobRow;
use crate::rules::{GuestTerms, RuleRow};
use crate::users::Loan;

/// An answer of `mosixctl --json`.
pub trait Printed: Serialize {}

/// A list of answers, such as the rows of a table.
impl<T: Printed> Printed for Vec<T> {}

/// The names of jobs, the paths of fetched files, and the variables of `env`.
impl Printed for String {}
impl Printed for PathBuf {}
impl Printed for BTreeMap<&str, String> {}

macro_rules! printed {
    ($($type:ty: $commands:literal,)+) => {
        $(impl Printed for $type {})+

        /// The schema of each answer, with the commands that print it alone or in a list.
        pub fn all() -> Vec<(&'static str, Schema)> {
            vec![$(($commands, schema_for!($type)),)+]
        }
    };
}

printed! {
    Cluster: "status",
    ProcessRow: "ps",
    GuestRow: "guests",
    Stats: "stats",
    MetricRow: "stats --describe",
    Event: "events",
    Explained: "explain",
    Check: "doctor",
    UsageReport: "usage",
    Capacity: "nproc",
    Started: "run",
    Moved: "migrate",
    Brought: "bring",
    Borrowing: "borrow",
    Balance: "balance",
    Renewed: "renew",
    Rules: "rules",
    RulesRemoved: "rules remove",
    JobRow: "jobs, park, handover, resume, run --detach",
    Checkpoint: "checkpoint",
    PlanRow: "checkpoint --every",
    CheckpointsEnded: "checkpoint --end",
    Restored: "restore",
    NodeStance: "node",
    DrainReport: "node drain --all",
    Suspended: "node suspend, node wake",
    CriuBuilt: "build-criu",
    Joined: "join",
    Left: "leave",
    Created: "cluster create",
    Invitation: "cluster token",
    TokenRow: "cluster tokens",
    Initialized: "cluster init",
    MemberRow: "cluster add, cluster remove",
    Bundled: "cluster bundle",
    KeyReplaced: "cluster rekey",
    Roles: "cluster roles",
}

/// The answer of `status`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Cluster {
    /// The nodes and their health.
    #[serde(flatten)]
    pub status: Status,
    /// The known releases, by node name.
    pub releases: BTreeMap<String, String>,
}

/// The description of a metric.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct MetricRow {
    /// Its field in `stats`.
    pub name: &'static str,
    /// Its unit.
    pub unit: &'static str,
    /// What it measures.
    pub meaning: &'static str,
}

/// The answer of `balance`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Balance {
    /// Balancing is on.
    pub balance: bool,
}

/// The answer of `renew`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Renewed {
    /// Always true.
    pub renewed: bool,
}

/// The answer of `borrow`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Borrowing {
    /// The process that may borrow memory.
    pub pid: i32,
}

/// The line that `run` writes to standard error.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Started {
    /// The new process.
    pub pid: i32,
    /// Its move, unless it runs here.
    pub moved: Option<Moved>,
    /// Why it runs here.
    pub message: Option<String>,
}

/// The line that `restore` prints before the process runs.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Restored {
    /// The process.
    pub pid: i32,
    /// It has a PID namespace of its own.
    pub own_pids: bool,
    /// The directory of the checkpoint.
    pub from: String,
    /// What has changed since the checkpoint.
    pub notes: Vec<String>,
}

/// The answer to an order that ends periodic checkpoints.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct CheckpointsEnded {
    /// The process.
    pub ended: i32,
}

/// The rules of a node.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Rules {
    /// Those for processes.
    pub rules: Vec<RuleRow>,
    /// The terms for guests.
    pub guests: GuestTerms,
    /// Why the node takes no guests.
    pub closed: Option<String>,
}

/// The answer of `rules remove`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct RulesRemoved {
    /// The IDs of the rules.
    pub removed: Vec<u64>,
}

/// The answer of `bring`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Brought {
    /// The processes that have come home.
    pub pids: Vec<i32>,
    /// Those that stay away, each with the reason.
    pub failed: Vec<(i32, String)>,
    /// The rule that keeps them at home.
    pub rule: u64,
}

/// The answer of `node open`, `evict` and `drain`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct NodeStance {
    /// The new state.
    pub stance: Stance,
    /// The jobs that a reboot would end.
    pub at_risk: Option<Vec<JobRow>>,
}

/// The answer of `node suspend` and `wake`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Suspended {
    /// The node can sleep.
    pub suspended: bool,
}

/// The answer of `node drain --all`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub struct DrainReport {
    /// A reboot loses no job.
    pub safe: bool,
    /// The jobs that were parked or handed over.
    pub saved: Vec<JobRow>,
    /// The others, each with the reason as its note.
    pub at_risk: Vec<JobRow>,
}

/// The answer of `usage`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct UsageReport {
    /// The start of the period.
    pub since_ms: u64,
    /// By user and node.
    pub rows: Vec<UsageRow>,
    /// By user, home and lender.
    pub loans: Vec<Loan>,
    /// Nodes that have not answered.
    pub missing: Vec<String>,
}

/// A user's CPU time on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub struct UsageRow {
    /// The user.
    pub uid: u32,
    /// The user's name.
    pub user: String,
    /// The node.
    pub node: String,
    /// What the node has lent to the user.
    pub lent_s: f64,
    /// What the user's processes with this home have used on other nodes.
    pub borrowed_s: f64,
}

/// The answer of `join`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Joined {
    /// The new member.
    pub name: String,
    /// Its address.
    pub address: SocketAddr,
    /// Its cluster directory.
    pub dir: PathBuf,
    /// Whether its daemon runs, in words.
    pub daemon: String,
    /// What `doctor` finds.
    pub problems: Vec<Check>,
}

/// The answer of `cluster create`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Created {
    /// The first member.
    #[serde(flatten)]
    pub node: Joined,
    /// The command for further nodes.
    pub join: String,
}

/// The answer of `cluster token`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Invitation {
    /// The command for further nodes.
    pub join: String,
}

/// A token that is still valid.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct TokenRow {
    /// Its ID.
    pub id: String,
    /// The number of nodes that may still join with it.
    pub uses: u32,
    /// Its end, in seconds since the epoch.
    pub ends_s: u64,
}

/// The answer of `leave`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Left {
    /// Always true.
    pub left: bool,
    /// What `--force` has left behind.
    pub remaining: Vec<String>,
}

/// The answer of `cluster init`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Initialized {
    /// The new cluster directory.
    pub dir: PathBuf,
}

/// The member that was added or removed.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct MemberRow {
    /// Its name.
    pub name: String,
    /// Its number.
    pub id: u32,
    /// Its address.
    pub address: SocketAddr,
    /// Its further addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<IpAddr>,
}

/// The answer of `cluster bundle`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Bundled {
    /// The member.
    pub name: String,
    /// The directory with its files.
    pub out: PathBuf,
}

/// The answer of `cluster rekey`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct KeyReplaced {
    /// Always true.
    pub replaced: bool,
}

/// The roles and weights of a cluster.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Roles {
    /// The role of nodes without one of their own.
    pub default: Role,
    /// The role of each member.
    pub nodes: Vec<NodeRole>,
    /// The weights in fair sharing, by user.
    pub weights: BTreeMap<u32, u16>,
}

/// The role of a member.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct NodeRole {
    /// The member.
    pub name: String,
    /// Its role.
    #[serde(flatten)]
    pub role: Role,
}

/// The users for which a node is trusted, as ranges of IDs.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct Role {
    /// It may send their processes.
    pub sends: String,
    /// It may hold their processes.
    pub holds: String,
}

/// The answer of `build-criu`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct CriuBuilt {
    /// The installed program.
    pub path: String,
    /// The version of its source.
    pub version: String,
    /// The number of patches.
    pub patches: usize,
}
