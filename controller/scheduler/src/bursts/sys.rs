//! Registers the probe's events with the event loop.

use mosix_probe::ProgramEvents;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(super) fn watch(events: ProgramEvents) -> std::io::Result<AsyncFd<ProgramEvents>> {
    // SAFETY: the queue keeps the same open descriptor for its lifetime, and the `AsyncFd` owns it.
    Ok(unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) }?)
}
