//! Shutdown of a shim: it sends guests home, and waits for this home's moved processes, which cannot outlive it.

use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_holder::{Host, evict_all};
use mosix_sys::fd_table;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Interval at which the shim checks whether all processes have left.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which eviction is repeated, because home may have been busy with other guests.
const EVICT_INTERVAL: Duration = Duration::from_millis(200);
/// Time for the remaining deputies to finish after they are told to stop.
const DEPUTY_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to deliver the last messages to `mosixd`.
const FLUSH_TIME: Duration = Duration::from_millis(100);
/// Time for helper threads to finish. One that writes to an unreachable file server may never return; the next start completes what the others leave undone.
pub(crate) const THREADS_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits at most `timeout` for helper threads; those that are still blocked end with the process.
pub(crate) fn wait_for_threads(timeout: Duration, has_threads: impl Fn() -> bool) {
    let started = Instant::now();
    while has_threads() && started.elapsed() < timeout {
        std::thread::sleep(POLL_INTERVAL / 10);
    }
}

/// Orders of `mosixd` that concern the shim itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    /// Make way for a newer shim.
    Retire,
    /// Shut down; guests have this long to go home.
    Stop(Duration),
}

/// Removes the control socket so that no new `mosixd` connects, and gives the current one time to receive the last messages.
pub(crate) async fn close_control(socket: &Path) {
    let _ = std::fs::remove_file(socket);
    tokio::time::sleep(FLUSH_TIME).await;
}

/// The signals that request a shutdown.
pub(crate) struct Signals {
    term: Signal,
    int: Signal,
}

impl Signals {
    pub(crate) fn listen() -> Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    pub(crate) async fn next(&mut self) {
        tokio::select! { _ = self.term.recv() => {}, _ = self.int.recv() => {} }
    }
}

/// Whether this process has more than one thread.
pub(crate) fn has_threads() -> bool {
    let pid = std::process::id().cast_signed();
    mosix_sys::procfs::threads(pid).is_ok_and(|threads| threads.iter().any(|tid| ![pid, fd_table::own()].contains(tid)))
}

/// Main loop of the shims that the node's shim starts: handles orders and signals until `over` resolves or the shim is told to stop.
///
/// # Errors
/// The signal handlers cannot be installed.
pub(crate) async fn until(
    host: &Rc<Host>,
    over: impl Future<Output = ()>,
    mut orders: mpsc::UnboundedReceiver<Command>,
    retire: impl Fn(),
) -> Result<()> {
    tokio::pin!(over);
    let mut signals = Signals::listen()?;
    loop {
        tokio::select! {
            () = &mut over => return Ok(()),
            () = signals.next() => {
                stop(host, Duration::from_millis(host.node.config.timing.stop_ms), signals.next()).await;
                return Ok(());
            }
            Some(order) = orders.recv() => match order {
                Command::Retire => retire(),
                Command::Stop(for_guests) => {
                    let at_once = async { while !matches!(orders.recv().await, Some(Command::Stop(_)) | None) {} };
                    stop(host, for_guests, async { tokio::select! { () = at_once => {}, () = signals.next() => {} } }).await;
                    return Ok(());
                }
            }
        }
    }
}

/// Sends guests home within `for_guests`. Moved processes of this home have `timing.stop_ms` to exit by themselves, and then end with the shim. If `at_once`
/// resolves, everything ends immediately.
pub(crate) async fn stop(host: &Rc<Host>, for_guests: Duration, at_once: impl Future<Output = ()>) {
    host.node.closing.set(true);
    let least = Duration::from_millis(host.node.config.timing.stop_ms);
    let guests = host.guests.borrow().values().filter(|guest| guest.is_foreign(host)).count();
    if guests > 0 {
        tracing::warn!("sending guests ({guests}) home; the time limit is {} s", for_guests.as_secs());
    }
    let own = host.home.deputies.borrow().len();
    if own > 0 {
        tracing::warn!("moved processes of this node ({own}) are killed unless they exit within {} s", least.as_secs());
    }
    let started = Instant::now();
    let should_wait = || {
        let has_guests = || host.guests.borrow().values().any(|guest| guest.is_foreign(host));
        let elapsed = started.elapsed();
        elapsed < least && is_needed(host) || elapsed < for_guests && has_guests()
    };
    tokio::select! { () = evict_while(host, should_wait) => {}, () = at_once => {} }
    end_all(host, started.elapsed()).await;
    tracing::info!("stopped");
}

/// Whether the shim has guests, deputies, or tasks that must finish first.
pub(crate) fn is_needed(host: &Host) -> bool {
    let has_tasks = Rc::strong_count(&host.node.needed) > 1 || host.node.tls.is_closing();
    !host.guests.borrow().is_empty() || !host.home.deputies.borrow().is_empty() || has_tasks
}

/// Evicts guests repeatedly while `needed` returns true.
async fn evict_while(host: &Host, needed: impl Fn() -> bool) {
    let mut asked = None::<Instant>;
    while needed() {
        if asked.is_none_or(|at| at.elapsed() > EVICT_INTERVAL) {
            asked = Some(Instant::now());
            evict_all(host, &format!("{} is stopping", host.node.identity.name()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stops the remaining deputies, and logs the guests that are lost.
async fn end_all(host: &Host, waited: Duration) {
    let deputies: Vec<_> = host.home.deputies.borrow().values().map(|deputy| deputy.events.clone()).collect();
    for events in deputies {
        let _ = events.send(mosix_home::Event::Stop).await;
    }
    for guest in host.guests.borrow().values().filter(|guest| guest.is_foreign(host)) {
        let info = guest.info.borrow();
        let program = info.outer_pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()).unwrap_or_default();
        tracing::error!("lost: {}, a guest from {}, could not go home within {} s", program.trim(), info.home, waited.as_secs());
    }
    let deadline = Instant::now() + DEPUTY_STOP_TIMEOUT;
    while !host.home.deputies.borrow().is_empty() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_is_blocked_for_ever_does_not_keep_the_shim() {
        let (begun, begins) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            begun.send(()).unwrap();
            loop {
                std::thread::park();
            }
        });
        begins.recv().unwrap();
        assert!(has_threads());
        wait_for_threads(Duration::from_millis(1), has_threads);
    }
}
