//! Places for pages, and the memory of what was put where.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::{Mismatch, Room, SinkError, workers};
use crate::range::{HUGE_BYTES, PAGE_BYTES, Range, RangeMap, RangeSet};
use crate::sys;
use crate::window::Dest;
use crate::wire::Run;

/// Zeros written at once.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Time that making huge pages may take in any case, and as a part of the time since the first page came.
const HUGE_BUDGET: (Duration, f64) = (Duration::from_millis(100), 0.2);

/// When the kernel's threads had no time, they are not asked again for so long. That they have some holds for one huge page only.
const PAUSE: Duration = Duration::from_secs(5);

/// Made in advance by one call, and the time that it may take before it counts as "no time": each waits for the kernel's threads.
const AHEAD: (u64, Duration) = (64 << 20, Duration::from_millis(200));

/// Whether there is time for huge pages. Without them a restored process starts some milliseconds later.
#[derive(Debug)]
pub(super) struct Budget {
    since: Instant,
    spent_us: AtomicU64,
    /// When the kernel's threads had no time.
    refused: Mutex<Option<Instant>>,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { since: Instant::now(), spent_us: AtomicU64::new(0), refused: Mutex::default() }
    }
}

impl Budget {
    fn spend(&self, work: impl FnOnce()) {
        if !is_within(self.since.elapsed(), Duration::from_micros(self.spent_us.load(Ordering::Relaxed))) || !self.workers_have_time() {
            return;
        }
        let started = Instant::now();
        work();
        self.spent_us.fetch_add(started.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    /// The same for work that saves more time than it takes. Returns whether it was done, as it tells itself.
    fn invest(&self, work: impl FnOnce() -> bool) -> bool {
        if !self.workers_have_time() {
            return false;
        }
        let started = Instant::now();
        let is_done = work();
        if started.elapsed() > AHEAD.1 {
            *super::lock(&self.refused) = Some(Instant::now());
        }
        is_done
    }

    fn workers_have_time(&self) -> bool {
        let mut refused = super::lock(&self.refused);
        let may_ask = refused.is_none_or(|at| at.elapsed() > PAUSE);
        let have_time = may_ask && workers::have_time();
        if may_ask && !have_time {
            *refused = Some(Instant::now());
        }
        have_time
    }
}

fn is_within(elapsed: Duration, spent: Duration) -> bool {
    spent <= HUGE_BUDGET.0 + elapsed.mul_f64(HUGE_BUDGET.1)
}

/// Where bytes are written to.
#[derive(Debug)]
pub(super) enum Target<'a> {
    /// The store, at the address.
    Store(&'a File),
    /// A waiting process.
    Memory { room: Room, window: Range },
}

impl Target<'_> {
    pub(super) fn write(&self, range: Range, bytes: &[u8]) -> io::Result<()> {
        match self {
            Target::Store(file) => file.write_all_at(bytes, range.start),
            Target::Memory { room, window } => {
                let start = room.address + (range.start - window.start);
                let there = Range::new(start, start + range.bytes());
                let done = sys::write_memory(room.pid, &[there], bytes)?;
                if done == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
            }
        }
    }

    /// Makes huge pages for blocks of which nearly all will come, where nothing is yet, and tells where. A restored process inherits
    /// them in a hundredth of the time, and filling them takes less than filling single pages, if this machine has the memory at hand. Best effort, like [`Self::make_huge`], which does it for the others.
    ///
    /// # Errors
    /// The process is gone.
    pub(super) fn make_room(&self, range: Range, budget: &Budget, is_empty: impl Fn(Range) -> bool) -> io::Result<Vec<Range>> {
        let mut made = Vec::new();
        let Target::Memory { room, window } = self else { return Ok(made) };
        if room.address % HUGE_BYTES != window.start % HUGE_BYTES {
            return Ok(made);
        }
        let blocks = Range::new(range.start.next_multiple_of(HUGE_BYTES), range.end / HUGE_BYTES * HUGE_BYTES);
        for part in blocks.chunks(AHEAD.0).filter(|part| is_empty(*part)) {
            let start = room.address + (part.start - window.start);
            let there = Range::new(start, start + part.bytes());
            // The kernel makes huge pages only of blocks that have a page.
            let firsts: Vec<Range> = there.chunks(HUGE_BYTES).map(|block| Range::new(block.start, block.start + PAGE_BYTES)).collect();
            sys::write_memory(room.pid, &firsts, &vec![0; firsts.len() * PAGE_BYTES as usize])?;
            if !budget.invest(|| sys::collapse(room.pid, there).is_ok()) {
                break;
            }
            made.push(part);
        }
        Ok(made)
    }

    /// Blocks of which a write to `range` reached the middle: with the first half there, `first_half` is asked, and the block becomes a huge page
    /// before the second half comes. Filling is faster then, and a restored process inherits it in a hundredth of the time.
    /// Best effort: without huge pages all is the same. One of which the second half never comes costs up to 1 MiB until the restore, which gives
    /// back what does not exist.
    pub(super) fn make_huge(&self, range: Range, budget: &Budget, first_half: impl Fn(Range) -> bool) {
        let Target::Memory { room, window } = self else { return };
        if room.address % HUGE_BYTES != window.start % HUGE_BYTES {
            return;
        }
        const HALF: u64 = HUGE_BYTES / 2;
        // Middles within (start, end].
        let mut middle = (range.start + PAGE_BYTES).saturating_sub(HALF).next_multiple_of(HUGE_BYTES) + HALF;
        while middle <= range.end {
            let block = Range::new(middle - HALF, middle + HALF);
            if window.contains(block) && first_half(Range::new(block.start, middle)) {
                let start = room.address + (block.start - window.start);
                budget.spend(|| drop(sys::collapse(room.pid, Range::new(start, start + HUGE_BYTES))));
            }
            middle += HUGE_BYTES;
        }
    }

    pub(super) fn zero(&self, range: Range) -> io::Result<()> {
        range.chunks(ZEROS.len() as u64).try_for_each(|part| self.write(part, &ZEROS[..part.bytes() as usize]))
    }
}

/// What was received of one process.
#[derive(Debug, Default)]
pub(super) struct Received {
    /// The place each page was put last, or was said to be zero.
    latest: RangeMap<Dest>,
    /// Everything that was ever written, by place.
    touched: HashMap<Dest, RangeSet>,
    /// Where huge pages were made in advance.
    expected: HashMap<Dest, RangeSet>,
    /// The list of all pages with contents, as far as it has come.
    present: Vec<Run>,
    complete: bool,
}

impl Received {
    /// Parts of `range` that were written at that place before.
    pub(super) fn touched(&self, dest: Dest, range: Range) -> Vec<Range> {
        self.touched.get(&dest).map(|set| set.inside(range).collect()).unwrap_or_default()
    }

    /// Notes where huge pages were made in advance.
    pub(super) fn expect(&mut self, dest: Dest, ranges: &[Range]) {
        let expected = self.expected.entry(dest).or_default();
        ranges.iter().for_each(|range| expected.add(*range));
    }

    /// Whether all of `range`, half a huge page, was written at that place, where none was made in advance.
    pub(super) fn is_half_of_small_pages(&self, dest: Dest, range: Range) -> bool {
        let is_huge = self.expected.get(&dest).is_some_and(|set| set.inside(range).next().is_some());
        !is_huge && self.touched(dest, range).iter().map(|part| part.bytes()).sum::<u64>() == range.bytes()
    }

    /// Notes pages; returns how many bytes of memory they take in addition.
    pub(super) fn note(&mut self, dest: Dest, range: Range, written: bool) -> u64 {
        self.latest.insert(range, dest);
        if !written {
            return 0;
        }
        let set = self.touched.entry(dest).or_default();
        let known: u64 = set.inside(range).map(Range::bytes).sum();
        set.add(range);
        range.bytes() - known
    }

    /// These pages count as not arrived.
    pub(super) fn withdraw(&mut self, range: Range) {
        self.latest.remove(range);
    }

    pub(super) fn add_present(&mut self, runs: &[Run], most: usize) -> Result<(), SinkError> {
        if self.complete {
            self.present.clear(); // a newer list replaces the old one
            self.complete = false;
        }
        if self.present.len() + runs.len() > most {
            return Err(SinkError::Rules("the page list is too long"));
        }
        for run in runs {
            if self.present.last().is_some_and(|last| last.range.end > run.range.start) {
                return Err(SinkError::Rules("a list of pages that is not in order"));
            }
            match self.present.last_mut() {
                Some(last) if last.range.end == run.range.start && last.dest == run.dest => last.range.end = run.range.end,
                _ => self.present.push(*run),
            }
        }
        Ok(())
    }

    pub(super) fn complete(&mut self, pages: u64) -> Result<(), SinkError> {
        if self.complete {
            self.present.clear();
        }
        let found: u64 = self.present.iter().map(|run| run.range.pages()).sum();
        if found != pages {
            return Err(SinkError::Rules("a page list whose length differs from the declared count"));
        }
        self.complete = true;
        Ok(())
    }

    /// The list of pages, if all are where it says.
    pub(super) fn finish(&self, process: u16) -> Result<Vec<Run>, Mismatch> {
        if !self.complete {
            return Err(Mismatch::NoList { process });
        }
        for run in self.present.iter().filter(|run| run.dest != Dest::Parent) {
            if let Some((piece, _)) = self.latest.pieces(run.range).into_iter().find(|(_, dest)| *dest != Some(run.dest)) {
                return Err(Mismatch::NotArrived { process, range: piece, dest: run.dest });
            }
        }
        Ok(self.present.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_have_a_budget() {
        let ms = Duration::from_millis;
        assert!(is_within(ms(0), ms(100)) && !is_within(ms(0), ms(101)));
        assert!(is_within(ms(10_000), ms(2100)) && !is_within(ms(10_000), ms(2200)));
        let budget = Budget::default();
        let mut done = 0;
        budget.spent_us.store(u64::from(u32::MAX), Ordering::Relaxed);
        budget.spend(|| done += 1);
        let budget = Budget::default();
        *budget.refused.lock().unwrap() = Some(Instant::now());
        budget.spend(|| done += 1);
        assert_eq!(done, 0, "neither without time left nor without the kernel's threads");
    }
}
