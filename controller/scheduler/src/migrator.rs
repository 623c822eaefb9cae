//! The scheduler's interface to whatever moves processes. In `mosixd` these are the shims.

use std::cell::Ref;
use std::collections::BTreeMap;
use std::pin::Pin;

use mosix_api::control::Moved;
use mosix_policy::{NodeId, Request, Urgency};
use mosix_protocol::local::{Guest, MoveError, Process};
use tokio::sync::mpsc;

/// Moves processes, and knows where they are.
pub trait Migrator {
    /// Moves a process of this home. Resolves when it runs on the target.
    ///
    /// # Errors
    /// The move is refused or fails; the process stays where it is.
    fn migrate(&self, migration: Migration) -> Pin<Box<dyn Future<Output = Result<Moved, MoveError>> + '_>>;

    /// Asks the home of a guest to move it, or only the process with the policy key `part`. The outcome arrives through [`crate::Admission`].
    /// Returns false if the guest has left.
    fn request_hop(&self, group: u64, part: Option<u64>, target: NodeId, request: Request) -> bool;

    /// Sends the measurements of a guest to its home.
    fn report(&self, group: u64, figures: GuestFigures);

    /// Tells the moves from this node how short its memory is. Holds for a few seconds.
    fn hurry(&self, _urgency: Urgency) {}

    /// Has the copy of a local process given up if its downtime would exceed `limit`. Holds for a few seconds.
    fn limit_downtime(&self, _pid: i32, _limit: std::time::Duration) {}

    /// Processes of this home that have stubs or are being moved, by pid.
    fn processes(&self) -> Ref<'_, BTreeMap<i32, Process>>;

    /// Groups that run on this node or are arriving, by number.
    fn guests(&self) -> Ref<'_, BTreeMap<u64, Guest>>;

    /// Number of this home's processes that are away, including those that daemons of version 0.1.0 carry.
    fn away(&self) -> usize;

    /// Whether a job is being parked or handed over.
    fn is_saving_job(&self) -> bool {
        false
    }

    /// Whether the node is shutting down, so that no move may start.
    fn is_stopping(&self) -> bool;
}

/// An order to move a process of this home.
#[derive(Debug)]
pub struct Migration {
    /// The process.
    pub pid: i32,
    /// Its new node.
    pub target: NodeId,
    /// For the target's admission control.
    pub request: Request,
    /// Work that it has done at home, in seconds of a reference CPU.
    pub work_s: f64,
    /// How far it lags behind its fair share.
    pub lag_s: f64,
    /// Receives a description of each stage of the move.
    pub progress: Option<mpsc::UnboundedSender<String>>,
}

/// Measurements of a guest.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct GuestFigures {
    /// Work of its tracer on this node, if that is known.
    pub traced_s: Option<f64>,
    /// Work since its start, in seconds of a reference CPU.
    pub work_s: f64,
    /// Resident memory.
    pub rss_bytes: u64,
    /// How far it lags behind its fair share.
    pub lag_s: f64,
}

/// Resident memory of a guest, but at least the size announced in its offer.
pub fn memory_of(guest: &Guest) -> u64 {
    guest.outer_pid.and_then(mosix_sys::procfs::resident_bytes).unwrap_or(0).max(guest.memory_bytes)
}
