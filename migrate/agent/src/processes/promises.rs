//! The processes that home has created a stub for, until they exist here, too.

use std::collections::BTreeMap;

use super::senders::Signal;

/// Maximum number of signals that wait for one process.
const MAX_SIGNALS: usize = 1024;

pub(super) struct Promise {
    pub(super) parent: i32,
    pub(super) start_ticks: u64,
    /// Those that its stub has got so far.
    pub(super) signals: Vec<Signal>,
}

/// By PID.
#[derive(Default)]
pub(super) struct Promises(BTreeMap<i32, Promise>);

impl Promises {
    pub(super) fn add(&mut self, pid: i32, parent: i32, start_ticks: u64) {
        self.0.insert(pid, Promise { parent, start_ticks, signals: Vec::new() });
    }

    pub(super) fn take(&mut self, pid: i32) -> Option<Promise> {
        self.0.remove(&pid)
    }

    pub(super) fn parent_of(&self, pid: i32) -> Option<i32> {
        Some(self.0.get(&pid)?.parent)
    }

    /// Does nothing if `pid` is none of them.
    pub(super) fn keep(&mut self, pid: i32, signal: Signal) {
        let has_room = |promise: &&mut Promise| promise.signals.len() < MAX_SIGNALS || signal.signo == libc::SIGKILL;
        self.0.get_mut(&pid).filter(has_room).into_iter().for_each(|promise| promise.signals.push(signal));
    }
}
