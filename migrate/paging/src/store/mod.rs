//! The far pages of one pager. They lie in slabs, each with a copy in two [places](place): the [`disk`] and a lender ([`link`]), or two lenders.
//!
//! A page stays in this process until it is written, and each read is checked against its hash in the [`table`]. [`upkeep`] adds slabs, and
//! replaces copies.

mod disk;
mod link;
mod place;
mod table;
#[cfg(test)]
mod tests;
mod upkeep;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use self::place::Place;
use self::table::{Hash, Table, hash, index_of, slab_of};
pub(crate) use self::table::{LOST_SLOTS, Slot};
pub(crate) use self::upkeep::Lenders;
use crate::PAGE;
use crate::wire::{Lane, MAX_PAGES, Request, SLAB_BYTES};

/// No more pages are accepted while so many wait to be written.
const MAX_UNWRITTEN: usize = 2 * MAX_PAGES;
/// A read that takes longer is also sent to the other copy.
const PATIENCE: Duration = Duration::from_millis(100);
/// Pause before a write is repeated that the last copy has failed.
const REWRITE_PAUSE: Duration = Duration::from_secs(1);
/// One read in this many goes to the slower copy, whose speed may have changed.
const TRIAL_READS: u64 = 64;

/// Whether [`MAX_PAGES`] can be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Now,
    /// After [`Store::progress`].
    Soon,
    None,
}

/// The contents of a write in progress, and the index of a page in them.
type Unwritten = (Arc<Vec<u8>>, usize);

#[derive(Default)]
pub(crate) struct Store {
    table: RefCell<Table>,
    places: RefCell<Vec<Rc<Place>>>,
    /// The places that have all pages of each slab, except those that are unwritten.
    copies: RefCell<BTreeMap<u64, Vec<Rc<Place>>>>,
    unwritten: RefCell<BTreeMap<Slot, Unwritten>>,
    /// Counts the reads of each slot that are in progress.
    reading: RefCell<BTreeMap<Slot, u32>>,
    /// The sum of these counts.
    reading_pages: Cell<usize>,
    reads: Cell<u64>,
    /// The last attempt to add a slab has failed.
    is_full: Cell<bool>,
    needs_slab: Notify,
    /// The lenders that have ended with pages, until they are reported.
    pub(crate) failed_lenders: RefCell<BTreeSet<String>>,
    /// Notified when [`Self::room`] may have changed.
    pub(crate) progress: Notify,
}

impl Store {
    /// A store without places.
    pub(crate) fn start() -> Rc<Self> {
        let store = Rc::<Self>::default();
        spawn_local(store.clone().grow());
        spawn_local(store.clone().repair());
        store
    }

    /// Also asks for another slab if few slots are left.
    pub(crate) fn room(&self) -> Room {
        let free = self.table.borrow().free_slots();
        if free < upkeep::SPARE_SLOTS {
            self.needs_slab.notify_one();
        }
        match free >= MAX_PAGES {
            true if self.unwritten.borrow().len() <= MAX_UNWRITTEN => Room::Now,
            false if self.is_full.get() && !self.table.borrow().has_frozen_slab() => Room::None,
            _ => Room::Soon,
        }
    }

    pub(crate) fn pages_being_read(&self) -> usize {
        self.reading_pages.get()
    }

    pub(crate) fn used_slots(&self) -> usize {
        self.table.borrow().used_slots()
    }

    /// The size of the slabs that have only one copy.
    pub(crate) fn single_bytes(&self) -> u64 {
        let is_single = |copies: &&Vec<Rc<Place>>| copies.iter().filter(|place| !place.has_ended() && !place.is_silent()).count() < 2;
        self.copies.borrow().values().filter(is_single).count() as u64 * SLAB_BYTES
    }

    /// Stores pages after [`Room::Now`], and returns their slots.
    pub(crate) fn insert(self: &Rc<Self>, pages: &[&[u8]]) -> Result<Vec<Slot>> {
        let (mut slots, mut new) = (Vec::new(), Vec::new());
        for page in pages {
            let (slot, is_new) = self.table.borrow_mut().insert(hash(page)).context("no slot is free for an evicted page")?;
            slots.push(slot);
            new.extend(is_new.then_some((slot, *page)));
        }
        for batch in new.chunk_by(|one, next| slab_of(one.0) == slab_of(next.0)) {
            let (slots, pages): (Vec<Slot>, Vec<&[u8]>) = batch.iter().copied().unzip();
            let contents = Arc::new(pages.concat());
            self.unwritten.borrow_mut().extend(slots.iter().enumerate().map(|(index, slot)| (*slot, (contents.clone(), index))));
            spawn_local(self.clone().write(slots, &contents));
        }
        Ok(slots)
    }

    fn copies_of(&self, slab: u64) -> Vec<Rc<Place>> {
        self.copies.borrow().get(&slab).cloned().unwrap_or_default()
    }

    /// Writes to each copy of one slab. A copy that fails is dropped unless it is the last, and so is a silent one if another has the pages.
    fn write(self: Rc<Self>, slots: Vec<Slot>, contents: &Arc<Vec<u8>>) -> impl Future<Output = ()> + use<> {
        let slab = slab_of(slots[0]);
        let (mut awaited, (tell, mut told)) = (self.copies_of(slab), mpsc::unbounded_channel());
        let (targets, contents) = (slots.clone(), contents.clone());
        let begin = move |place: Rc<Place>| {
            let (tell, written) = (tell.clone(), place.call(Lane::Write, write_request(&targets), contents.clone()));
            spawn_local(async move { drop(tell.send((written.await.is_some(), place))) });
        };
        awaited.iter().cloned().for_each(&begin);
        async move {
            while !awaited.is_empty() {
                let is_complete = |place: &Rc<Place>| !contains(&awaited, place) && !place.has_ended();
                if awaited.iter().all(|place| place.is_silent()) && self.copies_of(slab).iter().any(is_complete) {
                    awaited.drain(..).for_each(|place| self.drop_copy(slab, &place));
                } else if let Ok(Some((is_written, place))) = timeout(PATIENCE, told.recv()).await {
                    if !is_written {
                        place.note_refusal();
                        if self.is_last_copy(slab, &place) {
                            sleep(REWRITE_PAUSE).await;
                            begin(place);
                            continue;
                        }
                        self.drop_copy(slab, &place);
                    }
                    awaited.retain(|other| !Rc::ptr_eq(other, &place));
                }
            }
            slots.iter().for_each(|slot| drop(self.unwritten.borrow_mut().remove(slot)));
            self.progress.notify_one();
        }
    }

    /// The contents of at most [`MAX_PAGES`] slots, which no sweep frees meanwhile. `None`: one of them is lost.
    pub(crate) fn read(self: &Rc<Self>, lane: Lane, slots: &[Slot]) -> impl Future<Output = Option<Vec<u8>>> + use<> {
        let mut contents = vec![0; slots.len() * PAGE];
        let mut wanted: BTreeMap<u64, (Vec<usize>, Vec<Slot>)> = BTreeMap::new();
        for ((position, slot), page) in slots.iter().enumerate().zip(contents.chunks_mut(PAGE)) {
            match self.unwritten.borrow().get(slot) {
                Some((batch, index)) => page.copy_from_slice(&batch[index * PAGE..][..PAGE]),
                None => {
                    *self.reading.borrow_mut().entry(*slot).or_default() += 1;
                    self.reading_pages.update(|count| count + 1);
                    wanted.entry(slab_of(*slot)).or_default().extend([(position, *slot)]);
                }
            }
        }
        let start = |(positions, slots): (Vec<usize>, Vec<Slot>)| {
            let store = self.clone();
            let reading = async move {
                let pages = store.read_any_copy(lane, &slots).await;
                slots.into_iter().for_each(|slot| store.end_read(slot));
                pages
            };
            (positions, spawn_local(reading))
        };
        let parts: Vec<_> = wanted.into_values().map(start).collect();
        async move {
            for (positions, reading) in parts {
                for (position, page) in positions.into_iter().zip(reading.await.ok()??.chunks(PAGE)) {
                    contents[position * PAGE..][..PAGE].copy_from_slice(page);
                }
            }
            Some(contents)
        }
    }

    fn end_read(&self, slot: Slot) {
        self.reading_pages.update(|count| count - 1);
        let mut reading = self.reading.borrow_mut();
        if let Some(count @ 2..) = reading.remove(&slot) {
            reading.insert(slot, count - 1);
        }
    }

    /// Reads slots of one slab.
    async fn read_any_copy(&self, lane: Lane, slots: &[Slot]) -> Option<Vec<u8>> {
        let hashes: Vec<Hash> = slots.iter().map(|slot| self.table.borrow().hash_at(*slot)).collect::<Option<_>>()?;
        let (slab, mut asked, mut failures, (tell, mut told)) = (slab_of(slots[0]), Vec::new(), 0, mpsc::unbounded_channel());
        loop {
            if let Some(place) = self.fastest_copy(slab, lane, &asked) {
                asked.push(place.clone());
                let (tell, request) = (tell.clone(), Request::Read { slab, pages: slots.iter().copied().map(index_of).collect() });
                spawn_local(async move { drop(tell.send((place.read(lane, request).await, place))) });
            } else if failures == asked.len() {
                return None;
            }
            match timeout(PATIENCE, told.recv()).await {
                Ok(Some((Some(pages), _))) if pages.chunks(PAGE).map(hash).eq(hashes.iter().copied()) => return Some(pages),
                Ok(Some((_, place))) => {
                    failures += 1;
                    // The last copy may still have other pages.
                    if !self.is_last_copy(slab, &place) {
                        self.drop_copy(slab, &place);
                    }
                }
                _ => {}
            }
        }
    }

    fn fastest_copy(&self, slab: u64, lane: Lane, asked: &[Rc<Place>]) -> Option<Rc<Place>> {
        self.reads.update(|count| count + 1);
        let is_trial = self.reads.get().is_multiple_of(TRIAL_READS);
        let time = |place: &Place| if is_trial { Duration::MAX - place.read_time(lane) } else { place.read_time(lane) };
        self.copies_of(slab).into_iter().filter(|place| !contains(asked, place)).min_by_key(|place| (place.is_silent(), time(place)))
    }

    fn is_last_copy(&self, slab: u64, place: &Rc<Place>) -> bool {
        self.copies_of(slab).iter().filter(|other| !other.has_ended()).map(Rc::as_ptr).eq([Rc::as_ptr(place)])
    }

    /// A slab ends with its last copy.
    fn drop_copy(&self, slab: u64, place: &Rc<Place>) {
        let mut all = self.copies.borrow_mut();
        let Some(copies) = all.get_mut(&slab).filter(|copies| contains(copies, place)) else { return };
        copies.retain(|other| !Rc::ptr_eq(other, place));
        self.failed_lenders.borrow_mut().extend(place.node.clone().filter(|_| place.has_ended()));
        place.release(slab);
        if copies.is_empty() {
            all.remove(&slab);
            self.table.borrow_mut().remove_slab(slab);
        }
    }

    /// Frees all slots but `needed` and those in transit. With `shrinks`, empty slabs are given back.
    pub(crate) fn sweep(&self, needed: impl Iterator<Item = Slot>, shrinks: bool) {
        let (unwritten, reading) = (self.unwritten.borrow(), self.reading.borrow());
        let empty = self.table.borrow_mut().sweep(needed.chain(unwritten.keys().chain(reading.keys()).copied()));
        for slab in empty.into_iter().filter(|_| shrinks) {
            self.copies_of(slab).iter().for_each(|place| self.drop_copy(slab, place));
        }
    }
}

fn write_request(slots: &[Slot]) -> Request {
    Request::Write { slab: slab_of(slots[0]), pages: slots.iter().copied().map(index_of).collect() }
}

fn contains(places: &[Rc<Place>], place: &Rc<Place>) -> bool {
    places.iter().any(|other| Rc::ptr_eq(other, place))
}
