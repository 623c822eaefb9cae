//! How a shim ends: guests go home, and processes of this home that have moved are waited for, since they end with it.

use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_host::{Host, evict_all};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Between two looks whether all have left.
const LOOK: Duration = Duration::from_millis(50);
/// How often guests are asked to go: home may have been busy with others.
const EVICT_AGAIN: Duration = Duration::from_millis(200);
/// For those who end with this shim.
const LAST_WORDS: Duration = Duration::from_secs(2);
/// For the last messages to `mosixd`.
const LAST_ANSWERS: Duration = Duration::from_millis(100);
/// For helper threads. One that writes to a file server that is gone may never return; what others leave undone the next start does.
pub(crate) const THREADS_END: Duration = Duration::from_secs(20);

/// Waits for helper threads, but no longer than `patience`: those that are still blocked end with the process.
pub(crate) fn wait_for_threads(patience: Duration, has_threads: impl Fn() -> bool) {
    let started = Instant::now();
    while has_threads() && started.elapsed() < patience {
        std::thread::sleep(LOOK / 10);
    }
}

/// What `mosixd` wants of the shim itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    /// To make room for a newer one.
    Retire,
    /// To end; guests have so long.
    Stop(Duration),
}

/// No other `mosixd` connects, and this one gets the last messages.
pub(crate) async fn leave_control(socket: &Path) {
    let _ = std::fs::remove_file(socket);
    tokio::time::sleep(LAST_ANSWERS).await;
}

/// Signals by which a shim is told to end.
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

/// This process has other threads.
pub(crate) fn has_threads() -> bool {
    std::fs::read_dir("/proc/self/task").is_ok_and(|threads| threads.count() > 1)
}

/// Obeys `mosixd` and signals until `over` resolves, or this shim has been told to end. For those that the node's shim has started.
///
/// # Errors
/// Signals cannot be watched.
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

/// Sends guests home within `for_guests`. Processes of this home that have moved have `timing.stop_ms` to end by themselves, and then end with the shim. So does
/// everything as soon as `at_once` resolves.
pub(crate) async fn stop(host: &Rc<Host>, for_guests: Duration, at_once: impl Future<Output = ()>) {
    host.node.closing.set(true);
    let least = Duration::from_millis(host.node.config.timing.stop_ms);
    let guests = host.guests.borrow().values().filter(|guest| guest.is_foreign(host)).count();
    if guests > 0 {
        tracing::warn!("{guests} guests go home; they have {} s", for_guests.as_secs());
    }
    let own = host.home.deputies.borrow().len();
    if own > 0 {
        tracing::warn!(
            "{own} processes of this home have moved, and end now if they do not end by themselves within {} s",
            least.as_secs()
        );
    }
    let started = Instant::now();
    let is_waited_for = || {
        let has_guests = || host.guests.borrow().values().any(|guest| guest.is_foreign(host));
        let elapsed = started.elapsed();
        elapsed < least && is_needed(host) || elapsed < for_guests && has_guests()
    };
    tokio::select! { () = clear_while(host, is_waited_for) => {}, () = at_once => {} }
    end_all(host, started.elapsed()).await;
    tracing::info!("stopped");
}

/// The shim has something to carry.
pub(crate) fn is_needed(host: &Host) -> bool {
    !host.guests.borrow().is_empty() || !host.home.deputies.borrow().is_empty() || Rc::strong_count(&host.node.needed) > 1
}

/// Sends guests home as long as `needed`.
async fn clear_while(host: &Host, needed: impl Fn() -> bool) {
    let mut asked = None::<Instant>;
    while needed() {
        if asked.is_none_or(|at| at.elapsed() > EVICT_AGAIN) {
            asked = Some(Instant::now());
            evict_all(host, &format!("{} is stopping", host.node.identity.name()));
            host.home.numbers.borrow().leave_room();
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Who is left ends, and the log says who that is.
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
    let deadline = Instant::now() + LAST_WORDS;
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
