//! Shares a full pipe between init, which writes input from home, and the guest's own writers. Without I/O.
//!
//! When the reader makes room, the kernel wakes all writers, and the first one to run fills the pipe again. That is nearly always init, so init
//! pauses from time to time.

use std::time::{Duration, Instant};

/// How long init writes before it pauses, and the interval at which it checks whether the pause can end.
const TURN: Duration = Duration::from_millis(8);
const PAUSE: Duration = Duration::from_millis(2);
/// Maximum length of a pause. On a busy node a woken writer can wait this long for a CPU.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// Interval between searches for other writers.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The beginning of the present pause, or of init's turn.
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
            (self.since, self.pause_end) = (Some(now), Some(now + PAUSE));
        }
    }

    /// The end of the present pause.
    pub(super) fn pause_end(&self) -> Option<Instant> {
        self.pause_end
    }

    /// Ends the pause if it is over. It continues while the pipe `is_partly_filled`: the reader still has data, and no writer has taken the room.
    pub(super) fn advance(&mut self, now: Instant, is_partly_filled: impl FnOnce() -> bool) {
        if self.pause_end.is_none_or(|end| now < end) {
            return;
        }
        if self.since.is_some_and(|since| now < since + MAX_PAUSE) && is_partly_filled() {
            self.pause_end = Some(now + PAUSE);
        } else {
            (self.since, self.pause_end) = (None, None);
        }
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
            turns.advance(now, || false);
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

    #[test]
    fn a_pause_waits_for_a_late_writer_but_not_for_ever() {
        let (mut turns, start) = (Turns::default(), Instant::now());
        [start, start + TURN].into_iter().for_each(|now| turns.has_room(now, || true));
        turns.advance(start + MAX_PAUSE, || true);
        assert_eq!(turns.pause_end(), Some(start + MAX_PAUSE + PAUSE));
        turns.advance(start + TURN + MAX_PAUSE, || true);
        assert_eq!(turns.pause_end(), None);
    }
}
