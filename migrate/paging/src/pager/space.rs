//! One address space: its far pages are the missing ones of an [`Account`], to which this adds what eviction and a child need.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::task::Context;
use std::time::{Duration, Instant};

use mosix_pages::range::{HUGE_BYTES, PAGE_BYTES, Range, RangeSet};
use mosix_pages::vma;
use mosix_sys::userfaultfd::changes::Change;
use mosix_sys::userfaultfd::missing::{Missing, Piece};
use mosix_sys::userfaultfd::{self, Account, Event, Placed};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::eviction::Evictor;
use super::faults::Faults;
use super::obstacle::Obstacle;
use crate::store::Slot;

/// Maximum number of events of one address space in one step.
const MAX_EVENTS: usize = 64;
/// The kernel refuses requests until the thread of an event has run again. The pager waits so long for that.
const SETTLE_TIME: Duration = Duration::from_micros(50);

pub(super) struct Space {
    pub(super) uffd: AsyncFd<File>,
    /// Its process; until `is_identified`, the ancestor that has forked it.
    pub(super) pid: i32,
    pub(super) is_identified: bool,
    pub(super) account: Account,
    /// `account` is the parent's, and may list mappings that `MADV_DONTFORK` has kept from the child.
    is_inherited: bool,
    /// Ranges of a `madvise` that may not have dropped its pages yet. Evicting one of these would revive its contents.
    pub(super) dropping: RangeSet,
    /// Pages of `dropping` are needed, and a thread may still be in that call.
    pub(super) unfinished_drop: Obstacle,
    /// The kernel has refused a request in this step, because the mappings are changing.
    pub(super) is_refused: bool,
    /// It does so in each step.
    refusals: Obstacle,
    pub(super) faults: Faults,
    pub(super) evictor: Option<Evictor>,
    /// Since when it has needed a twin, if it has none.
    pub(super) orphaned: Instant,
    /// Some mapping is registered.
    pub(super) is_registered: bool,
    pub(super) hold: Option<Hold>,
}

/// What becomes of the far pages of a process that is to be dumped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hold {
    Return,
    /// They do not fit, and the dump reads them from the pager.
    Export,
}

impl Space {
    pub(super) fn new(uffd: OwnedFd, pid: i32) -> io::Result<Self> {
        // An error must not close the last descriptor of a child's userfaultfd: the guard needs it.
        let kept = std::mem::ManuallyDrop::new(uffd);
        let uffd = mosix_runtime::sys::watch_for(kept.try_clone()?.into(), Interest::READABLE)?;
        drop(std::mem::ManuallyDrop::into_inner(kept));
        Ok(Self {
            uffd,
            pid,
            is_identified: false,
            account: Account::default(),
            is_inherited: false,
            dropping: RangeSet::default(),
            unfinished_drop: Obstacle::default(),
            is_refused: false,
            refusals: Obstacle::default(),
            faults: Faults::default(),
            evictor: None,
            orphaned: Instant::now(),
            is_registered: false,
            hold: None,
        })
    }

    pub(super) fn uffd(&self) -> BorrowedFd<'_> {
        self.uffd.as_fd()
    }

    /// Whether events have arrived since the last call.
    pub(super) fn poll_events(&self, context: &mut Context<'_>) -> bool {
        self.uffd.poll_read_ready(context).map_ok(|mut ready| ready.clear_ready()).is_ready()
    }

    /// The far pages. The `source` of a piece is its first slot times the page size.
    pub(super) fn far(&self) -> &Missing {
        &self.account.missing
    }

    /// Whether [`Self::far`] reflects all events that have been read.
    pub(super) fn is_current(&self) -> bool {
        self.account.is_current() && !self.is_inherited
    }

    pub(super) fn far_bytes(&self) -> u64 {
        self.far().iter().map(|piece| piece.length_bytes).sum()
    }

    pub(super) fn slot_at(&self, page: u64) -> Option<Slot> {
        self.far().at(page).map(|piece| piece.source / PAGE_BYTES)
    }

    /// The slots that must keep their contents.
    pub(super) fn needed_slots(&self) -> impl Iterator<Item = Slot> {
        self.far().iter().flat_map(slots_of).chain(self.faults.fetched_slots())
    }

    /// Notes that pages have been evicted to these slots, by address.
    pub(super) fn add_far(&mut self, pages: &[(u64, Slot)]) {
        for run in pages.chunk_by(|one, next| (one.0 + PAGE_BYTES, one.1 + 1) == *next) {
            let piece = Piece { start: run[0].0, length_bytes: run.len() as u64 * PAGE_BYTES, source: run[0].1 * PAGE_BYTES };
            self.account.missing.insert(piece);
        }
    }

    /// Ends a step. Returns whether the process must pause.
    pub(super) fn needs_pause(&mut self) -> bool {
        self.refusals.set(std::mem::take(&mut self.is_refused) || !self.account.is_current());
        self.refusals.needs_pause() || self.unfinished_drop.needs_pause()
    }

    /// Reads events, and adds the address spaces of new children. Returns whether more may be waiting.
    pub(super) fn read_events(&mut self, children: &mut Vec<Self>) -> io::Result<bool> {
        let (mut count, mut has_changed) = (0, false);
        while count < MAX_EVENTS
            && let Some(event) = self.account.next_event(self.uffd.as_fd())?
        {
            count += 1;
            has_changed |= !matches!(event, Event::Fault { .. });
            match event {
                Event::Fault { page, thread, .. } => self.faults.add(page, thread),
                Event::Fork(uffd) => children.push(self.fork(uffd)?),
                Event::Changed(Change::Moved { from, to }) => self.forget_mapping(Range::new(to, to + (from.end - from.start))),
                Event::Changed(Change::Unmapped(range)) => self.forget_mapping(Range::new(range.start, range.end)),
                Event::Changed(Change::Emptied(range)) => self.dropping.add(Range::new(range.start, range.end)),
            }
        }
        let (read, has_work) = (Instant::now(), self.faults.must_retry() || !self.is_current());
        while has_changed && has_work && read.elapsed() < SETTLE_TIME && userfaultfd::is_registered(self.uffd(), HUGE_BYTES).is_none() {
            std::thread::yield_now();
        }
        self.account.settle(self.uffd.as_fd());
        if self.is_inherited && self.account.is_current() {
            self.is_inherited = self.forget_unmapped().is_none();
        }
        Ok(count == MAX_EVENTS)
    }

    fn forget_mapping(&mut self, range: Range) {
        self.dropping.remove(range);
        if let Some(evictor) = &mut self.evictor {
            evictor.mappings.forget(range);
        }
    }

    fn fork(&self, uffd: OwnedFd) -> io::Result<Self> {
        let mut account = self.account.clone();
        if self.is_identified && !account.missing.is_empty() {
            // The twin keeps the address space even if the parent exits at once.
            let mappings = vma::read_smaps(self.evictor.as_ref().map_or(self.pid, |evictor| evictor.twin.pid)).unwrap_or_default();
            for wiped in mappings.iter().filter(|vma| vma.flags.is_some_and(|flags| flags.wipe_on_fork)) {
                account.note(Change::Emptied(wiped.range.start..wiped.range.end));
            }
        }
        Ok(Self { account, is_inherited: true, is_registered: true, hold: self.hold, ..Self::new(uffd, self.pid)? })
    }

    /// Forgets the far pages that lie in no mapping. `None`: an event must be read first.
    fn forget_unmapped(&mut self) -> Option<()> {
        let mut ranges: Vec<Range> = self.far().iter().map(range_of).collect::<RangeSet>().iter().map(|(range, ())| range).collect();
        while let Some(range) = ranges.pop() {
            // An mremap(2) that begins during a probe shows only in the next one.
            let is_mapped = || userfaultfd::is_one_mapping(self.uffd(), range.start, range.bytes());
            if is_mapped()? || is_mapped()? {
                continue;
            }
            let middle = range.start + range.pages() / 2 * PAGE_BYTES;
            if middle == range.start || userfaultfd::has_ended(self.uffd()) {
                self.account.missing.take(range.start, range.end);
            } else {
                ranges.extend([Range::new(range.start, middle), Range::new(middle, range.end)]);
            }
        }
        Some(())
    }

    /// Places the beginning of `contents`, which belong at `start`. Returns the range that needs no page any more; `None`: try again later.
    pub(super) fn place(&mut self, start: u64, contents: &[u8]) -> io::Result<Option<Range>> {
        let done = match self.account.place(self.uffd.as_fd(), start, contents, false) {
            Ok(Placed::Bytes(bytes)) => {
                self.dropping.remove(Range::new(start, start + bytes));
                bytes
            }
            Ok(Placed::There | Placed::Nowhere) => PAGE_BYTES,
            Ok(Placed::Ended) => contents.len() as u64,
            Ok(Placed::Changing) => {
                self.is_refused = true;
                return Ok(None);
            }
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(Some(Range::new(start, start + done)))
    }
}

fn range_of(piece: Piece) -> Range {
    Range::new(piece.start, piece.end())
}

fn slots_of(piece: Piece) -> std::ops::Range<Slot> {
    piece.source / PAGE_BYTES..(piece.source + piece.length_bytes) / PAGE_BYTES
}
