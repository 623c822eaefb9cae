//! Delays the exit of a stub that has got SIGKILL, until its guest has exited, too.
//!
//! After wait(2) a parent relies on its child writing no more and having closed its pipes, and the next owner of a lock relies on the same. No
//! tracer can suppress SIGKILL, but with `PTRACE_O_TRACEEXIT` the stub stops before it closes its files. ptrace(2) lists that under BUGS; on a
//! kernel that does not stop it, the stub exits at once. So does a stub that is killed within an injected system call.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys;

use crate::keeper::go_on;
use crate::sys::Ticker;

/// Interval between checks, while an exit is delayed.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The stubs that are stopped at their exits.
pub(crate) struct Killed {
    /// Maximum delay.
    limit: Duration,
    since: HashMap<i32, Instant>,
    checked: Instant,
    ticker: Ticker,
}

impl Killed {
    /// The calling thread gets the signal `waker` whenever [`Self::release_overdue`] is due.
    pub(crate) fn new(limit: Duration, waker: i32) -> io::Result<Self> {
        Ok(Self { limit, since: HashMap::new(), checked: Instant::now(), ticker: Ticker::new(waker)? })
    }

    /// Makes a stub, which must be in a ptrace stop, and its future children stop at their exits.
    pub(crate) fn trace_exit(&self, pid: i32) {
        if let Ok(status) = procfs::status(pid)
            && !self.limit.is_zero()
        {
            let options = sys::STUB_OPTIONS | libc::PTRACE_O_TRACEEXIT | if status.seccomp { sys::SUSPEND_SECCOMP } else { 0 };
            go_on(pid, sys::set_options(pid, options));
        }
    }

    /// A stub has stopped at its exit. Returns whether it stays there; if not, the caller must resume it.
    pub(crate) fn delay(&mut self, pid: i32) -> bool {
        let is_delayed = has_living_parent(pid) && self.ticker.set(CHECK_INTERVAL).is_ok();
        self.since.extend(is_delayed.then(|| (pid, Instant::now())));
        is_delayed
    }

    pub(crate) fn contains(&self, pid: i32) -> bool {
        self.since.contains_key(&pid)
    }

    /// Lets a stub exit. Returns whether it was delayed.
    pub(crate) fn release(&mut self, pid: i32) -> bool {
        if self.since.remove(&pid).is_none() {
            return false;
        }
        go_on(pid, sys::resume(pid, 0));
        if self.since.is_empty() {
            // A timer that keeps running only costs time.
            let _ = self.ticker.set(Duration::ZERO);
        }
        true
    }

    pub(crate) fn release_overdue(&mut self) {
        if self.since.is_empty() || self.checked.elapsed() < CHECK_INTERVAL / 2 {
            return;
        }
        self.checked = Instant::now();
        let is_overdue = |pid: i32, since: &Instant| since.elapsed() >= self.limit || !has_living_parent(pid);
        let overdue: Vec<i32> = self.since.iter().filter(|(pid, since)| is_overdue(**pid, since)).map(|(pid, _)| *pid).collect();
        for pid in overdue {
            self.release(pid);
        }
    }
}

/// False when a PID namespace ends: its init waits for all processes, so a placeholder must not wait for its guest.
fn has_living_parent(pid: i32) -> bool {
    let parent = Stat::of_thread(pid, pid).ok().and_then(|stat| stat.ppid());
    // A parent outside our PID namespace has the number 0.
    parent.is_some_and(|parent| parent == 0 || Stat::of_thread(parent, parent).is_ok_and(|stat| !stat.is_exiting()))
}
