//! Measures during a round how fast it sends and how fast the program writes, for [`crate::postcopy`].

use std::time::{Duration, Instant};

use super::batch::{Job, Reader};
use super::rewrites::{Page, spread};
use crate::postcopy::{Outlook, max_frozen_bytes};

/// The first bytes only fill buffers, or wait while the receiver makes room.
const WARM_UP_BYTES: u64 = 2 << 20;
/// The speed is known after so many more.
const MEASURED_BYTES: u64 = 1 << 20;
const SAMPLES: u64 = 256;
/// Fewer changed pages of the sample may be chance.
const MIN_CHANGED: usize = 3;

#[derive(Debug)]
pub(super) struct Forecast {
    /// The time that pages may take in the freeze, and that between two samples.
    limit: Duration,
    outlook: Outlook,
    sent_bytes: u64,
    /// Bytes sent after the warm-up, and the time that this took.
    measured: (u64, Duration),
    pages: Vec<Page>,
    sampled: Option<Instant>,
    samples: u64,
}

impl Forecast {
    /// `work`: the jobs of each process that can be deferred. Writes are only sampled in the first round, which sends all memory.
    pub(super) fn new(limit: Duration, work: &[Vec<Job>], before_bytes: u64, is_first: bool) -> Self {
        let total_bytes = work.iter().flatten().map(|job| job.range.bytes()).sum();
        let outlook = Outlook { total_bytes, unsent_bytes: total_bytes, before_bytes, ..Outlook::default() };
        let pages = if is_first && total_bytes > WARM_UP_BYTES { spread(work, SAMPLES) } else { Vec::new() };
        Self { limit, outlook, sent_bytes: 0, measured: (0, Duration::ZERO), pages, sampled: None, samples: 0 }
    }

    /// A batch of `bytes` was sent in the time `took`. `None`: the speed is not known yet.
    pub(super) fn advance(&mut self, bytes: u64, took: Duration, readers: &[Reader<'_>]) -> Option<Outlook> {
        if self.sent_bytes >= WARM_UP_BYTES {
            self.measured = (self.measured.0 + bytes, self.measured.1 + took);
        }
        self.sent_bytes += bytes;
        if self.measured.0 < MEASURED_BYTES {
            return None;
        }
        self.outlook.unsent_bytes = self.outlook.total_bytes.saturating_sub(self.sent_bytes);
        self.outlook.bytes_per_s = self.measured.0 as f64 / self.measured.1.as_secs_f64();
        let is_large = self.outlook.total_bytes > max_frozen_bytes(self.limit, self.outlook.bytes_per_s);
        if is_large && !self.pages.is_empty() && self.sampled.is_none_or(|at| at.elapsed() >= self.limit) {
            self.sample(readers);
        }
        Some(self.outlook)
    }

    fn sample(&mut self, readers: &[Reader<'_>]) {
        let (now, number) = (Instant::now(), self.samples);
        self.pages.iter_mut().for_each(|page| page.look(number, readers));
        self.samples += 1;
        let Some(before) = self.sampled.replace(now) else { return };
        let changed_since = |look: u64| match self.pages.iter().filter(|page| page.changed_at >= look).count() {
            ..MIN_CHANGED => 0,
            count => self.outlook.total_bytes / self.pages.len() as u64 * count as u64,
        };
        self.outlook =
            Outlook { changed_bytes: changed_since(1), recent_bytes: changed_since(number), interval: now - before, ..self.outlook };
    }
}
