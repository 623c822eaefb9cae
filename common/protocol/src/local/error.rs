//! Why a process was not moved, and what follows from that.

use mosix_model::Record;
use serde::{Deserialize, Serialize};

/// Why a process was not moved. Unless it is [gone](Cause::Gone) it continues where it was.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "Received")]
#[error("{why}")]
pub struct MoveError {
    /// In words.
    pub why: String,
    /// What follows from it.
    pub cause: Cause,
    /// The same move may succeed in a moment.
    pub is_transient: bool,
    /// The record of the target that declined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<Box<Record>>,
}

/// A [`MoveError`] from a shim of any version.
#[derive(Deserialize)]
struct Received {
    why: String,
    cause: Cause,
    /// Older shims say it in words only.
    is_transient: Option<bool>,
    record: Option<Box<Record>>,
}

impl From<Received> for MoveError {
    fn from(Received { why, cause, is_transient, record }: Received) -> Self {
        Self { is_transient: is_transient.unwrap_or_else(|| is_passing(&why)), why, cause, record }
    }
}

/// Kinds of [`MoveError`] that lead to different next steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The target's admission control declined: another target may accept.
    Refused,
    /// The target lacks a file of the process.
    MissesFile,
    /// The target has no room for its images.
    NoRoom,
    /// The process does not run any more.
    Gone,
    /// The target cannot restore this process, and another try would fail in the same way.
    Unfit,
    /// Anything else.
    #[serde(other)]
    Failed,
}

/// Whether a reason that has arrived as text is transient. The protocols between nodes and with agents have no field for that, and cannot get
/// one without excluding nodes of the version before: the sender marks such a reason by the advice to try again.
pub fn is_passing(why: &str) -> bool {
    why.contains("try again")
}

impl MoveError {
    /// One that is not transient.
    pub fn new(cause: Cause, why: impl ToString) -> Self {
        Self { why: why.to_string(), cause, is_transient: false, record: None }
    }

    /// Of the kind [`Cause::Failed`].
    pub fn failed(why: impl ToString) -> Self {
        Self::new(Cause::Failed, why)
    }

    /// The same for a failure that may not recur.
    pub fn transient(why: impl ToString) -> Self {
        Self { is_transient: true, ..Self::failed(why) }
    }

    /// Of the kind [`Cause::Gone`].
    pub fn gone(why: impl ToString) -> Self {
        Self::new(Cause::Gone, why)
    }
}
