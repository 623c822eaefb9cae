//! Commit protocol for moving a body (the processes of a group) between nodes, as state machines without I/O. This text is its
//! specification.
//!
//! # Guarantee
//!
//! At most one body of a group runs at any time. There is always one, unless a node that held it, or some of its pages, has died or was cut
//! off for longer than its lease. If a move fails before the commit, the original continues as if nothing had happened.
//!
//! # Roles
//!
//! * The [`Coordinator`] runs at home, and alone decides.
//! * The *source* holds the body: home itself, or at a hop the node that has the guest. It only follows orders, and so has no state machine
//!   here.
//! * The [`Destination`] makes the copy, holds it before its first instruction (CRIU's *post-restore* hook), and starts it on command.
//!
//! Each machine takes one event at a time and returns the actions for its driver, in order. Drivers own links, clocks and disks. If home is
//! the source, its driver passes the messages on directly.
//!
//! # Messages
//!
//! Every message and every local event carries a [`MigrationId`]: the group, and the *epoch*, which numbers the attempts to move it and is
//! never reused. Messages of older epochs are ignored, except that a destination that still holds a copy of one is told to drop it.
//! Messages may be lost, duplicated and reordered: they are sent again after a timeout, and answered again.
//!
//! ```text
//! home -> destination   Offer Commit Abort          destination -> home   Accepted Refused Prepared Resumed Done Failed NeverRan Lost Unknown AbortAcked
//! home -> source        Dump Thaw Release Discard   source -> home        Dumped DumpFailed Thawed Released Gone
//! source -> destination the image, once for each epoch: it is never sent again
//! ```
//!
//! # States of a move
//!
//! ```text
//! RUNNING -Begin-> OFFERED -Accepted-> ACCEPTED -Dumped-> FROZEN -Prepared-> PREPARED -Logged-> COMMITTED -Done-> RELEASING -Released-> DONE
//!                     |           (dump started)             |     (log is being written)  |
//!                     +---- any failure, or a timeout -------+                             +- NeverRan -> roll back, like an abort
//!                                     v                                                    +- LinkLost -> IN DOUBT
//!           ABORTING -AbortAcked or link closed-> THAWING -Thawed-> RUNNING (next epoch)   +- Unknown, Fenced -> DISCARDING -Gone-> LOST
//!
//! post-copy:   COMMITTED -Resumed-> RELEASING -Released-> FILLING -Done-> DONE
//!                                                            +- Lost, Unknown, Fenced -> LOST
//! ```
//!
//! 1. *Presumed abort.* Commit is sent only after the commit record has been written. The record survives a crash of home's shim (not one
//!    of the machine, which would also destroy the body). A coordinator that restarts without a record aborts.
//! 2. *The source never decides.* Once frozen, it stays frozen until home sends Thaw or Release, whatever happens to the links. It keeps
//!    its memory until Release, which follows Done.
//! 3. *The destination runs the copy only on Commit,* and drops it if the link is lost before. So closing the link is equivalent to an
//!    acknowledged abort, and home thaws the source only after one of them. The destination remembers a copy that it has dropped this way.
//! 4. *After Commit was sent,* the destination determines the outcome. `NeverRan` comes only from a destination that prepared a copy,
//!    remembers it, and dropped it: home rolls back. `Unknown` comes from a destination that has no record of the copy (its node
//!    restarted): no body runs there, but one may have run. The first frame that the guest sends home counts as Done.
//! 5. *In doubt:* if the link is lost after Commit, the source stays frozen until the destination has reported the outcome, or until its
//!    lease has certainly expired (`Fenced`: home waits longer than the destination does). In the latter case the group is lost, since the
//!    copy may have run.
//! 6. *Abort is never sent after Commit* of the same epoch, and a destination that runs the copy rejects it.
//! 7. *Leases.* A guest that has not heard from home for the length of its lease is killed (`LeaseExpired`).
//! 8. *Post-copy.* A copy that starts without some of its pages reports `Resumed`, and `Done` when it has fetched them. The source is
//!    released in between, but keeps these pages. If it cannot deliver them, a copy that was told to run is killed and reported as `Lost`.
//!
//! # Order at home
//!
//! Home drives the coordinator through a [`Sequencer`], which only delays inputs and actions:
//!
//! 1. `Prepared` waits for `Dumped`, and until the destination has the list of home's processes.
//! 2. A body at home is neither thawed nor released while its dump runs.
//! 3. A checkpoint is never committed.
//!
//! # Errors and tests
//!
//! An error returned by a machine ([`ProtocolError`]) leaves its state unchanged; nothing needs to be undone. The model test
//! (`tests/commit_model/`) has an adversary lose, duplicate and reorder messages, cut links, and crash each party, home's shim included, at
//! any point. It checks the guarantee, the order at home, and that every run terminates.

mod coordinator;
mod destination;
mod sequencer;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use coordinator::{Action, Coordinator, Event, Report, State};
pub use destination::{Destination, DestinationAction, DestinationEvent, DestinationState};
pub use mosix_model::MigrationId;
pub use sequencer::{Input, Sequencer, Step};

/// What home records about an epoch, so that it survives a crash of its shim. The last record of a group counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// From now on the destination's copy is the body.
    Committed,
    /// The source's body remains the body; the destination's copy never runs.
    Aborted,
    /// Committed, and nothing is pending: the group's records may be deleted.
    Done,
}

/// An input that is not valid in the current state. The machine's state is unchanged; the driver should log and drop the message.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The message belongs to another group.
    #[error("dropped a message for group {got} that reached group {own}: the sender used the wrong link")]
    WrongGroup {
        /// Group of the machine.
        own: u64,
        /// Group of the message.
        got: u64,
    },
    /// The epoch has not begun here.
    #[error("dropped a message of epoch {got}, because the newest epoch is {own}: the sender's state does not match this node's")]
    FutureEpoch {
        /// Epoch of the machine.
        own: u32,
        /// Epoch of the message.
        got: u32,
    },
    /// A move was started with an epoch that has been used before.
    #[error("a move cannot begin with epoch {got}, because {own} was already used: begin with a higher one")]
    UsedEpoch {
        /// The latest epoch used.
        own: u32,
        /// The requested epoch.
        got: u32,
    },
    /// The event is not valid in this state.
    #[error("dropped {event}, which is invalid in state {state}")]
    Unexpected {
        /// State of the machine.
        state: String,
        /// The event.
        event: String,
    },
}

fn unexpected(state: impl std::fmt::Debug, event: impl std::fmt::Debug) -> ProtocolError {
    ProtocolError::Unexpected { state: format!("{state:?}"), event: format!("{event:?}") }
}
