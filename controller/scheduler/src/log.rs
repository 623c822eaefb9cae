//! Logs decisions and moves for `explain`, `events` and the counters.

use std::time::Instant;

use mosix_api::control::Moved;

use super::{Decision, Scheduler};

/// Decisions that are kept for `explain`.
const MAX_DECISIONS: usize = 1024;
/// Freeze times that are kept.
const MAX_FREEZES: usize = 1000;

/// Receives decisions for the event log (`mosixctl events`).
pub trait Recorder {
    /// Records a rule's decision about a process or job of user `uid`, or about the node.
    fn decided(&self, rule: &str, pid: Option<i32>, uid: Option<u32>, text: &str);

    /// Gives the reason for the move that is about to begin with this admission request. All users can read it.
    fn because(&self, request: u64, why: String);

    /// The same for a reason that may name a file.
    fn privately_because(&self, request: u64, why: String);
}

impl Scheduler {
    /// When the last process was lost.
    pub fn last_loss(&self) -> Option<Instant> {
        self.log.last_loss.get()
    }

    /// Remembers a decision for `explain` and `events`.
    pub fn remember(&self, rule: &str, key: Option<u64>, text: String) {
        self.remember_for(key.and_then(|key| self.user_of(key)), rule, key, text);
    }

    /// The user of the process or guest with this policy key.
    fn user_of(&self, key: u64) -> Option<u32> {
        let pid = self.migrator.guests().get(&key).map_or(i32::try_from(key).ok(), |guest| guest.outer_pid)?;
        let moved = self.migrator.processes().get(&pid).map(|process| process.uid);
        moved.or_else(|| crate::process::uid(pid))
    }

    /// The same with the user who may read it, for a job, or for a process that has ended.
    pub fn remember_for(&self, uid: Option<u32>, rule: &str, key: Option<u64>, text: String) {
        // Processes of guests also have their local pid as policy key, but the event log must not show it.
        let is_guest = |pid: i32| self.measured.sample.borrow().processes.iter().any(|process| process.nested && process.pid as i32 == pid);
        self.recorder.decided(rule, key.and_then(|key| i32::try_from(key).ok()).filter(|pid| !is_guest(*pid)), uid, &text);
        if rule == "lost" {
            self.log.stats.borrow_mut().lost += 1;
            self.log.last_loss.set(Some(Instant::now()));
        }
        let mut decisions = self.log.decisions.borrow_mut();
        // Of consecutive decisions without a process, such as "nothing to do", only the last is kept.
        if key.is_none() && decisions.back().is_some_and(|last| last.key.is_none()) {
            decisions.pop_back();
        }
        if decisions.len() >= MAX_DECISIONS {
            decisions.pop_front();
        }
        decisions.push_back(Decision { at: Instant::now(), rule: rule.to_owned(), key, uid, text });
    }
}

/// Counts and logs a completed move.
pub(crate) fn completed(scheduler: &Scheduler, key: u64, moved: &Moved) {
    let mut stats = scheduler.log.stats.borrow_mut();
    stats.migrations += 1;
    stats.frozen_s += moved.freeze_ms / 1000.0;
    stats.sent_bytes += moved.sent_bytes;
    if stats.freeze_ms.len() >= MAX_FREEZES {
        stats.freeze_ms.remove(0);
    }
    stats.freeze_ms.push(moved.freeze_ms);
    drop(stats);
    crate::history::moved(scheduler, moved.pid, moved.total_ms / 1000.0);
    scheduler.remember("moved", Some(key), describe(moved));
}

/// Timing breakdown of a move, for `explain`.
fn describe(moved: &Moved) -> String {
    let record = &moved.record;
    format!(
        "{} to {} in {:.0} ms, {} MiB sent; {} at the source, {} at the destination. Destination ready after {:.0} ms, memory copied for {:.0} ms in {} rounds. \
         After the stop: images complete at {:.1} ms, all sent at {:.1}, copy complete at {:.1}, running at {:.1}",
        moved.from,
        moved.to,
        moved.total_ms,
        moved.sent_bytes >> 20,
        record.dumped,
        record.restored,
        record.prepare_ms,
        record.precopy_ms,
        record.rounds.len(),
        record.dump_ms,
        record.sent_ms,
        record.prepared_ms,
        record.freeze_ms
    )
}

/// Counts an aborted move of a process of this home.
pub(crate) fn aborted(scheduler: &Scheduler) {
    scheduler.log.stats.borrow_mut().aborted += 1;
}
