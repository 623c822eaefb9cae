//! The JSON files in which a daemon keeps what users have ordered, and what they have used.

use serde::{Deserialize, Serialize};

use crate::checkpoint::{Last, Plan, PlanRow};
use crate::rules::{GuestTerms, RuleKind};

/// Of each of these files. It rises when an older daemon would misunderstand the content.
pub const VERSION: u32 = 1;
/// Tolerance for comparing start times: the probe's are more precise than the clock ticks in `/proc`.
const SAME_START_NS: u64 = 20_000_000;
/// A failed checkpoint is tried again so soon, or after the usual time if that is shorter.
const AGAIN_MS: u64 = 60_000;

/// Identity of a process that stays unique when its pid is reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Process ID.
    pub pid: u32,
    /// Start time, since boot.
    pub started_ns: u64,
    /// Command name, for display.
    pub name: String,
}

impl Process {
    /// Whether this pid and start time identify the same process.
    pub fn is(&self, pid: u32, started_ns: u64) -> bool {
        self.pid == pid && self.started_ns.abs_diff(started_ns) < SAME_START_NS
    }
}

/// `rules.json`: rules, and terms for guests that differ from the configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredRules {
    /// [`VERSION`].
    pub version: u32,
    /// The kernel's boot ID, during which the PIDs hold.
    pub boot: String,
    /// The highest ID that a rule has had.
    pub last_id: u64,
    /// Those that hold.
    pub rules: Vec<Rule>,
    /// What was ordered about guests.
    pub guests: GuestTerms,
}

impl StoredRules {
    /// No rules.
    pub fn new(boot: &str) -> Self {
        Self { version: VERSION, boot: boot.to_owned(), last_id: 0, rules: Vec::new(), guests: GuestTerms::default() }
    }
}

/// One rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rule {
    /// By which it is removed.
    pub id: u64,
    /// What it demands.
    pub kind: RuleKind,
    /// Who made it.
    pub uid: u32,
    /// For whom it holds.
    pub who: Vec<Who>,
    /// Member names.
    pub nodes: Vec<String>,
}

/// For whom a rule holds, with all descendants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Who {
    /// All processes of this program.
    Program(String),
    /// One process.
    Process(Process),
}

/// `checkpoints.json`: the processes that are saved periodically.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeriodicJobs {
    /// [`VERSION`].
    pub version: u32,
    /// The kernel's boot ID, during which the PIDs hold.
    pub boot: String,
    /// All of them.
    pub jobs: Vec<PeriodicJob>,
}

/// A process that is saved again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeriodicJob {
    /// How often, and where to.
    pub plan: Plan,
    /// Which one.
    pub process: Process,
    /// Who wants it.
    pub uid: u32,
    /// Its latest checkpoint.
    pub last: Option<Last>,
    /// Why there was none since.
    pub error: Option<String>,
    /// Why the other node does not have it.
    #[serde(default)]
    pub not_copied: Option<String>,
    /// Time of the last attempt, in ms since 1970.
    pub tried_ms: u64,
    /// It has ended with the node where it was, and is to go on.
    #[serde(skip)]
    pub is_lost: bool,
    /// Its status as wait(2) tells it, if a sample has shown its end.
    #[serde(skip)]
    pub status: Option<u32>,
    /// It has ended, and perhaps not by itself: until this time its checkpoints are kept, in ms since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_until_ms: Option<u64>,
}

impl PeriodicJob {
    /// A process whose first checkpoint is due.
    pub fn new(plan: Plan, process: Process, uid: u32) -> Self {
        Self {
            plan,
            process,
            uid,
            last: None,
            error: None,
            not_copied: None,
            tried_ms: 0,
            is_lost: false,
            status: None,
            kept_until_ms: None,
        }
    }

    /// Whether it is to be saved again.
    pub fn is_active(&self) -> bool {
        !self.is_lost && self.kept_until_ms.is_none()
    }

    /// How it has ended, unless it is known to have called exit(2).
    pub fn bad_end(&self) -> Option<String> {
        match self.status.map(|status| status & 0x7f) {
            Some(0) => None,
            Some(signal) => Some(format!("the process was killed by signal {signal}")),
            None => Some("the process has exited with an unknown status".to_owned()),
        }
    }

    /// Time of the next checkpoint. If the clock was set back it is not later than usual.
    pub fn due_ms(&self, now_ms: u64) -> u64 {
        let every_ms = self.plan.every_s.saturating_mul(1000);
        let pause_ms = if self.error.is_some() { every_ms.min(AGAIN_MS) } else { every_ms };
        self.tried_ms.min(now_ms).saturating_add(pause_ms)
    }

    /// What `mosixctl` shows of it.
    pub fn row(&self) -> PlanRow {
        PlanRow {
            plan: self.plan.clone(),
            command: self.process.name.clone(),
            last: self.last,
            error: self.error.clone().or(self.not_copied.clone()),
        }
    }
}

/// An entry of a job's `schedules.json`: a periodic checkpoint in a form that is valid after a reboot, and in another PID namespace.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Schedule {
    /// Its PID is the one by which the process knows itself. Its directory is empty unless root has named one.
    pub plan: Plan,
    /// The process before it was saved.
    pub original: Process,
    /// The user who has ordered the checkpoints.
    pub uid: u32,
}

impl Schedule {
    /// Adapts the schedule to another home.
    pub fn change_home(&mut self, old: &str, new: &str) {
        if self.plan.copy_to.as_deref() == Some(new) {
            self.plan.copy_to = Some(old.to_owned());
        }
        // A directory holds the checkpoints of one home, and both nodes may see it.
        if let Some(name) = self.plan.dir.file_name().map(|name| name.to_string_lossy().into_owned()) {
            let stem = name.strip_suffix(&format!(".{old}")).unwrap_or(&name);
            self.plan.dir.set_file_name(format!("{stem}.{new}"));
        }
    }
}

/// `usage.json`: the CPU time that a node has lent.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Lent {
    /// [`VERSION`].
    pub version: u32,
    /// Length and hash of the spool file that was folded last, in case a crash has kept it from being emptied.
    pub folded: (usize, u64),
    /// Start and length of a period in seconds, user, home, and CPU time in µs.
    pub rows: Vec<(u64, u64, u32, String, u64)>,
}
