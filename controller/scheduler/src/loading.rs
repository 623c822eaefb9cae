//! Recognises a process that loads its libraries from home. It waits for many round trips then, which says nothing about its later speed.

use std::time::{Duration, Instant};

use mosix_protocol::local::{Process, is_library};

/// Loading has ended after this time without a library. In between, a process searches for the next one and initialises the last.
const QUIET: Duration = Duration::from_secs(3);
/// Maximum duration of a start-up. For a process that goes on longer, such as a linter, reading these files is the job.
const MAX_DURATION: Duration = Duration::from_secs(30);
/// A guest arrives with an empty cache, and lists directories before it opens its first library. That takes this long, and few calls.
const SEARCH: Duration = Duration::from_secs(2);
const SEARCH_CALLS: std::ops::Range<u64> = 1..100;

/// The times of the first and the last report of the current phase of loading.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Loading(Option<(Instant, Instant)>);

impl Loading {
    /// Processes a report about the process. Returns true if it is starting up.
    pub(crate) fn on_report(&mut self, process: &Process, now: Instant) -> bool {
        self.0 = self.0.filter(|(_, last)| now.saturating_duration_since(*last) < QUIET);
        if process.busiest.as_deref().is_some_and(is_library) {
            self.0 = Some((self.0.map_or(now, |(first, _)| first), now));
        }
        let is_searching = process.busiest.is_none() && SEARCH_CALLS.contains(&process.calls) && process.since.elapsed() < SEARCH;
        is_searching || self.0.is_some_and(|(first, _)| now.saturating_duration_since(first) < MAX_DURATION)
    }

    /// Whether the process has just used a library.
    pub(crate) fn is_under_way(&self, now: Instant) -> bool {
        self.0.is_some_and(|(_, last)| now.saturating_duration_since(last) < QUIET)
    }
}
