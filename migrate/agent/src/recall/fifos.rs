//! Recalls a guest that waits in open(2) for the other end of a FIFO. On a file server that several nodes share, each node has a pipe of its own
//! behind the name, so a partner at home would never arrive.
//!
//! Nothing reports such a call: fanotify(7) skips FIFOs. But it has no effect while it waits.

use std::time::{Duration, Instant};

use mosix_protocol::agent::HeldCall;
use mosix_sys::procfs;

use super::register;

const INTERVAL: Duration = Duration::from_secs(1);
/// The kernel function in which the thread sleeps, and its caller, in case it is inlined.
const WAITS: [&str; 2] = ["wait_for_partner", "fifo_open"];

pub(super) struct Watch {
    last: Instant,
}

impl Watch {
    pub(super) fn new() -> Self {
        Self { last: Instant::now() }
    }

    /// Suspends the waiting threads of the processes `members`, unless it has looked within [`INTERVAL`].
    pub(super) fn check(&mut self, members: impl FnOnce() -> Vec<i32>) {
        if self.last.elapsed() < INTERVAL {
            return;
        }
        let waits = |tid: &i32| procfs::text(tid, "wchan").is_ok_and(|name| WAITS.iter().any(|known| name.starts_with(known)));
        for tid in members().into_iter().flat_map(|pid| procfs::threads(pid).unwrap_or_default()).filter(waits) {
            register::catch(tid, HeldCall::new("open(2)", "a FIFO", false));
        }
        self.last = Instant::now();
    }
}
