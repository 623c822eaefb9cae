//! Move requests that the target has not answered yet. No other decision is made while one is pending, so that the same imbalance is not acted upon twice.
//!
//! An answer may be lost together with a guest or its home. Requests therefore time out; otherwise the node would never move anything again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Scheduler;

/// Targets normally answer within seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Start times of pending requests, by policy key.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    since: BTreeMap<u64, Instant>,
}

impl PendingRequests {
    pub(crate) fn add(&mut self, key: u64, now: Instant) {
        self.since.insert(key, now);
    }

    /// Returns false if the request is not pending.
    pub(crate) fn remove(&mut self, key: u64) -> bool {
        self.since.remove(&key).is_some()
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        self.since.contains_key(&key)
    }

    /// Drops overdue requests, and returns whether any request is still pending.
    pub(crate) fn any_pending(&mut self, now: Instant) -> bool {
        self.since.retain(|key, since| {
            let is_in_time = now.saturating_duration_since(*since) < ANSWER_TIMEOUT;
            if !is_in_time {
                tracing::warn!(key, "no node has answered the request to accept this process");
            }
            is_in_time
        });
        !self.since.is_empty()
    }
}

/// Ends a request that was answered or cancelled, and wakes the balancer.
pub(crate) fn answered(scheduler: &Scheduler, key: u64) {
    if scheduler.pending.borrow_mut().remove(key) {
        scheduler.wakeup.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_requests_time_out() {
        let (mut asking, now) = (PendingRequests::default(), Instant::now());
        asking.add(1, now);
        asking.add(2, now + ANSWER_TIMEOUT / 2);
        assert!(asking.any_pending(now) && asking.remove(2) && !asking.remove(2) && asking.contains(1));
        assert!(!asking.any_pending(now + ANSWER_TIMEOUT) && !asking.contains(1));
    }
}
