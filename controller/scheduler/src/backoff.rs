//! Back-off for processes and nodes after failed moves. Each consecutive failure doubles the delay.

use std::time::{Duration, Instant};

use mosix_policy::NodeId;
use mosix_probe::Comm;
use mosix_protocol::local::{Cause, MoveError};

use super::asking::answered;
use super::unfit::ProcessRef;
use super::{Pinned, Scheduler, troubles};

/// How long a process avoids a node on which CRIU could not find one of its files.
const MISSING_FILE_BACKOFF: Duration = Duration::from_secs(3600);
/// How long a process avoids a node that had no room for its memory.
const NO_ROOM_BACKOFF: Duration = Duration::from_secs(60);
/// How long a process avoids a node that cannot restore it: until the process ends.
const UNFIT_BACKOFF: Duration = Duration::from_secs(10 * 365 * 86_400);
/// For this long after a process was lost, the end of a moving process counts against its target.
const RECENT_LOSS: Duration = Duration::from_secs(60);
/// Number of pins at which expired ones are removed.
const MAX_PINS: usize = 10_000;

impl Scheduler {
    /// The nodes that balancing avoids after failed moves, in words.
    pub fn avoided_nodes(&self) -> Option<String> {
        self.backoff.node_failures.borrow_mut().describe(Instant::now(), |node| self.node.name_of(node))
    }
}

/// Handles the failure of a move that this node requested.
pub(crate) fn failed(scheduler: &Scheduler, key: u64, target: NodeId, error: &MoveError) {
    if error.cause == Cause::Refused {
        // Another target may accept it.
        scheduler.remember("refused", Some(key), format!("{} refused: {}", scheduler.node.name_of(target), error.why));
        scheduler.backoff.refused_by.borrow_mut().push((target, Instant::now()));
    } else if error.cause == Cause::Gone && scheduler.log.last_loss.get().is_none_or(|at| at.elapsed() >= RECENT_LOSS) {
        // The last sample still lists it. Its end says nothing about the target.
        pin(scheduler, ProcessRef::of(scheduler, key), error.why.clone());
    } else if error.cause == Cause::Unprofitable {
        pin(scheduler, ProcessRef::of(scheduler, key), error.why.clone());
    } else if !note_if_unfit(scheduler, key, target, error) {
        pin(scheduler, ProcessRef::of(scheduler, key), error.why.clone());
        scheduler.backoff.node_failures.borrow_mut().add(target, key, Instant::now());
    } else if error.cause == Cause::Unfit {
        // The node may be unable to restore any process.
        scheduler.backoff.node_failures.borrow_mut().add(target, key, Instant::now());
    }
    answered(scheduler, key);
}

/// Handles the failure to split a process off its guest. The cause is usually on this node, so the failure does not count against the target.
pub(crate) fn split_failed(scheduler: &Scheduler, key: u64, target: NodeId, error: &MoveError) {
    if !note_if_unfit(scheduler, key, target, error) {
        pin(scheduler, ProcessRef::of(scheduler, key), error.why.clone());
    }
    answered(scheduler, key);
}

/// Records that the target lacks a file of the process or room for it, or cannot restore it, and returns whether the target is unfit for the process. In that case neither needs a
/// back-off: the process can go elsewhere, and the target can take others. CRIU reports a missing file late in the move if the target could not be asked
/// beforehand.
fn note_if_unfit(scheduler: &Scheduler, key: u64, target: NodeId, error: &MoveError) -> bool {
    let (who, now) = (ProcessRef::of(scheduler, key), Instant::now());
    match error.cause {
        Cause::MissesFile => scheduler.backoff.unfit.borrow_mut().add(who, target, MISSING_FILE_BACKOFF, now),
        Cause::NoRoom => scheduler.backoff.unfit.borrow_mut().add(who, target, NO_ROOM_BACKOFF, now),
        Cause::Unfit => scheduler.backoff.unfit.borrow_mut().add(who, target, UNFIT_BACKOFF, now),
        _ => {}
    }
    let is_unfit = scheduler.backoff.unfit.borrow().nodes(who, now).contains(&target);
    if is_unfit {
        scheduler.remember("unfit", Some(key), error.why.clone());
    }
    is_unfit
}

/// Excludes a process from automatic moves for a back-off period, and logs the reason.
pub(super) fn pin(scheduler: &Scheduler, ProcessRef { key, program }: ProcessRef, why: String) {
    scheduler.remember("stays", Some(key), why);
    let mut pinned = scheduler.backoff.pinned.borrow_mut();
    if pinned.len() >= MAX_PINS {
        pinned.retain(|_, pin| pin.until > Instant::now());
    }
    let failures = pinned.get(&key).filter(|pin| pin.program == program).map_or(0, |pin| pin.failures);
    let until = Instant::now() + troubles::backoff_after(failures);
    pinned.insert(key, Pinned { program, until, failures: failures + 1 });
    scheduler.wakeup.notify_one();
}

/// Whether a process is in its back-off period.
pub(super) fn is_pinned(scheduler: &Scheduler, key: u64, program: Option<Comm>) -> bool {
    scheduler.backoff.pinned.borrow().get(&key).is_some_and(|pin| pin.program == program && pin.until > Instant::now())
}

/// Clears the failures of a node after a successful move to it.
pub(crate) fn clear(scheduler: &Scheduler, target: NodeId) {
    scheduler.backoff.node_failures.borrow_mut().clear(target);
}
