//! What this node wants to move, while the target has not answered. Until then nothing else is decided, so that the same imbalance is not acted upon twice.
//!
//! An answer may be lost with a guest or its home. Decisions must go on all the same, or the node keeps what it has for ever.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Scheduler;

/// Targets answer in seconds.
const PATIENCE: Duration = Duration::from_secs(30);

/// Policy keys, and since when.
#[derive(Debug, Default)]
pub(crate) struct Asking {
    since: BTreeMap<u64, Instant>,
}

impl Asking {
    pub(crate) fn add(&mut self, key: u64, now: Instant) {
        self.since.insert(key, now);
    }

    /// False if it was answered already.
    pub(crate) fn remove(&mut self, key: u64) -> bool {
        self.since.remove(&key).is_some()
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        self.since.contains_key(&key)
    }

    /// Whether an answer is to be waited for. Forgets those that are overdue.
    pub(crate) fn waits(&mut self, now: Instant) -> bool {
        self.since.retain(|key, since| {
            let is_due = now.saturating_duration_since(*since) < PATIENCE;
            if !is_due {
                tracing::warn!(key, "no node has answered whether this process may come");
            }
            is_due
        });
        !self.since.is_empty()
    }
}

/// The target has answered (or the move is off): other decisions may follow.
pub(crate) fn answered(scheduler: &Scheduler, key: u64) {
    if scheduler.asking.borrow_mut().remove(key) {
        scheduler.news.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_answer_does_not_end_all_decisions() {
        let (mut asking, now) = (Asking::default(), Instant::now());
        asking.add(1, now);
        asking.add(2, now + PATIENCE / 2);
        assert!(asking.waits(now) && asking.remove(2) && !asking.remove(2) && asking.contains(1));
        assert!(!asking.waits(now + PATIENCE) && !asking.contains(1));
    }
}
