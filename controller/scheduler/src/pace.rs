//! Aligned timers: periodic tasks wake at the same instants, so that an idle machine wakes only once for all of them.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until the next multiple of `every`, counted from the first call in this process.
pub async fn sleep(every: Duration) {
    tokio::time::sleep_until((Instant::now() + until_next(START.elapsed(), every)).into()).await;
}

/// Time until the next multiple of `every`. A multiple that is less than a quarter interval away is skipped.
fn until_next(elapsed: Duration, every: Duration) -> Duration {
    let since = Duration::from_nanos((elapsed.as_nanos() % every.as_nanos().max(1)) as u64);
    let rest = every.saturating_sub(since);
    if rest < every / 4 { rest + every } else { rest }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_wake_at_the_same_moments() {
        let [now, every] = [10_300, 1000].map(Duration::from_millis);
        let [one, five] = [every, every * 5].map(|every| now + until_next(now, every));
        assert_eq!((one, five), (Duration::from_secs(11), Duration::from_secs(15)));
        assert_eq!(until_next(Duration::from_millis(990), every), Duration::from_millis(1010));
        assert_eq!(until_next(now, Duration::ZERO), Duration::ZERO);
    }
}
