//! Finds places for new slabs, and replaces the copies on lenders that have ended, are silent, or want their memory back.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use tokio::runtime::{Builder, Handle};
use tokio::time::sleep;

use super::disk::Disk;
use super::place::Place;
use super::{Slot, Store, contains, link, write_request};
use crate::node::Node;
use crate::wire::{Lane, MAX_PAGES};

/// Free slots that are kept ready while pages are evicted.
pub(super) const SPARE_SLOTS: usize = 3 * MAX_PAGES;
const COPIES: usize = 2;
const INTERVAL: Duration = Duration::from_millis(100);
/// A pager connects to so many of the lenders that offer most, and keeps at most [`MAX_PLACES`].
const WANTED_LENDERS: usize = 4;
const MAX_PLACES: usize = 64;

/// Opens connections to lenders. Their thread keeps the link busy while the pager evicts.
pub(crate) struct Lenders {
    node: Node,
    thread: Handle,
}

impl Lenders {
    pub(crate) fn start(node: Node) -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let thread = runtime.handle().clone();
        std::thread::Builder::new().name("lenders".into()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(Self { node, thread })
    }

    /// Makes the first of these nodes places of `store`.
    pub(crate) fn connect(&self, store: &Store, names: Vec<String>) {
        let mut places = store.places.borrow_mut();
        places.retain(|place| !place.has_ended());
        for name in names.into_iter().take(WANTED_LENDERS) {
            if places.len() < MAX_PLACES && places.iter().all(|place| place.node.as_ref() != Some(&name)) {
                let (place, lanes) = Place::new(Some(name.clone()));
                self.thread.spawn(link::run(self.node.tls(), name, self.node.config.connect_timeout(), lanes));
                places.push(place);
            }
        }
    }
}

/// Whether pages in these places survive the loss of any other node.
fn is_safe(copies: &[Rc<Place>]) -> bool {
    copies.len() >= COPIES || copies.iter().any(|place| place.is_disk())
}

impl Store {
    /// Makes a file in `dir` a place.
    pub(crate) fn add_disk(&self, dir: &Path, limit_bytes: u64) -> Result<()> {
        let (disk, (place, lanes)) = (Disk::open(dir, limit_bytes)?, Place::new(None));
        disk.serve(lanes)?;
        self.places.borrow_mut().push(place);
        Ok(())
    }

    /// Reserves a slab in one more place. The disk is the first choice: it halves the traffic, and outlasts any number of lenders.
    async fn reserve(&self, slab: u64, copies: &[Rc<Place>]) -> Option<Rc<Place>> {
        let mut places: Vec<_> =
            self.places.borrow().iter().filter(|place| place.may_have_room() && !contains(copies, place)).cloned().collect();
        let turn = slab as usize % places.len().max(1);
        places.rotate_left(turn);
        places.sort_by_key(|place| !place.is_disk());
        for place in places {
            if place.reserve(slab).await {
                return Some(place);
            }
        }
        None
    }

    /// Adds slabs on demand.
    pub(super) async fn grow(self: Rc<Self>) {
        for slab in 0.. {
            self.needs_slab.notified().await;
            if self.table.borrow().free_slots() >= SPARE_SLOTS {
                continue;
            }
            let mut copies = Vec::new();
            while copies.len() < COPIES
                && let Some(place) = self.reserve(slab, &copies).await
            {
                copies.push(place);
            }
            // In an outage the process waits for room, which is better than the OOM killer.
            let is_outage = self.places.borrow().iter().any(|place| place.is_silent() && !place.has_ended());
            self.is_full.set(!is_safe(&copies) && !is_outage);
            self.progress.notify_one();
            if is_safe(&copies) {
                self.copies.borrow_mut().insert(slab, copies);
                self.table.borrow_mut().add_slab(slab);
            } else {
                copies.iter().for_each(|place| place.release(slab));
                sleep(INTERVAL).await;
            }
        }
    }

    /// Keeps two reliable copies of each slab, as far as there is room.
    pub(super) async fn repair(self: Rc<Self>) {
        loop {
            sleep(INTERVAL).await;
            let is_whole = |copies: &[Rc<Place>]| copies.len() == COPIES && copies.iter().all(|place| place.is_reliable());
            let slabs: Vec<u64> = self.copies.borrow().iter().filter(|(_, copies)| !is_whole(copies)).map(|(slab, _)| *slab).collect();
            for slab in slabs {
                self.repair_slab(slab).await;
            }
        }
    }

    async fn repair_slab(self: &Rc<Self>, slab: u64) {
        self.copies_of(slab).iter().filter(|place| place.has_ended()).for_each(|place| self.drop_copy(slab, place));
        let copies = self.copies_of(slab);
        if copies.iter().filter(|place| place.is_reliable()).count() < COPIES
            && copies.iter().any(|place| !place.is_silent())
            && let Some(place) = self.reserve(slab, &copies).await
        {
            let slots = self.table.borrow_mut().freeze(slab);
            let copied = self.copy(&slots, &place).await;
            match self.copies.borrow_mut().get_mut(&slab).zip(copied) {
                Some((copies, ())) => copies.push(place),
                None => place.release(slab),
            }
            self.table.borrow_mut().thaw();
            self.progress.notify_one();
        }
        let (mut kept, mut others): (Vec<_>, Vec<_>) = self.copies_of(slab).into_iter().partition(|place| place.is_reliable());
        others.extend(kept.drain(kept.len().min(COPIES)..));
        // A silent lender may return, so it keeps its copy until that is replaced.
        others.retain(|place| if place.is_silent() { kept.len() == COPIES } else { is_safe(&kept) });
        others.iter().for_each(|place| self.drop_copy(slab, place));
    }

    async fn copy(self: &Rc<Self>, slots: &[Slot], to: &Place) -> Option<()> {
        for slots in slots.chunks(MAX_PAGES) {
            let contents = self.read(Lane::ReadAhead, slots).await?;
            let written = to.unless_silent(to.call(Lane::Write, write_request(slots), contents.into())).await;
            written.ok_or_else(|| to.note_refusal()).ok()?;
        }
        Some(())
    }
}
