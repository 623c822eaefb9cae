//! The longest downtime with which an automatic move still pays. `mosixd` says it while a long copy is under way.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::Mutex;
use anyhow::Result;
use mosix_protocol::local::{Cause, MoveError};

/// A limit ends by itself unless `mosixd` repeats it.
const LIFETIME: Duration = Duration::from_secs(3);

/// The limits by PID, each with its time of arrival. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct DowntimeLimits(Arc<Mutex<BTreeMap<i32, (Duration, Instant)>>>);

impl DowntimeLimits {
    /// Sets the limit for the copy of `pid` that is under way. With zero the copy is given up at once.
    pub fn set(&self, pid: i32, limit: Duration) {
        let mut all = self.0.lock();
        all.retain(|_, (_, at)| at.elapsed() < LIFETIME);
        all.insert(pid, (limit, Instant::now()));
    }

    /// Fails if the copy of `pid` that `began` then cannot afford this downtime.
    pub(crate) fn check(&self, pid: i32, began: Instant, downtime_s: f64) -> Result<()> {
        let said = self.0.lock().get(&pid).copied();
        let why = match said.filter(|(_, at)| *at >= began && at.elapsed() < LIFETIME) {
            Some((Duration::ZERO, _)) => "the process now runs as fast where it is".to_owned(),
            Some((limit, _)) if downtime_s > limit.as_secs_f64() => {
                format!("the process writes so fast that it would stand still for {downtime_s:.1} s, which does not pay")
            }
            _ => return Ok(()),
        };
        Err(MoveError::new(Cause::Unprofitable, format!("the copy was given up: {why}")).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_exceeds_its_limit_is_no_failure_of_the_target() {
        let (limits, began) = (DowntimeLimits::default(), Instant::now());
        limits.set(7, Duration::from_secs(1));
        assert!(limits.check(7, began, 0.5).is_ok() && limits.check(8, began, 2.0).is_ok());
        assert_eq!(crate::failure::classify(&limits.check(7, began, 2.0).unwrap_err()).cause, Cause::Unprofitable);
    }
}
