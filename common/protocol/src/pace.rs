//! Periodic waits that wake an idle machine as seldom as possible, since a wake-up costs more than the work after it.
//!
//! All periodic tasks of a process wake at the same moments. They wait on kernel timers: tokio's timer wheel wakes the thread two or three times
//! for each sleep of a second.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

thread_local! {
    /// By period. A thread has one runtime, and a program only a few periods.
    static TICKS: RefCell<BTreeMap<Duration, Arc<Notify>>> = RefCell::default();
}

/// Sleeps until the next multiple of `every` since the start of the process. A multiple that is less than a quarter period away is skipped.
pub async fn sleep(every: Duration) {
    let due = *START + next_multiple(START.elapsed() + every / 4, every);
    let ticks = TICKS.with_borrow_mut(|ticks| ticks.entry(every).or_insert_with(|| start_ticks(every)).clone());
    while Instant::now() < due {
        ticks.notified().await;
    }
}

fn start_ticks(every: Duration) -> Arc<Notify> {
    let ticks = Arc::new(Notify::new());
    let sleepers = ticks.clone();
    tokio::spawn(async move {
        let mut timer = Timer::new();
        let mut notified_at = START.elapsed();
        loop {
            timer.sleep_until(*START + next_multiple(notified_at, every)).await;
            notified_at = START.elapsed();
            sleepers.notify_waiters();
        }
    });
    ticks
}

fn next_multiple(after: Duration, every: Duration) -> Duration {
    let every_ns = every.max(Duration::from_millis(1)).as_nanos();
    Duration::from_nanos_u128((after.as_nanos() / every_ns + 1) * every_ns)
}

/// A timer that wakes the thread once for each sleep. Without a free descriptor it uses tokio's.
pub struct Timer(Option<AsyncFd<Descriptor>>);

struct Descriptor(TimerFd);

impl AsRawFd for Descriptor {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Timer {
    /// Must be called within a runtime.
    #[expect(clippy::new_without_default, reason = "it needs a runtime")]
    pub fn new() -> Self {
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC).ok();
        // SAFETY: a `TimerFd` keeps the same open descriptor for its lifetime, and the `AsyncFd` owns it.
        Self(timer.and_then(|timer| unsafe { AsyncFd::register_with_interest(Descriptor(timer), Interest::READABLE) }.ok()))
    }

    /// Returns at `due` or later. Safe to cancel.
    pub async fn sleep_until(&mut self, due: Instant) {
        // The timer may still be ready from a cancelled sleep. Setting it discards its expirations, so it is never read.
        while let Some(rest) = due.checked_duration_since(Instant::now()).filter(|rest| !rest.is_zero()) {
            if self.expire_after(rest).await.is_none() {
                return tokio::time::sleep_until(due.into()).await;
            }
        }
    }

    async fn expire_after(&self, time: Duration) -> Option<()> {
        let timer = self.0.as_ref()?;
        timer.get_ref().0.set(Expiration::OneShot(time.into()), TimerSetTimeFlags::empty()).ok()?;
        timer.readable().await.ok()?.clear_ready();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(5);

    #[test]
    fn all_wake_at_the_same_moments() {
        let [now, every] = [10_300, 1000].map(Duration::from_millis);
        assert_eq!([every, every * 5].map(|every| next_multiple(now, every)), [11, 15].map(Duration::from_secs));
        assert_eq!(next_multiple(every, every), every * 2);
        assert!(next_multiple(now, Duration::ZERO) > now);
    }

    #[tokio::test]
    async fn a_tick_wakes_all_sleepers_of_its_period() {
        for _ in 0..3 {
            let earliest = Instant::now() + SHORT / 4;
            tokio::join!(sleep(SHORT), sleep(SHORT), sleep(SHORT * 2));
            assert!(Instant::now() >= earliest);
        }
        assert_eq!(TICKS.with_borrow(BTreeMap::len), 2);
    }

    #[tokio::test]
    async fn a_cancelled_sleep_does_not_end_the_next_one_early() {
        for mut timer in [Timer::new(), Timer(None)] {
            let _ = tokio::time::timeout(Duration::ZERO, timer.sleep_until(Instant::now() + SHORT)).await;
            tokio::time::sleep(SHORT * 2).await;
            let due = Instant::now() + SHORT;
            timer.sleep_until(due).await;
            assert!(Instant::now() >= due);
        }
    }
}
