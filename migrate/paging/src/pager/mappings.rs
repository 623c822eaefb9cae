//! Finds and registers the mappings of a process whose pages may be evicted.

use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use mosix_pages::range::{PAGE_BYTES, Range, RangeMap, RangeSet};
use mosix_pages::vma::{self, Vma};
use mosix_sys::userfaultfd::{self, Account};
use mosix_sys::{procfs, sys};

use crate::twin::Twin;

/// Minimum size of a mapping; the heap of Node.js consists of 256 KiB pieces. A registered one does not merge with a new neighbour, so beyond
/// [`MANY_MAPPINGS`] only large ones are taken.
const MIN_BYTES: u64 = 128 << 10;
const MIN_LARGE_BYTES: u64 = 16 << 20;
const MANY_MAPPINGS: usize = 32768;
/// The end of each mapping stays: a new thread has its descriptor there. See [`needed_at_exit`].
const SPARED_BYTES: u64 = 2 * PAGE_BYTES;
/// The mappings are read at this interval even if their total size is unchanged.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after reading them, as a multiple of the time that this took.
const REST: u32 = 3;
/// Maximum number of robust mutexes that are followed for one thread.
const MAX_MUTEXES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Mappings {
    /// Their evictable parts, each with the start of its mapping, which keeps neighbours apart.
    evictable: RangeMap<u64>,
    /// The sizes of all mappings and of the writable ones, when they were read. `None`: they have changed since.
    sizes: Option<[u64; 2]>,
    /// The earliest time to read them again.
    due: Option<Instant>,
}

impl Mappings {
    pub(super) fn forget(&mut self, range: Range) {
        self.evictable.remove(range);
        self.sizes = None;
    }

    /// The evictable parts of a range. Each was within one mapping.
    pub(super) fn within(&self, range: Range) -> impl Iterator<Item = Range> {
        self.evictable.within(range).map(|(range, _)| range)
    }

    /// Registers new mappings. Returns the memory that has become evictable.
    pub(super) fn update(&mut self, twin: &Twin, uffd: BorrowedFd<'_>, account: &mut Account) -> io::Result<Vec<Range>> {
        let begun = Instant::now();
        if self.due.is_some_and(|due| begun < due) {
            return Ok(Vec::new());
        }
        let statm: Vec<u64> = procfs::list(&procfs::text(twin.pid, "statm")?).collect();
        let sizes = Some([0, 5].map(|field| statm.get(field).copied().unwrap_or(0)));
        if std::mem::replace(&mut self.sizes, sizes) == sizes && self.due.is_some_and(|due| begun < due + MAX_INTERVAL) {
            return Ok(Vec::new());
        }
        let (all, mut new) = (vma::read_maps(twin.pid)?, Vec::new());
        let before = std::mem::take(&mut self.evictable);
        for (index, mapping) in all.iter().enumerate().filter(|(_, it)| it.is_anonymous() && it.range.overlap(twin.area).is_none()) {
            let Range { start, end } = mapping.range;
            let Some(is_registered) = userfaultfd::is_registered(uffd, start) else {
                // An event is unread.
                (self.evictable, self.sizes) = (before, None);
                return Ok(new);
            };
            let is_data = mapping.read && mapping.write && !mapping.exec;
            let is_large = end - start >= if all.len() < MANY_MAPPINGS { MIN_BYTES } else { MIN_LARGE_BYTES };
            // An unknown mapping may be registered with another userfaultfd, and then refuses ours.
            let is_known = is_registered && (!is_data || before.within(mapping.range).next().is_some());
            if !(is_known || is_data && (is_large || is_registered) && register(uffd, &all, index)) {
                continue;
            }
            account.add_mapping(start..end);
            if is_data && end - start > SPARED_BYTES {
                let range = Range::new(start, end - SPARED_BYTES);
                self.evictable.insert(range, start);
                new.extend(before.pieces(range).into_iter().filter(|(_, known)| known.is_none()).map(|(range, _)| range));
            }
        }
        self.due = Some(Instant::now() + begun.elapsed() * REST);
        Ok(new)
    }
}

/// Registers a mapping. It may have grown meanwhile, and must not be split, so the gaps around it are included.
fn register(uffd: BorrowedFd<'_>, all: &[Vma], index: usize) -> bool {
    let Range { start, end } = all[index].range;
    let first = index.checked_sub(1).map_or(start, |below| all[below].range.end.min(start));
    let last =
        all.get(index + 1).filter(|above| !["[stack]", "[vsyscall]"].contains(&&*above.name)).map_or(end, |it| it.range.start.max(end));
    userfaultfd::trap_missing(uffd, first, last - first).is_ok()
}

/// The pages that the kernel writes when a thread exits, and cannot wait for: its descriptor, and the robust mutexes that it holds.
pub(super) fn needed_at_exit(twin: &Twin) -> RangeSet {
    let mut pages = RangeSet::default();
    for head in procfs::threads(twin.process).unwrap_or_default().into_iter().filter_map(|tid| sys::robust_list(tid).ok().flatten()) {
        let next = |entry: &u64| {
            let mut word = [0; 8];
            twin.memory.read_exact_at(&mut word, *entry).ok()?;
            Some(u64::from_ne_bytes(word) & !1).filter(|next| *next != head)
        };
        for entry in std::iter::successors(Some(head), next).take(MAX_MUTEXES) {
            let page = entry - entry % PAGE_BYTES;
            pages.add(Range::new(page.saturating_sub(PAGE_BYTES), page.saturating_add(PAGE_BYTES)));
        }
    }
    pages
}
