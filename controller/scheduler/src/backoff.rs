//! Processes and nodes that are left alone for a while, because a move has failed. Each failure in a row doubles the time.

use std::time::{Duration, Instant};

use mosix_link::local::{Cause, MoveError};
use mosix_policy::NodeId;
use mosix_probe::Comm;

use super::asking::answered;
use super::unfit::Who;
use super::{Pinned, Scheduler, troubles};

/// A process is not sent again where CRIU missed a file of it, or where there was no room for its memory.
const MISSES_FILE: Duration = Duration::from_secs(3600);
const HAS_NO_ROOM: Duration = Duration::from_secs(60);
/// Pins that are remembered.
const MAX_PINS: usize = 10_000;

/// A move that this node wanted came to nothing.
pub(crate) fn failed(scheduler: &Scheduler, key: u64, target: NodeId, error: &MoveError) {
    if error.cause == Cause::Refused {
        // Another target may say yes.
        scheduler.remember("refused", Some(key), format!("{} refused: {}", scheduler.node.name_of(target), error.why));
        scheduler.backoff.refused_by.borrow_mut().push((target, Instant::now()));
    } else if !lacks_something(scheduler, key, target, error) {
        pin(scheduler, Who::of(scheduler, key), error.why.clone());
        scheduler.backoff.troubles.borrow_mut().add(target, key, Instant::now());
    }
    answered(scheduler, key);
}

/// The same of a process that was to part from its guest. Most often something of this node's is the reason, so the target is not blamed.
pub(crate) fn part_stays(scheduler: &Scheduler, key: u64, target: NodeId, error: &MoveError) {
    if !lacks_something(scheduler, key, target, error) {
        pin(scheduler, Who::of(scheduler, key), error.why.clone());
    }
    answered(scheduler, key);
}

/// The target lacks a file of the process, which can go elsewhere, or room for it: others may go there. CRIU finds out late if the target could not be asked for files.
fn lacks_something(scheduler: &Scheduler, key: u64, target: NodeId, error: &MoveError) -> bool {
    let (who, now) = (Who::of(scheduler, key), Instant::now());
    match error.cause {
        Cause::MissesFile => scheduler.backoff.unfit.borrow_mut().add(who, target, MISSES_FILE, now),
        Cause::NoRoom => scheduler.backoff.unfit.borrow_mut().add(who, target, HAS_NO_ROOM, now),
        _ => {}
    }
    let is_unfit = scheduler.backoff.unfit.borrow().nodes(who, now).contains(&target);
    if is_unfit {
        scheduler.remember("unfit", Some(key), error.why.clone());
    }
    is_unfit
}

/// Leaves a process alone for a while, for this reason.
pub(super) fn pin(scheduler: &Scheduler, Who { key, program }: Who, why: String) {
    scheduler.remember("stays", Some(key), why);
    let mut pinned = scheduler.backoff.pinned.borrow_mut();
    if pinned.len() >= MAX_PINS {
        pinned.retain(|_, pin| pin.until > Instant::now());
    }
    let failures = pinned.get(&key).filter(|pin| pin.program == program).map_or(0, |pin| pin.failures);
    let until = Instant::now() + troubles::pause_after(failures);
    pinned.insert(key, Pinned { program, until, failures: failures + 1 });
    scheduler.news.notify_one();
}

/// Whether that holds.
pub(super) fn is_pinned(scheduler: &Scheduler, key: u64, program: Option<Comm>) -> bool {
    scheduler.backoff.pinned.borrow().get(&key).is_some_and(|pin| pin.program == program && pin.until > Instant::now())
}

/// A process runs there: whatever was wrong with that node has passed.
pub(crate) fn clear(scheduler: &Scheduler, target: NodeId) {
    scheduler.backoff.troubles.borrow_mut().clear(target);
}
