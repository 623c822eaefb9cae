//! Decides where a job may run, without I/O. `tests/ledger_model.rs` checks it against all orders of crashes and lost messages.
//!
//! ```text
//! old home                                   new home
//! freeze, dump, send                  --->   Arriving: restore, hold
//! Leaving: end the original           <---   prepared
//! commit                              --->   Running: let it run
//! Left: delete the images             <---   verdict
//! ```
//!
//! Each state is on disk before anything follows from it. The old home keeps the images until it has a verdict, and asks again if that is lost.

use serde::{Deserialize, Serialize};

/// What a node knows of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ledger {
    /// Rises whenever the job's processes are given up for its images, or these for another node.
    pub epoch: u32,
    /// Where the job is.
    pub state: State,
}

/// Where a job is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It still has its own parent.
    New,
    /// Under a keeper here, or it has ended there.
    Running,
    /// In its images here.
    Parked,
    /// In its images here, unless this other node has started it.
    Leaving(String),
    /// This other node has started it.
    Left(String),
    /// Another node has it, and is offering it.
    Arriving,
    /// That offer has failed for good.
    Dropped,
}

/// What a node has done with a job that was committed to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// It has taken the job.
    Taken,
    /// It never will.
    Dropped,
    /// It still may, or has lost its record.
    Unknown,
}

impl Ledger {
    /// The job is given up for its images.
    #[must_use]
    pub fn commit(&self, to: Option<&str>) -> Self {
        Self { epoch: self.epoch + 1, state: to.map_or(State::Parked, |node| State::Leaving(node.to_owned())) }
    }

    /// Whether the processes that ran in this epoch must never run again.
    pub fn supersedes(&self, epoch: u32) -> bool {
        self.epoch > epoch
    }

    /// Whether a copy that was restored for this epoch is the job.
    pub fn lets_run(&self, epoch: u32) -> bool {
        (self.epoch, &self.state) == (epoch, &State::Running)
    }

    /// The state for an offer of this epoch; `None` if the offer is out of date.
    pub fn offered(known: Option<&Self>, epoch: u32) -> Option<Self> {
        let is_new = known.is_none_or(|known| match known.state {
            State::Dropped => known.epoch <= epoch,
            State::Left(_) => known.epoch < epoch,
            _ => false,
        });
        is_new.then_some(Self { epoch, state: State::Arriving })
    }

    /// The connection of an offer has ended, or the daemon has restarted.
    #[must_use]
    pub fn cut_off(&self) -> Self {
        Self { state: if self.state == State::Arriving { State::Dropped } else { self.state.clone() }, ..*self }
    }

    /// The answer to the node that has committed this epoch. While that waits, only this node can begin a later one.
    pub fn verdict(known: Option<&Self>, epoch: u32) -> Verdict {
        match known {
            Some(known) if known.epoch > epoch => Verdict::Taken,
            Some(known) if known.epoch == epoch && known.state == State::Dropped => Verdict::Dropped,
            Some(known) if known.epoch == epoch && known.state != State::Arriving => Verdict::Taken,
            _ => Verdict::Unknown,
        }
    }

    /// The other node has answered.
    #[must_use]
    pub fn resolve(&self, verdict: Verdict) -> Self {
        let state = match (&self.state, verdict) {
            (State::Leaving(node), Verdict::Taken) => State::Left(node.clone()),
            (State::Leaving(_), Verdict::Dropped) => State::Parked,
            (state, _) => state.clone(),
        };
        Self { state, ..*self }
    }
}
