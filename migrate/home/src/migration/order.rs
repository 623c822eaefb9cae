//! An order to move a group, and the way to answer it.

use std::path::Path;
use std::time::Instant;

use mosix_api::control::Moved;
use mosix_model::{NodeId, Request};
use mosix_protocol::local::MoveError;
use tokio::sync::{mpsc, oneshot};

use super::checkpoint::Staging;

/// Request to move a process of this home.
pub struct MoveOrder {
    pub(crate) target: NodeId,
    pub(crate) request: Request,
    pub(crate) spent: Spent,
    pub(crate) progress: Option<mpsc::UnboundedSender<String>>,
    pub(crate) asked: Instant,
    pub(crate) goal: Goal,
    /// Why this move home makes a guest.
    pub(crate) not_rebuilt: Option<MoveError>,
    /// Nobody has asked for this rebuild of a guest at home.
    pub(crate) is_retry: bool,
    /// The reason for the event log. Empty if another process has decided the move.
    pub(crate) why: String,
}

/// Purpose of an order, with the sender for its result.
pub(crate) enum Goal {
    Move(oneshot::Sender<Result<Moved, MoveError>>),
    /// The images are saved, and the process stays.
    Checkpoint(Staging, oneshot::Sender<Result<(), MoveError>>),
}

/// Measurements by `mosixd` of a process that has never left home.
#[derive(Debug, Clone, Copy, Default)]
pub struct Spent {
    /// Work since the process started: CPU seconds times speed.
    pub work_s: f64,
    /// Lag behind its fair share, in CPU seconds at speed 1.
    pub lag_s: f64,
}

impl MoveOrder {
    pub(crate) fn new(target: NodeId, request: Request, goal: Goal) -> Self {
        Self {
            target,
            request,
            spent: Spent::default(),
            progress: None,
            asked: Instant::now(),
            goal,
            not_rebuilt: None,
            is_retry: false,
            why: String::new(),
        }
    }

    /// Directory for the images of a checkpoint; `None` for a move.
    pub(super) fn checkpoint_dir(&self) -> Option<&Path> {
        match &self.goal {
            Goal::Move(_) => None,
            Goal::Checkpoint(staging, _) => Some(staging.dir()),
        }
    }

    pub(super) fn is_checkpoint(&self) -> bool {
        self.checkpoint_dir().is_some()
    }

    /// Shows a stage of the move to the user who waits for it.
    pub(super) fn tell(&self, stage: String) {
        if let Some(progress) = &self.progress {
            let _ = progress.send(stage);
        }
    }

    pub(super) fn moved(self, moved: Moved) {
        match self.goal {
            Goal::Move(reply) => drop(reply.send(Ok(moved))),
            Goal::Checkpoint(_, reply) => drop(reply.send(Err(MoveError::failed("the process was moved here instead of being saved")))),
        }
    }

    pub(super) fn fail(self, error: MoveError) {
        match self.goal {
            Goal::Move(reply) => drop(reply.send(Err(error))),
            Goal::Checkpoint(_, reply) => drop(reply.send(Err(error))),
        }
    }
}
