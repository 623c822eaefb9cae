//! The children for which a guest has waited, until their stubs are reaped, too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Pause before a stub that has not exited yet is examined again.
const PAUSE: Duration = Duration::from_millis(20);

/// Each PID with the time at which it is due; `None`: now.
#[derive(Default)]
pub(crate) struct Reaped(BTreeMap<i32, Option<Instant>>);

impl Reaped {
    pub(crate) fn add(&mut self, pid: i32) {
        self.0.insert(pid, None);
    }

    pub(super) fn postpone(&mut self, pid: i32, now: Instant) {
        self.0.insert(pid, Some(now + PAUSE));
    }

    pub(super) fn take_due(&mut self, now: Instant) -> Vec<i32> {
        self.0.extract_if(.., |_, due| due.is_none_or(|due| due <= now)).map(|(pid, _)| pid).collect()
    }

    /// When the next postponed one is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.0.values().flatten().min().copied()
    }
}
