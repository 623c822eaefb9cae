//! The control protocol: what `mosixctl` asks of its own node's `mosixd`.
//!
//! One JSON object a line in each direction over a Unix stream socket. The client writes one [`Request`] and reads
//! [`Reply`] lines until the daemon closes: most requests have one reply; `Migrate` may first send [`Reply::Progress`] lines.
//! Requests and replies are bounded by [`MAX_LINE_BYTES`]; unknown fields are ignored so that versions can differ by one.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::checkpoint::{Checkpoint, Plan, PlanRow};
use crate::events::{Event, Query};
use crate::rules::{GuestTerms, RuleOrder, RuleRow};

/// Longest accepted line, either way, in bytes. 16 MiB is a `ps` of 50,000 processes.
pub const MAX_LINE_BYTES: usize = 16 << 20;

/// What the client asks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// A call about jobs, to any node.
    Jobs {
        /// `None`: this one.
        node: Option<String>,
        /// What is wanted.
        call: crate::jobs::Call,
    },
    /// The cluster as this node sees it.
    Status,
    /// The processes of this home: those away, and those that run here and want a CPU. `all` lists every local process.
    Ps {
        /// Also list processes that are idle or may not move.
        all: bool,
    },
    /// The processes of other homes that run here.
    Guests,
    /// Moves one process (a pid as seen at this, its home, node) to `target`: a node's name, or `home`.
    Migrate {
        /// Pid at home.
        pid: i32,
        /// Node name or `home`.
        target: String,
    },
    /// Why the daemon did or did not move this process: eligibility now, and the last decisions about it.
    Explain {
        /// Pid at home.
        pid: i32,
        /// Also the decisions with all that they depended on.
        #[serde(default)]
        cases: bool,
    },
    /// The node on which a new program should run: the best by the policy's birth placement.
    Place {
        /// The program, which has just started here.
        pid: i32,
    },
    /// Switches automatic balancing on or off at this node (lab barrier, maintenance). Manual moves still work.
    Balance {
        /// Processes are moved.
        on: bool,
        /// If they are not: decisions are made and explained all the same.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        observe: bool,
    },
    /// What this node's owner wants of the processes on it, until the machine is restarted.
    Stance {
        /// Wanted.
        stance: Stance,
    },
    /// Replaces the daemon by the program and configuration that are on the disk now; no process ends by it. Answered when the new one is up.
    Renew,
    /// Of the service manager's new daemon, which waits for this one to make room, or is `able` to do no more than to tell that it was started.
    TakeOver {
        /// It can take over.
        able: bool,
    },
    /// Takes this node out of the cluster; its daemon stays as long as processes need it. `check` only says whether that is possible.
    Leave {
        /// Changes nothing.
        check: bool,
    },
    /// The rules by which users steer processes of this home, and the terms on which this node takes guests.
    Rules,
    /// Makes a rule. One of the same kind for the same processes is replaced.
    SetRule(RuleOrder),
    /// Ends rules: those with these numbers.
    RemoveRules {
        /// Numbers; none: all of the user's own.
        ids: Vec<u64>,
    },
    /// Calls all processes of the user back, or of root those of all users, and keeps them here by a rule.
    Bring,
    /// Saves a process with all that descends from it. It runs on.
    Checkpoint {
        /// Pid at home.
        pid: i32,
        /// New folder for the images, an absolute path.
        dir: PathBuf,
    },
    /// Saves a process now, and again and again.
    SetCheckpoints(Plan),
    /// The processes that are saved again and again.
    Checkpoints,
    /// Saves this one no more. Its checkpoints stay.
    EndCheckpoints {
        /// Pid at home.
        pid: i32,
    },
    /// Changes the terms on which this node takes guests: those that are not `null`. `reset` first makes all as configured.
    SetGuestTerms {
        /// New terms.
        terms: GuestTerms,
        /// Forget earlier orders.
        #[serde(default)]
        reset: bool,
    },
    /// Counters of this daemon, for benchmarks.
    Stats,
    /// What has happened on this node.
    Events(Query),
    /// What works on this node, what is used instead of what does not, and what that costs; and what does not fit between it and others.
    Doctor,
    /// Only what does not fit between this node and others: ports, clocks, software, users, CPUs, shared files.
    Pairs {
        /// Check this node alone, not some of all; `null`: some.
        #[serde(default)]
        node: Option<String>,
    },
    /// The CPUs for a job that the client would start now.
    Nproc {
        /// Name of its program, for the rules that name one.
        #[serde(default)]
        program: Option<String>,
    },
    /// Lets a process and its descendants borrow memory of other nodes, and keeps them here.
    Borrow {
        /// Pid at home.
        pid: i32,
    },
}

/// What a node's owner wants of the processes on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Stance {
    /// Guests are welcome.
    Open,
    /// The owner needs the node: processes of other homes leave, and no more come.
    Evict,
    /// The node is taken out of service: everything leaves that may, and nothing comes.
    Drain,
}

/// What the daemon answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "reply", rename_all = "snake_case")]
pub enum Reply {
    /// To [`Request::Jobs`].
    Jobs {
        /// What the node has answered.
        answer: crate::jobs::Answer,
    },
    /// To `Status`.
    Status(Status),
    /// To `Ps`.
    Ps {
        /// One row a process.
        processes: Vec<ProcessRow>,
    },
    /// To `Guests`.
    Guests {
        /// One row a guest.
        guests: Vec<GuestRow>,
    },
    /// To `Migrate`, while it goes on: a stage in words.
    Progress {
        /// E.g. `frozen`, `sent 1.2 MB`.
        stage: String,
    },
    /// To `Migrate`, when the process runs at the target.
    Moved(Moved),
    /// To `Explain`.
    Explained(Explained),
    /// To `Place`.
    Placed {
        /// Node name.
        node: String,
    },
    /// To `Rules`, `SetRule` and `SetGuestTerms`.
    Rules {
        /// Those that hold; to `SetRule` the new one.
        rules: Vec<RuleRow>,
        /// As configured, with what was ordered since.
        guests: GuestTerms,
        /// Why no guests may be here now; `null`: they may.
        #[serde(default)]
        closed: Option<String>,
    },
    /// To `Bring`.
    Brought {
        /// Processes that are home again.
        pids: Vec<i32>,
        /// Those that are not, with the reason.
        failed: Vec<(i32, String)>,
        /// The rule that keeps them here.
        rule: u64,
    },
    /// To `Checkpoint`.
    Saved(Checkpoint),
    /// To `Checkpoints`; to `SetCheckpoints` the new one.
    Checkpoints {
        /// By pid.
        plans: Vec<PlanRow>,
    },
    /// To `Stats`.
    Stats(Stats),
    /// To `Events`.
    Events {
        /// Oldest first.
        events: Vec<Event>,
        /// There are older ones that the query's limit has left out.
        has_more: bool,
        /// Number of the node's last event: with it as `after` the next query gets what follows.
        last: u64,
    },
    /// To `Doctor` and `Pairs`.
    Diagnosis {
        /// One row for each thing that can differ from machine to machine.
        checks: Vec<Check>,
    },
    /// To `Balance`, `Borrow`, `Stance`, `RemoveRules`, `EndCheckpoints`, `Renew`, `TakeOver` and `Leave`.
    Done,
    /// To `TakeOver`: the daemon that was asked stays, and is the service again.
    Stays,
    /// The request failed; nothing changed unless the text says so. What happened, why, and what to do.
    Error {
        /// In words.
        message: String,
        /// The target of a move has no room just now: another one may have, or the same one soon.
        #[serde(default)]
        refused: bool,
        /// The reason soon does not hold any more: the same request may succeed in a moment.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        passing: Option<bool>,
        /// Whether a move failed for this process, as opposed to a request that was wrong for any process.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        about_process: Option<bool>,
    },
    /// To `Nproc`.
    Nproc(Capacity),
}

/// The CPUs that the cluster offers a new job. `mosixctl nproc --json` prints this.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Capacity {
    /// The sum over all nodes, and at least 1.
    pub cpus: u32,
    /// All members, by name; empty if no daemon has answered.
    pub nodes: Vec<CapacityRow>,
}

/// One node in [`Capacity`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CapacityRow {
    /// Member name.
    pub name: String,
    /// All CPUs of home, and the free CPUs of another node.
    pub cpus: u32,
    /// Why the job cannot use this node; `null`: it can.
    pub excluded: Option<String>,
}

/// The live cluster as one node sees it. `mosixctl status --json` prints this.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// One line: how the cluster is.
    pub health: String,
    /// The node that answers.
    pub this_node: String,
    /// Whether the node that answers moves processes by itself; `null` if its daemon does not tell.
    #[serde(default)]
    pub balance: Option<bool>,
    /// If its balancing only observes: what it would have done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<ObservedRow>,
    /// All members, by name.
    pub nodes: Vec<NodeRow>,
}

/// What balancing would have done while it only observed.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ObservedRow {
    /// Moves that it would have made.
    pub moves: u64,
    /// By how much the runs of these processes would have become shorter, as predicted, in seconds.
    pub gain_s: f64,
    /// Time since it was switched to observing, in seconds.
    pub for_s: f64,
}

/// One node in [`Status`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeRow {
    /// Member name.
    pub name: String,
    /// `up`, `closed` (up, but takes no guests), `silent` (not heard of lately), `unknown` (never heard of) or `incompatible` (its release
    /// has another protocol number, so it exchanges no processes with this node).
    pub state: String,
    /// Relative speed of one CPU, 1.0 = the cluster's unit.
    pub speed: f64,
    /// CPUs.
    pub cpus: u32,
    /// Average run-queue length over the last period: processes that wanted a CPU.
    pub load: f64,
    /// Total memory in bytes.
    pub memory_total_bytes: u64,
    /// Memory that new processes could use, in bytes.
    pub memory_free_bytes: u64,
    /// Processes of other homes that run there.
    pub guests: u32,
    /// Processes of that home which run elsewhere.
    pub away: u32,
    /// Seconds since this figure was measured at its node; `null` if nothing is known of it.
    pub age_s: Option<f64>,
    /// Set if it offers, lends or borrows memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paging: Option<Paging>,
}

/// The use of the memory server by a node or a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Paging {
    /// Memory that it keeps for other nodes.
    pub lent_bytes: u64,
    /// Memory that it would lend in addition.
    pub offered_bytes: u64,
    /// Its memory that is kept elsewhere.
    pub borrowed_bytes: u64,
    /// Page faults on that.
    pub faults_per_s: u32,
}

/// One process of this home.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ProcessRow {
    /// Pid at home.
    pub pid: i32,
    /// Command name.
    pub command: String,
    /// Owner's user id.
    pub uid: u32,
    /// Where it runs: a node's name.
    pub node: String,
    /// Seconds since it came there (or was started).
    pub since_s: f64,
    /// CPU seconds used in its whole life, all nodes.
    pub cpu_s: f64,
    /// Resident memory in bytes.
    pub rss_bytes: u64,
    /// Completed moves.
    pub moves: u32,
    /// `running`, `stopped`, `moving` or `idle`.
    pub state: String,
    /// Rules that hold for it, e.g. `avoid ws3`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
    /// Set if it borrows memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paging: Option<Paging>,
}

/// A process of another home, with which others may have come.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct GuestRow {
    /// Pid here.
    pub pid: i32,
    /// Name of its home.
    pub home: String,
    /// Pid there.
    pub home_pid: i32,
    /// Command name.
    pub command: String,
    /// Owner's user id.
    pub uid: u32,
    /// Seconds since it came.
    pub since_s: f64,
    /// Resident memory in bytes.
    pub rss_bytes: u64,
}

/// A completed move.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Moved {
    /// Pid at home.
    pub pid: i32,
    /// Node it left.
    pub from: String,
    /// Node it runs on now.
    pub to: String,
    /// From the request until it ran at the target with all its memory, ms.
    pub total_ms: f64,
    /// Time in which it ran nowhere, ms.
    pub freeze_ms: f64,
    /// All bytes sent: pages and images.
    pub sent_bytes: u64,
    /// Memory was copied beforehand.
    pub patched: bool,
    /// Where the time went.
    pub record: Downtime,
    /// It has come home, and is an ordinary process again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebuilt: bool,
    /// Why it is a guest of its own home, and not an ordinary process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_rebuilt: Option<String>,
    /// Set if it resumed before all its memory had arrived. `total_ms` and `sent_bytes` include this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postcopy: Option<PostCopy>,
}

/// The part of a move in which the process runs at the destination, and fetches the rest of its memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PostCopy {
    /// Bytes of pages on the wire.
    pub bytes: u64,
    /// Duration, ms.
    pub ms: f64,
    /// Page faults that the pager has served.
    pub faults: u64,
    /// The longest time that one of them took, ms.
    pub longest_fault_ms: f64,
}

/// Where the time of a move went. Times in ms; those of the blackout count from the moment when the process was stopped.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Downtime {
    /// How memory was left out of the images.
    pub dumped: MemoryMode,
    /// How the target took it.
    pub restored: MemoryMode,
    /// From the request until the target had made everything ready.
    pub prepare_ms: f64,
    /// Copying pages while it ran.
    pub precopy_ms: f64,
    /// The rounds of that; the last one is that of the dump's start.
    pub rounds: Vec<Round>,
    /// Why there was no further round; empty without pre-copy.
    pub frozen_because: String,
    /// Stopped until CRIU's images were complete.
    pub dump_ms: f64,
    /// Stopped until the last pages had been sent (beside the dump).
    pub delta_ms: f64,
    /// Stopped until everything had been sent.
    pub sent_ms: f64,
    /// Stopped until the copy was complete, as home heard.
    pub prepared_ms: f64,
    /// Stopped until the copy ran, as home heard: the blackout and the way of that word.
    pub freeze_ms: f64,
    /// Bytes of pages on the wire.
    pub page_bytes: u64,
    /// Bytes of images.
    pub image_bytes: u64,
}

/// What an end of a move does with memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemoryMode {
    /// All of it is in CRIU's images, and sent in the blackout.
    #[default]
    Images,
    /// It was copied beforehand, with a CRIU that lacks our patches. The value is read, but never reported.
    Plain,
    /// It is copied beforehand.
    Patched,
}

impl std::fmt::Display for MemoryMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Images => "all memory in the images",
            Self::Plain => "plain CRIU",
            Self::Patched => "patched CRIU",
        })
    }
}

/// One round of copying pages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Round {
    /// Bytes on the wire.
    pub bytes: u64,
    /// Its time, ms.
    pub ms: f64,
}

/// Answer to `Explain`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Explained {
    /// Pid at home.
    pub pid: i32,
    /// Command name.
    pub command: String,
    /// Node it runs on.
    pub node: String,
    /// Whether it could move now.
    pub movable: bool,
    /// Reasons why it cannot be moved at all; empty if it can.
    pub refusals: Vec<String>,
    /// Reasons why it is not moved *by itself* (a user still can).
    pub not_automatic: Vec<String>,
    /// What balancing would do with it now, and why. `None`: the other fields answer that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing: Option<String>,
    /// Why it is a guest of its own home, and not an ordinary process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_rebuilt: Option<String>,
    /// Rules that hold for it, with who made them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
    /// Nodes that it cannot run on, for their CPUs lack something that it may use, with what that is.
    #[serde(default)]
    pub unfit: Vec<String>,
    /// How it writes to its memory, as far as that is known: only of processes that run here.
    #[serde(default)]
    pub memory: Option<MemoryRow>,
    /// Last decisions that concerned it, newest last, in words with numbers.
    pub decisions: Vec<DecisionRow>,
    /// If asked for: decisions for which it was a candidate, oldest first, with all that they depended on. What is in them is the policy's affair
    /// (`mosix_policy::Case`); `pvm-bench sim --replay` takes them again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cases: Vec<serde_json::Value>,
}

/// How a process writes to its memory, estimated from a sample of its pages.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MemoryRow {
    /// Writable memory in use.
    pub memory_bytes: u64,
    /// Memory that changes, in bytes a second: its pages that changed within some 20 ms.
    pub dirty_bytes_per_s: f64,
    /// Memory that changed within `window_s`.
    pub written_bytes: u64,
    /// How long it was looked at, in seconds.
    pub window_s: f64,
    /// When that was, in seconds before now.
    pub ago_s: f64,
    /// How long it would stand still in a move, as the balancer reckons, in seconds.
    pub cost_s: f64,
    /// What balancing counts as the cost of a move, by those so far: that time, and what copying it costs others, in seconds.
    #[serde(default)]
    pub whole_s: f64,
}

/// One row of [`Reply::Diagnosis`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// What was looked at, e.g. `criu`.
    pub what: String,
    /// The best there is, or how good what is there is.
    pub state: Health,
    /// What is used and, if that is not the best, what it costs and what to do.
    pub detail: String,
}

/// How good something is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// As good as it gets.
    Good,
    /// It works, and something else would be better.
    Slow,
    /// Something cannot be done here.
    Missing,
}

impl Check {
    /// Whether something is broken. A feature that this kernel or container has never had is no failure.
    pub fn is_failure(&self) -> bool {
        self.state == Health::Missing && !["privileges", "sockets"].contains(&self.what.as_str())
    }
}

/// One recorded decision.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DecisionRow {
    /// Seconds ago.
    pub ago_s: f64,
    /// The rule that decided, e.g. `balance`, `admit`, `none`.
    pub rule: String,
    /// Inputs, candidates and outcome in words.
    pub text: String,
}

/// Counters since the daemon's start, and its present state. [`crate::metrics::METRICS`] describes them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Stats {
    /// Moves that this node, as home, committed.
    pub migrations: u64,
    /// Those of them that placed a job of a burst at its start.
    pub placed: u64,
    /// Moves that this node, as home, began and gave up (the process ran on).
    pub aborted: u64,
    /// Requests refused by this node as destination.
    pub refused: u64,
    /// CPU seconds used by this daemon and its helpers.
    pub daemon_cpu_s: f64,
    /// Resident memory of this daemon, bytes.
    pub daemon_rss_bytes: u64,
    /// Gossip datagrams sent.
    pub gossip_sent: u64,
    /// Gossip datagrams accepted.
    pub gossip_received: u64,
    /// Gossip datagrams dropped: forged, replayed, malformed or stale.
    pub gossip_dropped: u64,
    /// Freeze times of the moves that this home committed, newest last, ms; at most 1000.
    pub freeze_ms: Vec<f64>,
    /// Which collector measures, e.g. `bpf iter/task` or `/proc: <why>`.
    pub probe: String,
    /// Sum of all freeze times, seconds.
    pub frozen_s: f64,
    /// Pages and images sent in those moves.
    pub sent_bytes: u64,
    /// Events that could not be recorded on the disk.
    pub events_dropped: u64,
    /// Processes of this home and guests that were lost with a node or a shim.
    pub lost: u64,
    /// Members that have stopped answering.
    pub nodes_silent: u32,
    /// Processes whose last checkpoint or its copy has failed.
    pub checkpoints_failing: u32,
    /// The memory of this node, or that for its guests, is short.
    pub memory_short: bool,
    /// Memory that this node keeps for others.
    pub memory_lent_bytes: u64,
    /// Memory of this node's processes that is kept elsewhere.
    pub memory_borrowed_bytes: u64,
    /// Page faults on that, in a second.
    pub far_fault_rate: u32,
    /// Processes that want a CPU.
    pub load: f64,
    /// CPUs.
    pub cpus: u32,
    /// Relative speed of one CPU.
    pub speed: f64,
    /// Memory of the node.
    pub memory_total_bytes: u64,
    /// Memory that new processes could use.
    pub memory_free_bytes: u64,
    /// Processes of other homes here.
    pub guests: u32,
    /// Processes of this home elsewhere.
    pub away: u32,
    /// Members of the cluster.
    pub nodes: u32,
    /// Members that are up.
    pub nodes_up: u32,
    /// Whether this node moves processes by itself.
    pub balance: bool,
}
