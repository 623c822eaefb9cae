//! When to stop the pre-copy early, and leave pages for the process to fetch after the freeze. Pure.
//!
//! A round sends what was written during the one before, so the rounds approach the time in which the program writes as much as the link
//! carries. If it writes more than that within the allowed freeze, no number of rounds helps. Pre-copy then still pays for the memory that is
//! not written.

use std::time::Duration;

/// Less memory is always sent in the freeze.
pub const MIN_BYTES: u64 = 4 << 20;

/// The part of a freeze that dump and restore take.
const FIXED_FREEZE: Duration = Duration::from_millis(50);

/// The state of a round, counting only memory that can be fetched later.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Outlook {
    /// All that the round is to send.
    pub total_bytes: u64,
    /// The part that it has not sent yet.
    pub unsent_bytes: u64,
    /// Its speed.
    pub bytes_per_s: f64,
    /// All that the round before had to send; 0 in the first.
    pub before_bytes: u64,
    /// What has changed since the first sample. Known in the first round only, as are the following.
    pub changed_bytes: u64,
    /// What has changed between the last two samples.
    pub recent_bytes: u64,
    /// The time between them.
    pub interval: Duration,
}

/// What to do about post-copy during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// Nothing.
    None,
    /// It will be needed, but the round sends memory that stays unchanged.
    Prepare,
    /// End the round.
    Switch,
}

/// The time that the last pages may take in a freeze of at most `max_freeze`.
pub fn time_for_pages(max_freeze: Duration) -> Duration {
    max_freeze - FIXED_FREEZE.min(max_freeze / 2)
}

/// The most memory that may be sent in the freeze, if its pages have the time `limit`.
pub fn max_frozen_bytes(limit: Duration, bytes_per_s: f64) -> u64 {
    MIN_BYTES.max((limit.as_secs_f64() * bytes_per_s) as u64)
}

/// Decides during a round. `is_stopped`: the process must not run until the round has ended, which is a freeze, too.
pub fn advise(limit: Duration, outlook: &Outlook, is_stopped: bool) -> Advice {
    let exceeds = |bytes, time| bytes > max_frozen_bytes(time, outlook.bytes_per_s);
    // Rounds that shrink by less than a third send three times the memory.
    let is_stuck = outlook.before_bytes > 0 && 3 * outlook.total_bytes >= 2 * outlook.before_bytes;
    if (is_stopped || is_stuck) && exceeds(outlook.unsent_bytes, limit) {
        Advice::Switch
    } else if !exceeds(outlook.recent_bytes, limit.max(outlook.interval)) {
        Advice::None
    } else if 2 * outlook.changed_bytes >= outlook.total_bytes {
        Advice::Switch
    } else {
        Advice::Prepare
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(150);

    /// 1000 MiB over a link of 100 MiB/s.
    fn outlook(changed_mib: u64, recent_mib: u64, interval: Duration) -> Outlook {
        let (changed_bytes, recent_bytes) = (changed_mib << 20, recent_mib << 20);
        Outlook {
            total_bytes: 1000 << 20,
            unsent_bytes: 900 << 20,
            bytes_per_s: f64::from(100 << 20),
            before_bytes: 0,
            changed_bytes,
            recent_bytes,
            interval,
        }
    }

    #[test]
    fn only_a_round_that_is_mostly_rewritten_ends_early() {
        let advice = |changed, recent| advise(LIMIT, &outlook(changed, recent, LIMIT), false);
        assert_eq!(advice(1000, 1000), Advice::Switch);
        assert_eq!(advice(100, 100), Advice::Prepare, "a hot tenth");
        assert_eq!(advice(600, 10), Advice::None, "a sweep that is slower than the link");
    }

    #[test]
    fn a_round_that_has_hardly_shrunk_ends_early() {
        let advice = |before_mib: u64| advise(LIMIT, &Outlook { before_bytes: before_mib << 20, ..outlook(0, 0, LIMIT) }, false);
        assert_eq!([1100, 2000].map(advice), [Advice::Switch, Advice::None]);
    }

    #[test]
    fn a_late_sample_does_not_make_a_writer_fast() {
        assert_eq!(advise(LIMIT, &outlook(600, 100, Duration::from_secs(2)), false), Advice::None);
    }

    #[test]
    fn a_stopped_process_does_not_wait_for_a_long_round() {
        let idle = outlook(0, 0, LIMIT);
        assert_eq!(advise(LIMIT, &idle, true), Advice::Switch);
        assert_eq!(advise(LIMIT, &Outlook { unsent_bytes: 10 << 20, ..idle }, true), Advice::None);
    }

    #[test]
    fn pages_get_at_least_half_of_the_freeze() {
        assert_eq!([200, 40].map(|ms| time_for_pages(Duration::from_millis(ms)).as_millis()), [150, 20]);
    }
}
