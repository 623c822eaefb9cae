//! Shares a full pipe between init, which writes input from home, and the guest's own writers. Without I/O.
//!
//! When the reader makes room, the kernel wakes all writers, and the first one to run fills the pipe again. That is nearly always init, so init
//! pauses from time to time.

use std::time::{Duration, Instant};

/// How long init writes before it pauses, and for how long it pauses.
const TURN: Duration = Duration::from_millis(8);
const PAUSE: Duration = Duration::from_millis(2);
/// Interval between searches for other writers.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Init's first write since the last pause.
    since: Option<Instant>,
    pause_end: Option<Instant>,
    /// The time and the result of the last search.
    searched: Option<(Instant, bool)>,
}

impl Turns {
    /// The pipe has room again: begins a pause if one is due.
    pub(super) fn has_room(&mut self, now: Instant, has_other_writers: impl FnOnce() -> bool) {
        if self.pause_end.is_some() || now < *self.since.get_or_insert(now) + TURN {
            return;
        }
        self.searched.take_if(|(at, _)| now >= *at + SEARCH_INTERVAL);
        if self.searched.get_or_insert_with(|| (now, has_other_writers())).1 {
            (self.since, self.pause_end) = (None, Some(now + PAUSE));
        }
    }

    /// The end of the present pause.
    pub(super) fn pause_end(&self) -> Option<Instant> {
        self.pause_end
    }

    /// Ends the pause if it is over.
    pub(super) fn advance(&mut self, now: Instant) {
        self.pause_end.take_if(|end| now >= *end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether init writes, each time that a slow reader makes room.
    fn writes(has_other_writers: bool) -> Vec<bool> {
        let (mut turns, start) = (Turns::default(), Instant::now());
        let step = |number| {
            let now = start + Duration::from_millis(50) * number;
            turns.advance(now);
            turns.has_room(now, || has_other_writers);
            turns.pause_end().is_none()
        };
        (0..4).map(step).collect()
    }

    #[test]
    fn init_pauses_only_for_other_writers() {
        assert_eq!(writes(true), [true, false, true, false]);
        assert_eq!(writes(false), [true; 4]);
    }
}
