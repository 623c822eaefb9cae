//! How long ends of processes wait for output that nobody reads.
//!
//! Who learns of an end may rely on what the process has written being there, so an end waits for all output. Its reader may wait for just this end, though,
//! while others of the group go on writing: at home it would learn of it, for only who writes is blocked by a full pipe.

use std::time::{Duration, Instant};

/// Whoever reads at all has made room in this time.
const ENOUGH: Duration = Duration::from_secs(1);

/// For ends that wait now.
#[derive(Debug, Default)]
pub struct Patience {
    since: Option<Instant>,
    /// Somebody has heard that it is over.
    is_known: bool,
}

impl Patience {
    /// Ends wait, and it is `now`. Returns whether they have waited long enough.
    pub fn is_over(&mut self, now: Instant) -> bool {
        self.is_known = *self.since.get_or_insert(now) + ENOUGH <= now;
        self.is_known
    }

    /// No end waits any more.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// When to ask again, until it was over once.
    pub fn due(&self) -> Option<Instant> {
        self.since.map(|since| since + ENOUGH).filter(|_| !self.is_known)
    }

    /// Whether an end waits.
    pub fn is_tried(&self) -> bool {
        self.since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_over_once_after_a_second_and_begins_anew_for_the_next_end() {
        let (start, mut patience) = (Instant::now(), Patience::default());
        assert_eq!(patience.due(), None);
        assert!(!patience.is_over(start) && patience.is_tried());
        assert_eq!(patience.due(), Some(start + ENOUGH));
        assert!(!patience.is_over(start + ENOUGH / 2));
        assert!(patience.is_over(start + ENOUGH));
        assert_eq!(patience.due(), None, "else whoever waits for it would spin");
        patience.reset();
        assert!(!patience.is_over(start + 3 * ENOUGH));
    }
}
