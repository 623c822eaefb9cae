//! Recall, as the agent and the shims speak of it.

use serde::{Deserialize, Serialize};

/// Longer descriptions of calls are cut.
const MAX_CHARACTERS: usize = 300;

/// Where a guest is about to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// This node is the guest's home.
    pub is_home: bool,
    /// The guest is to get a seccomp filter even if it is at home, and has no network of its own.
    pub wants_filter: bool,
    /// The CPU of this node.
    pub cpu: mosix_model::Features,
}

/// A system call that only the guest's home can run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldCall {
    /// The call and its object, for users: `flock(2) of /srv/queue`.
    pub text: String,
    /// How long balancing then leaves the process at home.
    pub stay: Stay,
    /// The process that waits in the call. `None`: the whole group is needed.
    pub caller: Option<i32>,
    /// The call does not work in a process that has a guest's tracer and filter.
    pub excludes_tracer: bool,
}

/// How long balancing leaves a recalled process at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stay {
    /// Programs often make this call only while they start: the first such recall of a process does not count.
    IfRepeated,
    /// For some minutes, with the other processes of its program.
    ForAWhile,
    /// The call gives the process state that no move carries.
    ForGood,
}

impl HeldCall {
    /// `object` may be empty. Control characters in it are escaped.
    #[must_use]
    pub fn new(call: &str, object: &str, is_for_good: bool) -> Self {
        let object: String = object.escape_debug().take(MAX_CHARACTERS).collect();
        Self {
            text: if object.is_empty() { call.to_owned() } else { format!("{call} of {object}") },
            stay: if is_for_good { Stay::ForGood } else { Stay::ForAWhile },
            caller: None,
            excludes_tracer: false,
        }
    }
}
