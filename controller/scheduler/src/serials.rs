//! The numbers by which other nodes tell this daemon's gossip from that of an earlier one: its incarnation, and the counter of its datagrams.
//!
//! Both begin at the clock. A file keeps the highest ones, so that they grow even if the clock has been set back.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Counters that one write of the file reserves. The clock passes them in a tenth of a second.
const RESERVED: u64 = 100_000;
/// Counters are reserved again when the clock is so far ahead of them. It may have been wrong, and the file missing.
const MAX_LAG: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(crate) struct Serials {
    file: Option<PathBuf>,
    pub(crate) incarnation: u32,
    counters: Range<u64>,
}

/// The wall clock, since the epoch.
pub(crate) fn clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

impl Serials {
    pub(crate) fn open(file: Option<PathBuf>, now: Duration) -> Self {
        let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
        let stored = text.trim().split_once(' ').and_then(|(first, second)| first.parse::<u32>().ok().zip(second.parse::<u64>().ok()));
        let (incarnation, counter) = stored.unwrap_or_default();
        let incarnation = u32::try_from(now.as_secs()).unwrap_or(u32::MAX).max(incarnation.saturating_add(1));
        let mut serials = Self { file, incarnation, counters: counter..counter };
        serials.reserve(now);
        serials
    }

    /// The counter of the next datagram.
    pub(crate) fn next(&mut self, now: Duration) -> u64 {
        if self.counters.is_empty() || now > Duration::from_micros(self.counters.end) + MAX_LAG {
            self.reserve(now);
        }
        self.counters.next().unwrap_or(u64::MAX)
    }

    fn reserve(&mut self, now: Duration) {
        let first = u64::try_from(now.as_micros()).unwrap_or(u64::MAX).max(self.counters.end);
        self.counters = first..first.saturating_add(RESERVED);
        if let Err(error) = self.store() {
            tracing::warn!("cannot store the gossip counters, so other nodes may ignore this one after its clock is set back: {error}");
        }
    }

    /// Without fsync(2), for which gossip must not wait.
    fn store(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let new = file.with_extension("new");
        writeln!(File::create(&new)?, "{} {}", self.incarnation, self.counters.end)?;
        fs::rename(new, file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_grow_after_the_clock_was_set_back() {
        let (dir, hours) = (tempfile::tempdir().unwrap(), Duration::from_hours);
        let mut ahead = Serials::open(Some(dir.path().join("serials")), hours(9));
        let last = ahead.next(hours(10));
        let mut corrected = Serials::open(ahead.file.clone(), hours(8));
        assert!(corrected.incarnation > ahead.incarnation && corrected.next(hours(8)) > last);
    }
}
