//! The pager's loop over all address spaces of its user.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::mpsc::Sender;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_pages::far::Resident;
use mosix_pages::range::{HUGE_BYTES, Range};
use mosix_sys::{procfs, userfaultfd};

use super::SpaceId;
use super::eviction::{Evicted, Evictor};
use super::queue::Queue;
use super::roster::Roster;
use super::space::{Hold, Space};
use super::timing::{Every, Meter};
use crate::headroom::Level;
use crate::store::{Room, Store};
use crate::twin::Twin;

/// Pause before a request is repeated that the kernel has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Maximum of memory for the faults between two measurements.
const STEP_BYTES: u64 = 4 << 20;
/// The time that a process may take to get a twin.
const TWIN_PATIENCE: Duration = Duration::from_secs(3);
/// Far pages return when the node has had plenty of memory for so long.
const CALM: Duration = Duration::from_secs(5);
/// The store is swept when it has this many slots more than twice those that were needed last time.
const SWEEP_SLACK: usize = 8192;

pub(super) struct Spaces {
    pub(super) all: BTreeMap<SpaceId, Space>,
    last_id: SpaceId,
    /// Twins whose address spaces have not been found yet.
    pub(super) new_twins: Vec<Twin>,
    retired: Sender<Twin>,
    pub(super) roster: Roster,
    pub(super) store: Rc<Store>,
    queue: Queue,
    pub(super) meter: Meter,
    timers: Timers,
    /// The used slots after the last sweep.
    needed_slots: usize,
    /// A page should have been evicted, and the store had no room.
    pub(super) is_full: bool,
    /// The processes that have needed a lost page, until they are reported.
    pub(super) lost: Vec<i32>,
}

struct Timers {
    review: Every,
    survey: Every,
    /// Sweeps when the store is full.
    scavenge: Every,
    /// Sweeps when nothing is evicted.
    shrink: Every,
}

/// The result of an attempt to free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Relief {
    Progress,
    Waiting,
    Stuck,
}

impl Spaces {
    pub(super) fn new(roster: Roster, store: Rc<Store>, retired: Sender<Twin>) -> Self {
        let [review, survey, scavenge, shrink] = [10, 250, 20, 5000].map(|ms| Every::new(Duration::from_millis(ms)));
        Self {
            all: BTreeMap::new(),
            last_id: 0,
            new_twins: Vec::new(),
            retired,
            roster,
            store,
            queue: Queue::default(),
            meter: Meter::new(),
            timers: Timers { review, survey, scavenge, shrink },
            needed_slots: 0,
            is_full: false,
            lost: Vec::new(),
        }
    }

    /// Whether there is neither a process nor a loss to report.
    pub(super) fn is_idle(&self) -> bool {
        let roster = self.roster.lock();
        self.all.is_empty() && self.lost.is_empty() && roster.jobs.is_empty() && roster.attached.is_empty()
    }

    /// Ready when an event or a page has arrived.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let has_news =
            self.all.values_mut().fold(false, |any, space| space.poll_events(context) | space.faults.poll_fetches(context) | any);
        if has_news { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Does what is due. Returns the time after which it must be called again at the latest.
    ///
    /// # Errors
    /// Faults cannot be served any more. No address space has been dropped.
    pub(super) fn step(&mut self) -> Result<Duration> {
        let has_events = self.read_events()?;
        std::mem::take(&mut self.new_twins).into_iter().for_each(|twin| self.attach(twin));
        if self.timers.review.is_due() {
            self.review();
        }
        let is_measured = self.meter.update();
        let level = self.meter.headroom.level();
        for (id, space) in self.all.iter_mut().filter(|_| is_measured && level <= Level::Near) {
            space.register_mappings().into_iter().for_each(|range| self.queue.add_new(*id, range));
        }
        for (id, space) in self.all.iter_mut().filter(|(_, space)| space.unfinished_drop.is_present()) {
            space.finish_dropping().into_iter().for_each(|range| self.queue.add_old(*id, range));
        }
        self.serve(level)?;
        let relief = if level <= Level::Short { Some(self.evict()?) } else { None };
        self.roster.lock().is_stuck = relief == Some(Relief::Stuck);
        self.roster.lock().obstructing =
            self.all.values_mut().filter_map(|it| (it.needs_pause() && it.is_identified).then_some(it.pid)).collect();
        self.is_full &= relief.is_some();
        let must_retry = !self.new_twins.is_empty() || self.all.values().any(|space| space.faults.must_retry() || !space.is_current());
        Ok(match relief {
            Some(Relief::Progress) => Duration::ZERO,
            _ if has_events => Duration::ZERO,
            _ if must_retry => RETRY_PAUSE,
            _ => self.meter.headroom.interval(),
        })
    }

    fn add(&mut self, space: Space) -> SpaceId {
        self.last_id += 1;
        self.all.insert(self.last_id, space);
        self.last_id
    }

    fn read_events(&mut self) -> Result<bool> {
        let mut children = Vec::new();
        let result = self.all.values_mut().try_fold(false, |any, space| space.read_events(&mut children).map(|more| any || more));
        for child in children {
            self.add(child);
        }
        Ok(result?)
    }

    fn attach(&mut self, twin: Twin) {
        match self.find_space(&twin).and_then(|id| Ok((id, Resident::of(twin.pid)?))) {
            Ok((id, resident)) => match id.and_then(|id| self.all.get_mut(&id)) {
                Some(space) => {
                    (space.pid, space.is_identified) = (twin.process, true);
                    space.evictor = Some(Evictor::new(twin, resident));
                }
                None => self.new_twins.push(twin),
            },
            Err(error) => {
                tracing::debug!(pid = twin.process, "the process cannot borrow memory: {error:#}");
                let _ = self.retired.send(twin);
            }
        }
    }

    /// The address space of a new twin, which may be known from a fork or an earlier twin. `None`: events must be read first.
    fn find_space(&mut self, twin: &Twin) -> Result<Option<SpaceId>> {
        let mut twins = self.all.values().filter_map(|space| space.evictor.as_ref());
        anyhow::ensure!(!twins.any(|other| mosix_sys::sys::is_same_memory(other.twin.pid, twin.pid)), "it shares its address space");
        // A fork event does not name the child. But a userfaultfd sees any registration in its own address space.
        let (fresh, staging) = (twin.create_userfaultfd()?, twin.staging());
        let orphans = || self.all.iter().filter(|(_, space)| space.evictor.is_none());
        let probe = || orphans().map(|(_, space)| userfaultfd::is_registered(space.uffd(), staging)).collect::<Vec<_>>();
        let with = userfaultfd::trap_missing(fresh.as_fd(), staging, HUGE_BYTES).map(|()| probe())?;
        let without = userfaultfd::unregister(fresh.as_fd(), staging, HUGE_BYTES).map(|()| probe())?;
        let mut is_new = true;
        for ((id, space), answers) in orphans().zip(with.into_iter().zip(without)) {
            match answers {
                (Some(false), _) | (_, Some(true)) => {}
                (Some(true), Some(false))
                    if userfaultfd::is_registered(space.uffd(), staging).is_some() && !userfaultfd::has_ended(space.uffd()) =>
                {
                    return twin.adopt_userfaultfd(space.uffd()).map(|()| Some(*id));
                }
                _ => is_new = false,
            }
        }
        is_new.then(|| Ok(self.add(Space::new(fresh, twin.process)?))).transpose()
    }

    /// Lets go of the processes that have ended, are held, or need no pager at present.
    pub(super) fn review(&mut self) {
        let (is_calm, count) = (self.meter.plenty_for() >= CALM, self.all.len());
        let mut roster = self.roster.lock();
        roster.jobs.retain(|_, job| !(job.is_temporary && is_calm));
        self.all.retain(|_, space| {
            space.hold = space.hold.filter(|_| roster.is_held(space.pid));
            if space.evictor.is_some() || space.hold.is_some() {
                space.orphaned = Instant::now();
            }
            let has_returned = space.far().is_empty() && space.hold.map_or(is_calm && space.is_registered, |hold| hold == Hold::Return);
            let must_end = |evictor: &mut Evictor| has_returned || space.hold.is_some() || evictor.is_broken || !evictor.twin.is_attached();
            if let Some(evictor) = space.evictor.take_if(must_end) {
                let _ = self.retired.send(evictor.twin);
            }
            !has_returned && (space.evictor.is_some() || !userfaultfd::has_ended(space.uffd()))
        });
        drop(roster);
        if self.all.len() < count {
            self.queue.retain(|id| self.all.contains_key(&id));
        }
        if self.timers.shrink.is_due() {
            self.sweep(true);
        }
    }

    fn serve(&mut self, level: Level) -> Result<()> {
        // If nothing can be evicted, the kernel decides.
        let has_room = level > Level::Low || self.roster.lock().is_stuck;
        let (is_calm, mut budget_bytes) = (self.meter.plenty_for() >= CALM, STEP_BYTES);
        for (id, space) in self.all.iter_mut().filter(|(_, space)| space.is_current()) {
            let (pid, hold, lost) = (space.pid, space.hold, space.faults.lost);
            space.place_fetched()?;
            // Nothing can be evicted from a process that waits for its twin.
            let is_orphaned = space.evictor.is_none() && space.orphaned.elapsed() < TWIN_PATIENCE;
            let has_room = if is_orphaned { level > Level::Low } else { has_room };
            let may_grow = |thread| match hold {
                Some(Hold::Export) => level > Level::Short || serves_dump(pid, thread),
                _ => has_room || is_orphaned && is_visit(thread),
            };
            budget_bytes = budget_bytes.saturating_sub(space.serve_faults(&self.store, budget_bytes, may_grow)?);
            if hold.map_or(is_calm, |hold| hold == Hold::Return && level > Level::Short) {
                space.refill(&self.store);
            }
            for range in space.faults.placed.drain(..) {
                self.meter.note_change(range.bytes());
                self.queue.add_new(*id, range);
            }
            self.lost.extend((lost == 0 && space.faults.lost > 0).then_some(pid));
        }
        Ok(())
    }

    /// Evicts one window.
    fn evict(&mut self) -> Result<Relief> {
        let is_wasteful = self.store.used_slots() > 2 * self.needed_slots + SWEEP_SLACK;
        if is_wasteful || self.store.room() == Room::None && self.timers.scavenge.is_due() {
            self.sweep(false);
        }
        self.is_full = self.store.room() == Room::None;
        match self.store.room() {
            Room::Now => {}
            Room::Soon => return Ok(Relief::Waiting),
            Room::None => return Ok(Relief::Stuck),
        }
        let Some((id, start)) = self.queue.pop().or_else(|| self.survey().then(|| self.queue.pop())?) else {
            return Ok(if self.all.values().any(|space| space.unfinished_drop.is_present()) { Relief::Waiting } else { Relief::Stuck });
        };
        let evicted = self.all.get_mut(&id).map_or(Ok(Evicted::Nothing), |space| space.evict(start, &self.store))?;
        if evicted != Evicted::Nothing {
            self.meter.note_change(HUGE_BYTES);
            self.timers.shrink.postpone();
        }
        if evicted == Evicted::Later {
            self.queue.add_new(id, Range::new(start, start + HUGE_BYTES));
            return Ok(Relief::Waiting);
        }
        Ok(Relief::Progress)
    }

    /// Queues the pages that could not be evicted in their turn. Returns false if that was done a moment ago.
    fn survey(&mut self) -> bool {
        let is_due = self.timers.survey.is_due();
        for (id, space) in self.all.iter_mut().filter(|_| is_due) {
            space.survey().into_iter().for_each(|range| self.queue.add_old(*id, range));
        }
        is_due
    }

    fn sweep(&mut self, shrinks: bool) {
        self.store.sweep(self.all.values().flat_map(Space::needed_slots), shrinks);
        self.needed_slots = self.store.used_slots();
    }
}

/// Whether a fault in the process `pid` is another program's, or one without which a tracer cannot stop it.
fn serves_dump(pid: i32, thread: i32) -> bool {
    !procfs::text(pid, &format!("task/{thread}/status")).is_ok_and(|status| procfs::number(&status, "TracerPid") == Some(0))
}

/// Whether a fault is one without which our tracer cannot give a process its twin.
fn is_visit(thread: i32) -> bool {
    procfs::status(thread).is_ok_and(|status| status.tracer != 0)
        || procfs::threads(std::process::id().cast_signed()).is_ok_and(|own| own.contains(&thread))
}
