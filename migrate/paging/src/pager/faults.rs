//! Serves the page faults of an address space: a far page is fetched, and any other one is new.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use mosix_pages::range::{ADDRESS_END, PAGE_BYTES, Range, RangeSet};
use mosix_sys::userfaultfd::{self, Placed};

use super::read_ahead::ReadAhead;
use super::space::Space;
use crate::PAGE;
use crate::store::{Slot, Store};
use crate::wire::Lane;

/// Size of one request for pages that nobody waits for yet.
const FETCH_BYTES: u64 = 256 << 10;
/// Nothing is read ahead while an address space has so many requests.
const MAX_FETCHES: usize = 16;
/// Nor while all address spaces together wait for so many pages, whose buffers need the memory that is short.
const MAX_FETCHED_PAGES: usize = 1024;
/// Maximum of new memory for one fault.
const ZERO_BYTES: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Faults {
    /// The unanswered faults by page, each with a thread that waits for it.
    waiting: BTreeMap<u64, i32>,
    read_ahead: ReadAhead,
    fetches: Vec<Fetch>,
    /// The addresses of `fetches`.
    fetching: RangeSet,
    /// Memory that has got pages, until the pager takes note of it.
    pub(super) placed: Vec<Range>,
    /// Counts the faults on far pages.
    pub(super) count: u64,
    /// The number of lost pages that threads have needed.
    pub(super) lost: u64,
    /// A read has failed, so pages are fetched only when they are needed.
    has_failed: bool,
}

/// A request for far pages within a range.
struct Fetch {
    range: Range,
    pages: Vec<(u64, Slot)>,
    lane: Lane,
    state: State,
}

enum State {
    Reading(Pin<Box<dyn Future<Output = Option<Vec<u8>>>>>),
    Arrived(Vec<u8>),
    Lost,
}

impl Faults {
    pub(super) fn add(&mut self, page: u64, thread: i32) {
        self.waiting.insert(page, thread);
    }

    /// Whether pages have arrived since the last call.
    pub(super) fn poll_fetches(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_news = false;
        for fetch in &mut self.fetches {
            if let State::Reading(read) = &mut fetch.state
                && let Poll::Ready(contents) = read.as_mut().poll(context)
            {
                (fetch.state, has_news) = (contents.map_or(State::Lost, State::Arrived), true);
            }
        }
        has_news
    }

    /// Whether work is left that no event will announce.
    pub(super) fn must_retry(&self) -> bool {
        !self.waiting.is_empty() || self.fetches.iter().any(|fetch| !matches!(fetch.state, State::Reading(_)))
    }

    /// An answer is matched by its slots, so these must not be used again before it is placed.
    pub(super) fn fetched_slots(&self) -> impl Iterator<Item = Slot> {
        self.fetches.iter().flat_map(|fetch| &fetch.pages).map(|(_, slot)| *slot)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }
}

impl Space {
    /// Answers the faults of the threads that `may_grow`. Returns the amount of memory that this takes.
    pub(super) fn serve_faults(&mut self, store: &Rc<Store>, budget_bytes: u64, may_grow: impl Fn(i32) -> bool) -> io::Result<u64> {
        let mut taken_bytes = 0;
        for (page, thread) in std::mem::take(&mut self.faults.waiting) {
            if taken_bytes >= budget_bytes || !may_grow(thread) {
                self.faults.add(page, thread);
                continue;
            }
            let (reach, alone) = (self.faults.read_ahead.reach(page), Range::new(page, page + PAGE_BYTES));
            taken_bytes += reach.bytes();
            if self.far().at(page).is_some() {
                self.faults.count += 1;
                self.fetch(store, Lane::Fault, alone);
                self.fetch_ahead(store, reach, reach.start < page);
            } else if !self.place_zeros(page, reach)? {
                self.faults.add(page, thread);
            }
        }
        Ok(taken_bytes)
    }

    /// Begins to bring more far pages back.
    pub(super) fn refill(&mut self, store: &Rc<Store>) {
        let mut next = 0;
        while self.may_fetch_ahead(store)
            && let Some(piece) = self.far().first_within(next, ADDRESS_END)
        {
            next = piece.start + FETCH_BYTES;
            self.fetch(store, Lane::ReadAhead, Range::new(piece.start, next));
        }
    }

    fn may_fetch_ahead(&self, store: &Store) -> bool {
        self.faults.fetches.len() < MAX_FETCHES && store.pages_being_read() < MAX_FETCHED_PAGES && !self.faults.has_failed
    }

    fn fetch_ahead(&mut self, store: &Rc<Store>, reach: Range, is_downwards: bool) {
        let mut parts: Vec<Range> = self.faults.fetching.outside(reach).flat_map(|range| range.chunks(FETCH_BYTES)).collect();
        if is_downwards {
            parts.reverse();
        }
        for part in parts {
            if self.may_fetch_ahead(store) {
                self.fetch(store, Lane::ReadAhead, part);
            }
        }
    }

    /// Asks for the far pages of a range that are not under way.
    fn fetch(&mut self, store: &Rc<Store>, lane: Lane, range: Range) {
        for range in self.faults.fetching.outside(range).collect::<Vec<_>>() {
            let pages: Vec<_> = (range.start..range.end).step_by(PAGE).filter_map(|page| Some((page, self.slot_at(page)?))).collect();
            if !pages.is_empty() {
                let read = store.read(lane, &pages.iter().map(|(_, slot)| *slot).collect::<Vec<_>>());
                self.faults.fetches.push(Fetch { range, pages, lane, state: State::Reading(Box::pin(read)) });
                self.faults.fetching.add(range);
            }
        }
    }

    /// Returns false if that must be repeated.
    fn place_zeros(&mut self, page: u64, reach: Range) -> io::Result<bool> {
        thread_local!(static ZEROS: Vec<u8> = vec![0; ZERO_BYTES as usize]);
        let end = reach.end.min(page + ZERO_BYTES).min(ADDRESS_END - PAGE_BYTES);
        let end = self.far().first_within(page, end).map_or(end, |piece| piece.start);
        let placed = ZEROS.with(|zeros| self.place(page, &zeros[..(end - page) as usize]))?;
        self.faults.placed.extend(placed);
        Ok(placed.is_some())
    }

    /// Places the pages that have arrived.
    pub(super) fn place_fetched(&mut self) -> io::Result<()> {
        for fetch in std::mem::take(&mut self.faults.fetches) {
            let is_done = match &fetch.state {
                State::Reading(_) => false,
                State::Arrived(contents) => self.place_pages(&fetch.pages, contents)?,
                State::Lost => self.fail(&fetch).map(|()| true)?,
            };
            if is_done {
                self.faults.fetching.remove(fetch.range);
                // A thread whose page has changed meanwhile faults again. The range may exceed the address space.
                let _ = userfaultfd::wake(self.uffd(), fetch.range.start, fetch.range.bytes());
            } else {
                self.faults.fetches.push(fetch);
            }
        }
        Ok(())
    }

    /// Places those of `pages` that are still far in the same slots. Returns false if that must be repeated.
    fn place_pages(&mut self, pages: &[(u64, Slot)], contents: &[u8]) -> io::Result<bool> {
        let mut done = 0;
        while let Some((start, _)) = pages.get(done) {
            let adjacent = pages[done..].iter().zip((*start..).step_by(PAGE));
            let count = adjacent.take_while(|((page, slot), next)| page == next && self.slot_at(*page) == Some(*slot)).count();
            if count == 0 {
                done += 1;
                continue;
            }
            let Some(placed) = self.place(*start, &contents[done * PAGE..][..count * PAGE])? else { return Ok(false) };
            self.faults.placed.push(placed);
            done += placed.pages() as usize;
        }
        Ok(true)
    }

    /// A lost page raises `SIGBUS`. It stays far, so that it never counts as new.
    fn fail(&mut self, fetch: &Fetch) -> io::Result<()> {
        self.faults.has_failed = true;
        if let (Lane::Fault, [(page, slot)]) = (fetch.lane, &fetch.pages[..])
            && self.slot_at(*page) == Some(*slot)
            && let Placed::Bytes(_) = userfaultfd::poison(self.uffd(), *page)?
        {
            self.faults.lost += 1;
        }
        Ok(())
    }
}
