//! Decides when a process is paused because its calls keep the pager from working.

use std::time::{Duration, Instant};

/// A process is paused when an obstacle has lasted so long, and at most until [`MAX_TIME`].
const PATIENCE: Duration = Duration::from_millis(5);
const MAX_TIME: Duration = Duration::from_secs(2);

/// Something that ends when all threads of a process have stopped.
#[derive(Debug, Default)]
pub(super) struct Obstacle(Option<Instant>);

impl Obstacle {
    pub(super) fn set(&mut self, is_present: bool) {
        self.0 = is_present.then(|| self.0.unwrap_or_else(Instant::now));
    }

    /// False also if a pause has not helped.
    pub(super) fn is_present(&self) -> bool {
        self.0.is_some_and(|since| since.elapsed() < MAX_TIME)
    }

    pub(super) fn needs_pause(&self) -> bool {
        self.0.is_some_and(|since| (PATIENCE..MAX_TIME).contains(&since.elapsed()))
    }
}
