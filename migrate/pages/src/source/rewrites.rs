//! Tells during the first round whether a second one would pay.
//!
//! A second round sends what was written during the first, and leaves what is written meanwhile. A program that rewrites the same pages all the time
//! leaves as much again, and only the next scan would show that. So a sample of its pages is hashed at several points of the first round.

use super::batch::{Job, Reader};
use crate::range::{PAGE_BYTES, Range};
use crate::wire::page_hash;

const SAMPLES: u64 = 64;
/// Looks at the sample after the first one.
const LOOKS: u64 = 8;
/// Less memory is sent faster than it is sampled.
const MIN_BYTES: u64 = 16 << 20;

/// What the first round has shown of a program's writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rewrites {
    /// Memory that has changed during the round: a second round would send this.
    pub changed_bytes: u64,
    /// Memory that has changed in as much of the round's end as the second round would take: that would leave this.
    pub left_bytes: u64,
}

/// A page of a sample.
#[derive(Debug)]
pub(super) struct Page {
    /// Index of its process.
    member: usize,
    range: Range,
    hash: Option<u128>,
    /// The last look that found it changed; 0: none.
    pub(super) changed_at: u64,
}

impl Page {
    /// Hashes the page for the look with this number. `readers` are those of all processes.
    pub(super) fn look(&mut self, number: u64, readers: &[Reader<'_>]) {
        let mut buffer = [0; PAGE_BYTES as usize];
        let is_read = readers.get(self.member).is_some_and(|reader| reader.read(&[self.range], &mut buffer).is_ok());
        let hash = is_read.then(|| page_hash(&buffer));
        if std::mem::replace(&mut self.hash, hash) != hash {
            self.changed_at = number;
        }
    }
}

/// About `count` pages that are spread evenly over `work`, the jobs of each process.
pub(super) fn spread(work: &[Vec<Job>], count: u64) -> Vec<Page> {
    let total_pages: u64 = work.iter().flatten().map(|job| job.range.pages()).sum();
    // An odd number of pages, so that the sample is not in step with arrays whose sizes are powers of two.
    let step = ((total_pages / count) | 1) * PAGE_BYTES;
    let (mut pages, mut skip) = (Vec::new(), 0);
    for (member, job) in work.iter().enumerate().flat_map(|(member, jobs)| jobs.iter().map(move |job| (member, job))) {
        while skip < job.range.bytes() {
            let start = job.range.start + skip;
            pages.push(Page { member, range: Range::new(start, start + PAGE_BYTES), hash: None, changed_at: 0 });
            skip += step;
        }
        skip -= job.range.bytes();
    }
    pages
}

/// Pages that are spread evenly over a round.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pages: Vec<Page>,
    total_bytes: u64,
    sent_bytes: u64,
    /// Number of the next look.
    next: u64,
}

impl Sample {
    /// `work`: the jobs of each process.
    pub(super) fn of(work: &[Vec<Job>]) -> Self {
        let total_bytes: u64 = work.iter().flatten().map(|job| job.range.bytes()).sum();
        if total_bytes < MIN_BYTES {
            return Self::default();
        }
        Self { pages: spread(work, SAMPLES), total_bytes, ..Self::default() }
    }

    /// So much more has been sent. `readers` are those of all processes.
    pub(super) fn advance(&mut self, bytes: u64, readers: &[Reader<'_>]) {
        self.sent_bytes += bytes;
        if self.pages.is_empty() || self.sent_bytes * LOOKS < self.total_bytes * self.next {
            return;
        }
        self.pages.iter_mut().for_each(|page| page.look(self.next, readers));
        self.next += 1;
    }

    pub(super) fn rewrites(&self) -> Rewrites {
        let count = (self.pages.len() as u64).max(1);
        let changed_after = |look: u64| self.pages.iter().filter(|page| page.changed_at > look).count() as u64;
        let changed = changed_after(0);
        let left = changed_after(LOOKS - (changed * LOOKS).div_ceil(count));
        Rewrites { changed_bytes: self.total_bytes / count * changed, left_bytes: self.total_bytes / count * left }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::window::Dest;

    fn sample(changed_at: impl Fn(u64) -> u64) -> Rewrites {
        let job = |start: u64| Job { range: Range::new(start, start + (32 << 20)), dest: Dest::Store };
        let mut sample = Sample::of(&[vec![job(0), job(1 << 30)], vec![job(0), job(1 << 30)]]);
        assert_eq!(sample.pages.len() as u64, SAMPLES);
        (0..).zip(&mut sample.pages).for_each(|(number, page)| page.changed_at = changed_at(number));
        sample.rewrites()
    }

    #[test]
    fn a_hot_set_is_left_again_and_a_slow_sweep_is_not() {
        let hot_half = sample(|number| if number % 2 == 0 { LOOKS } else { 0 });
        assert_eq!(hot_half, Rewrites { changed_bytes: 64 << 20, left_bytes: 64 << 20 });
        let sweep_over_half = sample(|number| if number < SAMPLES / 2 { 1 + number / 4 } else { 0 });
        assert_eq!(sweep_over_half, Rewrites { changed_bytes: 64 << 20, left_bytes: 32 << 20 });
        assert_eq!(sample(|_| 0), Rewrites::default());
    }
}
