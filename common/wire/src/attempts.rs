//! Limits failed attempts to join, by the address that they come from.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Failures of one address within [`WINDOW`].
const MAX_FAILURES: u32 = 5;
const WINDOW: Duration = Duration::from_secs(60);
/// Addresses that are remembered. While there are more, no other one may try.
const MAX_ADDRESSES: usize = 1024;

/// Recent failures.
#[derive(Debug, Default)]
pub(crate) struct Attempts(BTreeMap<IpAddr, (u32, Instant)>);

impl Attempts {
    /// Whether an attempt from there is looked at.
    pub(crate) fn may_try(&mut self, from: IpAddr, now: Instant) -> bool {
        self.0.retain(|_, (_, first)| now.duration_since(*first) < WINDOW);
        match self.0.get(&from) {
            Some((failures, _)) => *failures < MAX_FAILURES,
            None => self.0.len() < MAX_ADDRESSES,
        }
    }

    /// Counts a failure.
    pub(crate) fn failed(&mut self, from: IpAddr, now: Instant) {
        self.0.entry(from).or_insert((0, now)).0 += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_limited_for_a_while() {
        let (mut attempts, start) = (Attempts::default(), Instant::now());
        let (bad, good): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        for _ in 0..MAX_FAILURES {
            assert!(attempts.may_try(bad, start));
            attempts.failed(bad, start);
        }
        assert!(!attempts.may_try(bad, start) && attempts.may_try(good, start));
        assert!(attempts.may_try(bad, start + WINDOW));
    }
}
