//! When the hooks of IPC are attached: never, always, or in windows.
//!
//! Hooks cost while they are attached (a message takes about 0.3 us longer, and with `sys_exit` every system call of the machine
//! 0.1 us and more), and nothing in between. A balancer wants rates, and windows give them: what was counted, divided by the time for which
//! the windows were open. Hooks that are always attached slow a ping-pong over a pipe or Unix socket down by 20 to 35 %, windows of 50 ms in 5 s by a hundredth
//! of that (`examples/overhead.rs`). A thread of its own opens and closes them, so that nobody waits for the kernel's patching of its own code.

use super::hooks::Hook;
use crate::{
    IpcMode,
    system::{Now, thread_cpu_time},
};
use std::{
    os::fd::OwnedFd,
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

/// Watches IPC until it is dropped.
pub(super) enum Watch {
    /// There is nothing to attach.
    Off,
    /// Attached since then.
    Always { _links: Vec<OwnedFd>, since_ns: u64 },
    /// A thread opens and closes windows.
    Windows { shared: Arc<Shared>, thread: Option<JoinHandle<()>> },
}

/// What the thread and the probe share.
#[derive(Default)]
pub(super) struct Shared {
    /// Time for which all windows that are closed were open.
    watched_ns: AtomicU64,
    orders: Mutex<Orders>,
    wake: Condvar,
}

/// What the probe wants of the thread.
#[derive(Default)]
struct Orders {
    stop: bool,
    /// The next window should come soon.
    soon: bool,
    /// Nobody wants one at present.
    rests: bool,
}

/// Windows that come soon leave at least so many times their own length between them.
const REST: u32 = 9;

impl Watch {
    /// Starts as `mode` says.
    pub(super) fn start(mode: IpcMode, hooks: Vec<Hook>) -> Self {
        match mode {
            IpcMode::Off => Self::Off,
            _ if hooks.is_empty() => Self::Off,
            IpcMode::Always => Self::Always { _links: attach(&hooks), since_ns: Now::read().monotonic_ns },
            IpcMode::Windows { open, every } => {
                let shared = Arc::new(Shared::default());
                let of_thread = shared.clone();
                let builder = thread::Builder::new().name("mosix-windows".to_owned()).stack_size(64 << 10);
                let thread = builder.spawn(move || of_thread.run(&hooks, open, every));
                // Without a thread nothing is attached, and the watched time stays 0.
                Self::Windows { shared, thread: thread.ok() }
            }
        }
    }

    /// Opens the next window as soon as may be.
    pub(super) fn open_soon(&self) {
        if let Self::Windows { shared, .. } = self {
            shared.orders.lock().unwrap_or_else(PoisonError::into_inner).soon = true;
            shared.wake.notify_all();
        }
    }

    /// Opens no new window until this is taken back, or one is wanted soon.
    pub(super) fn rest(&self, rests: bool) {
        if let Self::Windows { shared, .. } = self {
            let before = std::mem::replace(&mut shared.orders.lock().unwrap_or_else(PoisonError::into_inner).rests, rests);
            if before && !rests {
                shared.wake.notify_all();
            }
        }
    }

    /// Time for which IPC has been watched so far; windows count when they are closed.
    pub(super) fn watched_ns(&self) -> u64 {
        match self {
            Self::Off => 0,
            Self::Always { since_ns, .. } => Now::read().monotonic_ns.saturating_sub(*since_ns),
            Self::Windows { shared, .. } => shared.watched_ns.load(Ordering::Acquire),
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Self::Windows { shared, thread } = self {
            shared.orders.lock().unwrap_or_else(PoisonError::into_inner).stop = true;
            shared.wake.notify_all();
            if let Some(thread) = thread.take() {
                let _it_cannot_panic = thread.join();
            }
        }
    }
}

impl Shared {
    fn run(&self, hooks: &[Hook], open: Duration, every: Duration) {
        loop {
            let used = thread_cpu_time();
            let links = attach(hooks);
            let from_ns = Now::read().monotonic_ns;
            let stop = self.pause(open, false);
            let to_ns = Now::read().monotonic_ns;
            drop(links);
            self.watched_ns.fetch_add(to_ns.saturating_sub(from_ns), Ordering::Release);
            let (rest, pause) = pauses(open, every, thread_cpu_time().saturating_sub(used));
            if stop || self.pause(rest, false) || self.pause(pause - rest, true) || self.is_stopped_at_rest() {
                return;
            }
        }
    }

    /// Waits as long as nobody wants a window. True if it should stop.
    fn is_stopped_at_rest(&self) -> bool {
        let orders = self.orders.lock().unwrap_or_else(PoisonError::into_inner);
        let mut orders =
            self.wake.wait_while(orders, |orders| orders.rests && !orders.soon && !orders.stop).unwrap_or_else(PoisonError::into_inner);
        orders.soon = false;
        orders.stop
    }

    /// True if it should stop. `may_end`: when the next window is wanted.
    fn pause(&self, duration: Duration, may_end: bool) -> bool {
        let orders = self.orders.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.wake.wait_timeout_while(orders, duration, |orders| !(orders.stop || may_end && orders.soon));
        let (mut orders, _) = waited.unwrap_or_else(PoisonError::into_inner);
        orders.soon &= !may_end;
        orders.stop
    }
}

/// The shortest and the usual pause after a window. Attaching and detaching can `cost` a second of CPU time on an emulated machine, and then
/// both grow, so that this takes no larger share of the time than the windows were meant to.
fn pauses(open: Duration, every: Duration, cost: Duration) -> (Duration, Duration) {
    let (pause, factor) = (every.saturating_sub(open), cost.div_duration_f64(open.max(Duration::from_millis(1))).max(1.0));
    (pause.min(open * REST).mul_f64(factor), pause.mul_f64(factor))
}

/// Attaches all. They were tried at start: one that fails now is missing in this window.
fn attach(hooks: &[Hook]) -> Vec<OwnedFd> {
    hooks.iter().filter_map(|hook| hook.attach().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_windows_are_rarer() {
        let ms = Duration::from_millis;
        assert_eq!([2, 1000].map(|cost| pauses(ms(50), ms(5000), ms(cost))), [(ms(450), ms(4950)), (ms(9000), ms(99_000))]);
    }
}
