//! Why a process was not moved, and what follows from that.

use mosix_model::Record;
use serde::{Deserialize, Serialize};

/// Why a process was not moved. Unless it is [gone](Cause::Gone) it continues where it was.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[error("{why}")]
pub struct MoveError {
    /// In words.
    pub why: String,
    /// What follows from it.
    pub cause: Cause,
    /// The same move may succeed in a moment.
    pub is_transient: bool,
    /// The record of the target that declined.
    pub record: Option<Box<Record>>,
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
    /// The copy was given up because it does not pay. The target is not at fault.
    Unprofitable,
    /// Anything else.
    #[serde(other)]
    Failed,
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

    /// The same error, with `context` before its text.
    #[must_use]
    pub fn context(self, context: impl std::fmt::Display) -> Self {
        Self { why: format!("{context}: {}", self.why), ..self }
    }
}
