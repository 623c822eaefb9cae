//! Freezes a guest whose lease has run out while this node slept or was paused. Home may have started the job again by then, so the guest
//! must not run until the event loop has noticed. A thread waits for a timer that counts the time of sleep.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use mosix_criu::freezer::Freezer;
use mosix_runtime::pulse::boot_time;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

const STACK_BYTES: usize = 64 << 10;

/// Dropping it ends the thread.
pub(crate) struct LeaseTimer(Arc<Shared>);

struct Shared {
    timer: TimerFd,
    /// The timer has expired, or is dropped. It is never renewed afterwards.
    is_over: AtomicBool,
}

impl LeaseTimer {
    /// The timer stands until the first [`Self::renew`].
    pub(crate) fn new(guest: Freezer) -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
        let shared = Arc::new(Shared { timer, is_over: AtomicBool::new(false) });
        let own = shared.clone();
        std::thread::Builder::new().name("lease".into()).stack_size(STACK_BYTES).spawn(move || {
            mosix_sys::priority::make_urgent();
            if own.timer.wait().is_ok() && !own.is_over.swap(true, SeqCst) {
                // The guest may have ended.
                let _ = guest.freeze();
            }
        })?;
        Ok(Self(shared))
    }

    /// Moves the end of the lease from the [`boot_time`] `old` to `new`. Returns false if it has run out.
    pub(crate) fn renew(&self, old: Duration, new: Duration) -> bool {
        boot_time() < old && !self.has_expired() && self.set(new)
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.0.is_over.load(SeqCst)
    }

    fn set(&self, end: Duration) -> bool {
        self.0.timer.set(Expiration::OneShot(end.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME).is_ok()
    }
}

impl Drop for LeaseTimer {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
        self.set(boot_time());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_that_has_run_out_freezes_the_guest_and_is_not_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let switch = dir.path().join("cgroup.freeze");
        std::fs::write(&switch, "0").unwrap();
        let timer = LeaseTimer::new(Freezer::known(dir.path())).unwrap();
        assert!(timer.renew(Duration::MAX, boot_time()));
        while std::fs::read(&switch).unwrap() != b"1" {
            std::thread::yield_now();
        }
        assert!(!timer.renew(Duration::MAX, boot_time() + Duration::from_secs(60)));
    }
}
