//! Tells when a file is unlocked so often that a faster way for its locks is worth trying. Without I/O.

use std::time::{Duration, Instant};

/// An attempt is due after so many unlocks within [`WINDOW`].
const UNLOCKS: u32 = 20;
const WINDOW: Duration = Duration::from_secs(1);
/// Pause after the first attempt; it doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// The unlocks of one file.
#[derive(Default)]
pub(crate) struct UnlockRate {
    since: Option<Instant>,
    count: u32,
    /// The last attempt, and the pause after it.
    attempt: Option<(Instant, Duration)>,
}

impl UnlockRate {
    /// Counts an unlock of the whole file. Returns whether an attempt is due.
    pub(crate) fn note(&mut self, now: Instant) -> bool {
        if self.since.is_none_or(|since| now.saturating_duration_since(since) > WINDOW) {
            (self.since, self.count) = (Some(now), 0);
        }
        self.count += 1;
        let is_due = self.count >= UNLOCKS && self.attempt.is_none_or(|(last, pause)| now >= last + pause);
        if is_due {
            self.attempt = Some((now, self.attempt.map_or(FIRST_PAUSE, |(_, pause)| (2 * pause).min(LONGEST_PAUSE))));
        }
        is_due
    }
}
