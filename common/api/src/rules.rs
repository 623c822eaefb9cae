//! Rules by which users steer their processes, and terms on which a node takes guests, as `mosixctl` orders and shows them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a rule says.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RuleKind {
    /// The processes stay where they are.
    Stay,
    /// They run on the named nodes, if one of these has a CPU for them.
    Prefer,
    /// They run on other nodes than the named ones.
    Avoid,
    /// They run on one node, whichever that is.
    Together,
}

impl RuleKind {
    /// The command that makes such a rule.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stay => "stay",
            Self::Prefer => "prefer",
            Self::Avoid => "avoid",
            Self::Together => "together",
        }
    }
}

/// A new rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RuleOrder {
    /// What it says.
    pub kind: RuleKind,
    /// Pids at home, or names of programs with an optional `*` at the end.
    pub who: Vec<String>,
    /// Member names, or `home`.
    #[serde(default)]
    pub nodes: Vec<String>,
}

/// A rule that holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RuleRow {
    /// Its number.
    pub id: u64,
    /// What it says.
    pub kind: RuleKind,
    /// Programs, and processes as `PID (NAME)`.
    pub who: Vec<String>,
    /// Member names.
    pub nodes: Vec<String>,
    /// Who made it. Rules of root hold for all users' programs, others for those of their user.
    pub uid: u32,
    /// Processes for which it holds now.
    pub processes: u32,
}

/// On which terms a node takes guests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GuestTerms {
    /// Most guests; `null`: any number.
    pub max: Option<u16>,
    /// Most memory of all of them, in MiB; `null`: any.
    pub memory_mib: Option<u64>,
    /// Times of the week at which they may be here, like `Mon-Fri 19:00-07:00, Sat, Sun`; `null`: at all times.
    pub welcome: Option<String>,
    /// Minutes after the last use of keyboard, mouse or console until they may come back; `null` or 0: they may be here meanwhile, too.
    pub idle_min: Option<u64>,
}
