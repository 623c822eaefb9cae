//! Keeps the pager from repeating costly work for each fault.

use std::time::{Duration, Instant};

use crate::headroom::{Gauge, Headroom, Level};

/// The node's memory is measured again when the pager has placed or evicted so much.
const CHANGE_BYTES: u64 = 1 << 20;

/// Allows something once in an interval.
pub(super) struct Every {
    interval: Duration,
    due: Instant,
}

impl Every {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, due: Instant::now() }
    }

    /// If this returns true, the next interval begins.
    pub(super) fn is_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.due;
        if is_due {
            self.postpone();
        }
        is_due
    }

    pub(super) fn postpone(&mut self) {
        self.due = Instant::now() + self.interval;
    }
}

/// The last measurement of the node's memory.
pub(super) struct Meter {
    gauge: Gauge,
    pub(super) headroom: Headroom,
    measured: Instant,
    changed_bytes: u64,
    plenty_since: Instant,
}

impl Meter {
    pub(super) fn new() -> Self {
        let (mut gauge, now) = (Gauge::default(), Instant::now());
        Self { headroom: gauge.read(), gauge, measured: now, changed_bytes: 0, plenty_since: now }
    }

    pub(super) fn note_change(&mut self, bytes: u64) {
        self.changed_bytes += bytes;
    }

    /// Measures if that is due, and returns whether it was.
    pub(super) fn update(&mut self) -> bool {
        let is_due = self.changed_bytes >= CHANGE_BYTES || self.measured.elapsed() >= self.headroom.interval();
        if is_due {
            (self.headroom, self.measured, self.changed_bytes) = (self.gauge.read(), Instant::now(), 0);
        }
        if self.headroom.level() < Level::Plenty {
            self.expect_shortage();
        }
        is_due
    }

    pub(super) fn expect_shortage(&mut self) {
        self.plenty_since = Instant::now();
    }

    /// For how long the node has had plenty of memory.
    pub(super) fn plenty_for(&self) -> Duration {
        self.plenty_since.elapsed()
    }
}
