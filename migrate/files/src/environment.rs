//! An *environment* serves home's directories to all jobs of one session and user on one node: they share a mount, its cache and a stream to home.
//!
//! ```text
//! holder                                                       home
//! job 1: seat ── its server ══ file stream ══════════════════ its descriptions
//!                   │
//!                environment ══ the stream of this module ═══ one watch; for each job its threads, handles, locks and claims
//!                   │
//! job 2: seat ── its server ══ file stream ══════════════════ its descriptions
//! ```
//!
//! The stream begins with [`What::Environment`]. [`Request`]s and [`Reply`]s follow.

use mosix_model::MigrationId;
use serde::{Deserialize, Serialize};

pub use crate::holder::environment::Environment;
pub use crate::holder::environment::seat::Seat;
pub use crate::holder::order::output_probe::OutputProbe;
use crate::protocol::{Answer, What};

/// The number of a job in its environment, which the holder chooses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobId(pub(crate) u64);

impl JobId {
    /// Stands for the environment itself, and for a guest that has a file server of its own.
    pub const NONE: Self = Self(0);
}

/// From the holder. Each gets an [`Answer`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Its number, for the answer.
    pub id: u64,
    /// The job for which it is made.
    pub job: JobId,
    /// See [`Step`].
    pub step: Step,
}

/// What home is to do for a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A question about no description.
    Ask(What),
    /// The job is the group that home has offered in this move. It asks nothing before the answer.
    Join(MigrationId),
    /// The job uses these handles. Those with a deferred close have belonged to the environment.
    Adopt(Vec<u64>),
    /// Nothing of the job is left on the holder.
    Leave,
    /// The jobs use only the file systems with these device numbers. Home closes what it keeps open on others.
    KeepOnly(Vec<u64>),
}

/// From home.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "nearly all replies are answers")]
pub enum Reply {
    /// As on any file stream.
    Answer(Answer),
    /// As [`Answer::mark`], for one of the jobs. The later answers to all of them wait for it, because they fill one cache.
    Mark(JobId, u64),
}
