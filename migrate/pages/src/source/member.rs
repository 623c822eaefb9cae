//! One process of the group.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use mosix_sys::procfs::Stat;

use super::batch::{Job, Known, Reader};
use super::kin::Parent;
use super::{Outlet, RoundFigures, SourceError, deferral};
use crate::far::FarPages;
use crate::ledger::{Ledger, Plan, Planned};
use crate::pagemap::Pagemap;
use crate::range::{PAGE_BYTES, Range, RangeMap, RangeSet};
use crate::track::paged::Paged;
use crate::track::{self, Area, Found, Kind, Take, Tracker};
use crate::vma::{self, Class, Vma};
use crate::window::{Dest, Shape, Window, choose};
use crate::wire::Run;

/// How often tracking is started anew in a process that changes its program.
const MAX_RESTARTS: u32 = 3;
/// What goes to the store and is larger is not looked at once more after the dump, unless it is code.
const MOST_AGAIN_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(super) struct Member {
    pub(super) pid: i32,
    /// As it knows itself: in the namespace where it runs.
    pub(super) own_pid: i32,
    /// Its parent, when it was looked at last.
    pub(super) ppid: i32,
    pub(super) process: u16,
    pub(super) announced: bool,
    /// Start time: tells it from a later process of the same number.
    born: u64,
    forced: Option<Kind>,
    take: Option<Take>,
    far: Option<Arc<dyn FarPages>>,
    tracker: Box<dyn Tracker>,
    restarts: u32,
    ledger: Ledger,
    windows: Vec<Window>,
    /// Mappings that are mostly its parent's, and so have no window.
    heirlooms: Vec<Range>,
    /// Pages of the last look that are its parent's.
    common: RangeSet,
    vmas: Vec<Vma>,
    /// `VmLck` when their flags were read.
    locked_kib: u64,
    plan: Plan,
    /// Hashes of what was sent, if that is how changes are found.
    hashes: Option<Mutex<BTreeMap<u64, u128>>>,
    vdso_sent: Option<Range>,
    /// In the end: all pages with contents, in order.
    present: Vec<Run>,
    /// Pages with contents that are not sent, and not in that list.
    deferred: RangeMap<Dest>,
}

impl Member {
    pub(super) fn start(
        pid: i32,
        process: u16,
        forced: Option<Kind>,
        take: Option<Take>,
        far: Option<Arc<dyn FarPages>>,
    ) -> Result<Member, SourceError> {
        let (born, ppid) = born(pid).ok_or(SourceError::Gone { pid })?;
        let tracker = match &far {
            Some(far) => Paged::start(pid, far.clone()).map(|tracker| Box::new(tracker) as Box<dyn Tracker>),
            None => track::start(pid, forced, take),
        };
        let tracker = tracker.map_err(failed(pid, "cannot be tracked"))?;
        let hashes = tracker.kind().compares().then(Mutex::default);
        Ok(Member {
            pid,
            own_pid: mosix_sys::procfs::innermost_pid(pid).unwrap_or(pid),
            ppid,
            process,
            announced: false,
            born,
            forced,
            take,
            far,
            tracker,
            restarts: 0,
            ledger: Ledger::default(),
            windows: Vec::new(),
            heirlooms: Vec::new(),
            common: RangeSet::default(),
            vmas: Vec::new(),
            locked_kib: 0,
            plan: Plan::default(),
            hashes,
            vdso_sent: None,
            present: Vec::new(),
            deferred: RangeMap::default(),
        })
    }

    pub(super) fn kind(&self) -> Kind {
        self.tracker.kind()
    }

    pub(super) fn vmas(&self) -> &[Vma] {
        &self.vmas
    }

    /// All of whose pages are listed in the end, and nobody else need look at them.
    pub(super) fn claims(&self) -> Vec<Range> {
        self.windows.iter().map(|window| window.range).chain(self.heirlooms.iter().copied()).collect()
    }

    pub(super) fn as_parent(&self) -> Parent<'_> {
        Parent { pid: self.pid, vmas: &self.vmas }
    }

    /// Forked after the last round: it has its parent's mappings, so their flags are known.
    pub(super) fn knows(&mut self, parent: &[Vma]) {
        self.vmas = parent.to_vec();
    }

    pub(super) fn is_alive(&self) -> bool {
        born(self.pid).is_some_and(|(born, _)| born == self.born)
    }

    /// Reads the mappings and announces windows for those that have none. Tells whether there were any.
    pub(super) fn look<W: Write + Send>(
        &mut self,
        shape: &Shape,
        parent: Option<Parent<'_>>,
        out: &mut Outlet<W>,
    ) -> Result<bool, SourceError> {
        self.check_alive()?;
        if self.tracker.is_blind() && self.restarts < MAX_RESTARTS {
            self.restarts += 1;
            self.tracker = track::start(self.pid, self.forced, self.take).map_err(failed(self.pid, "cannot be tracked any more"))?;
            self.hashes = self.tracker.kind().compares().then(Mutex::default);
            self.ledger.clear();
            self.vmas.clear(); // another program: nothing is known of its flags
        }
        self.read_mappings()?;
        self.heirlooms = parent.map(|parent| parent.heirlooms(self.pid, &self.vmas, &self.windows, shape.min_bytes)).unwrap_or_default();
        let others = self.heirlooms.iter().map(|range| Window { id: 0, range: *range, no_reserve: false });
        let mut taken: Vec<Window> = self.windows.iter().copied().chain(others).collect();
        taken.sort_by_key(|window| window.range);
        let new = choose(&self.vmas, &taken, shape);
        new.iter().try_for_each(|window| out.first().window(self.process, window)).map_err(SourceError::Link)?;
        self.windows.extend_from_slice(&new);
        self.windows.sort_by_key(|window| window.range);
        Ok(!new.is_empty())
    }

    /// Reads the mappings of the stopped process. `true`: it needed the dear way.
    pub(super) fn look_frozen(&mut self) -> Result<bool, SourceError> {
        self.check_alive()?;
        self.read_mappings()
    }

    /// Reads the mappings the cheap way, if all flags are known from before; else the dear way (`true`).
    fn read_mappings(&mut self) -> Result<bool, SourceError> {
        // before the mappings: what is locked in between shows as a difference the next time
        let locked = vma::locked_kib(self.pid).map_err(failed(self.pid, "reading its status"))?;
        // It is on its way out, and has no memory any more.
        let locked = locked.ok_or(SourceError::Gone { pid: self.pid })?;
        let mut vmas = vma::read_maps(self.pid).map_err(failed(self.pid, "reading its mappings"))?;
        let known = locked == self.locked_kib && vma::with_known_flags(&mut vmas, &self.vmas);
        if !known {
            self.locked_kib = locked;
            vmas = vma::read_smaps(self.pid).map_err(failed(self.pid, "reading its mappings"))?;
        }
        self.vmas = vmas;
        Ok(!known)
    }

    /// What is to be sent in a round.
    pub(super) fn changes(&mut self, parent: Option<Parent<'_>>, figures: &mut RoundFigures) -> Result<Vec<Job>, SourceError> {
        self.make_plan(figures);
        let areas = self.areas(parent, &self.plan.areas.clone());
        let ranges = self.tracker.round(&areas).map_err(failed(self.pid, "finding changed pages"))?;
        self.ledger.report(&ranges);
        figures.changed_bytes += ranges.iter().map(|range| range.bytes()).sum::<u64>();
        let mut jobs = self.vdso();
        let places = self.ledger.places();
        jobs.extend(ranges.into_iter().flat_map(|range| places.within(range)).map(|(range, dest)| Run { range, dest }));
        Ok(jobs)
    }

    /// What is to be sent in the freeze, and which pages there are.
    pub(super) fn last_changes(&mut self, parent: Option<Parent<'_>>, figures: &mut RoundFigures) -> Result<Vec<Job>, SourceError> {
        self.make_plan(figures);
        let areas = self.areas(parent, &self.plan.areas.clone());
        let found = self.tracker.last(&areas, self.ledger.reported()).map_err(failed(self.pid, "finding changed pages"))?;
        let mut jobs = self.vdso();
        self.present.clear();
        jobs.extend(self.take(found, figures));
        Ok(joined(jobs))
    }

    /// Once more what goes to the store, and all code: CRIU writes a system call into the first code it finds, even into code in a window, and puts
    /// back what was there. The last look may have come in between.
    pub(super) fn changes_by_dump(&mut self, parent: Option<Parent<'_>>, figures: &mut RoundFigures) -> Result<Vec<Job>, SourceError> {
        self.check_alive()?;
        // There are few, of perhaps thousands of mappings.
        let code: Vec<Range> = self.vmas.iter().filter(|vma| vma.exec).map(|vma| vma.range).collect();
        let is_code = |range: Range| code.iter().any(|code| code.overlap(range).is_some());
        let is_small = |planned: &Planned| planned.dest == Dest::Store && planned.area.range.bytes() <= MOST_AGAIN_BYTES;
        let again = self.plan.areas.iter().filter(|planned| is_small(planned) || is_code(planned.area.range));
        let again: Vec<Planned> = again.copied().collect();
        let mut present: RangeMap<Dest> = RangeMap::default();
        self.present.iter().for_each(|run| present.insert(run.range, run.dest));
        again.iter().map(|planned| planned.area.range).chain(self.vdso_sent).for_each(|range| present.remove(range));
        self.present = present.iter().map(|(range, dest)| Run { range, dest }).collect();
        // What was its parent's until now may not be any more.
        again.iter().for_each(|planned| self.ledger.deliver(planned));
        let areas = self.areas(parent, &again);
        let found = self.tracker.last(&areas, self.ledger.reported()).map_err(failed(self.pid, "finding changed pages"))?;
        let jobs = self.take(found, figures);
        if self.deferred.is_empty() {
            return Ok(jobs);
        }
        let deferred = self.deferred();
        self.present = deferral::split(&self.present, &deferred).1;
        Ok(deferral::split(&jobs, &deferred).1)
    }

    /// Its pages that are its parent's.
    pub(super) fn common(&self) -> &RangeSet {
        &self.common
    }

    /// Counts `areas` as not sent. Returns where the receiver may have pages of them.
    pub(super) fn withdraw(&mut self, areas: &RangeSet) -> Vec<Run> {
        let places = self.ledger.places();
        let runs = areas.iter().flat_map(|(range, ())| places.within(range)).map(|(range, dest)| Run { range, dest }).collect();
        areas.iter().for_each(|(range, ())| self.ledger.forget(range));
        runs
    }

    /// Takes the pages in `areas` out of the list of all pages. Returns the rest of `jobs`.
    pub(super) fn defer(&mut self, areas: &RangeSet, jobs: &[Job]) -> Vec<Job> {
        let (inside, outside) = deferral::split(&self.present, areas);
        let (inherited, own): (Vec<Run>, Vec<Run>) = inside.into_iter().partition(|run| run.dest == Dest::Parent);
        own.into_iter().for_each(|run| self.deferred.insert(run.range, run.dest));
        self.present = joined([outside, inherited].concat());
        deferral::split(jobs, areas).1
    }

    /// Puts the deferred pages at these addresses back into the list of all pages. Returns them, since they must be sent.
    pub(super) fn undefer(&mut self, addresses: &[u64]) -> Vec<Job> {
        let mut jobs = Vec::new();
        for page in addresses.iter().map(|address| address / PAGE_BYTES * PAGE_BYTES) {
            let range = Range::new(page, page.saturating_add(PAGE_BYTES));
            jobs.extend(self.deferred.within(range).map(|(range, dest)| Run { range, dest }));
            self.deferred.remove(range);
        }
        self.present = joined([self.present.as_slice(), &jobs].concat());
        jobs
    }

    pub(super) fn deferred(&self) -> RangeSet {
        self.deferred.iter().map(|(range, _)| range).collect()
    }

    /// What the tracker is to look at: the planned areas but for what is the parent's, which does not count as delivered.
    fn areas(&mut self, parent: Option<Parent<'_>>, planned: &[Planned]) -> Vec<Area> {
        let to_store = planned.iter().filter(|planned| planned.dest == Dest::Store).map(|planned| planned.area.range);
        self.common = parent.map(|parent| parent.common(self.pid, &self.vmas, to_store)).unwrap_or_default();
        self.common.iter().for_each(|(range, ())| self.ledger.forget(range));
        let own = |planned: &Planned| {
            let area = planned.area;
            self.common.outside(area.range).map(|range| Area { range, ..area }).collect::<Vec<_>>()
        };
        planned.iter().flat_map(own).collect()
    }

    /// Adds what was found, what is the parent's, and the vdso, to the list of all pages; what of it is to be sent.
    fn take(&mut self, found: Vec<Found>, figures: &mut RoundFigures) -> Vec<Job> {
        let places = self.ledger.places();
        let mut jobs = Vec::new();
        for Found { range, changed } in found {
            let runs = places.within(range).map(|(range, dest)| Run { range, dest });
            let before = self.present.len();
            self.present.extend(runs);
            if changed {
                jobs.extend_from_slice(self.present.get(before..).unwrap_or_default());
            }
        }
        figures.changed_bytes += jobs.iter().map(|job| job.range.bytes()).sum::<u64>();
        self.present.extend(self.common.iter().map(|(range, ())| Run { range, dest: Dest::Parent }));
        self.present.extend(self.vdso_sent.map(|range| Run { range, dest: Dest::Store }));
        self.present = joined(std::mem::take(&mut self.present));
        joined(jobs)
    }

    fn make_plan(&mut self, figures: &mut RoundFigures) {
        self.plan = self.ledger.plan(&self.vmas, &self.windows);
        figures.moved_bytes += self.plan.moved_bytes;
        if let Some(hashes) = &mut self.hashes {
            let hashes = hashes.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner);
            let known = self.plan.areas.iter().filter(|planned| !planned.area.whole);
            let mut kept = BTreeMap::new();
            // not where they are out of date: changes there were sent without being hashed
            let mut stale = RangeSet::default();
            self.tracker.exact().iter().for_each(|range| stale.add(*range));
            known.flat_map(|planned| stale.outside(planned.area.range)).for_each(|range| {
                kept.extend(hashes.range(range.start..range.end).map(|(address, hash)| (*address, *hash)));
            });
            *hashes = kept;
        }
    }

    /// The vdso never changes: it is sent once, and again if it was moved.
    fn vdso(&mut self) -> Vec<Job> {
        let vdso = self.vmas.iter().find(|vma| vma.class() == Class::Vdso).map(|vma| vma.range);
        let new = vdso.filter(|_| vdso != self.vdso_sent);
        self.vdso_sent = vdso;
        new.into_iter().map(|range| Run { range, dest: Dest::Store }).collect()
    }

    /// `gently`: it has parents or children in the group.
    pub(super) fn reader<'a>(&'a self, known: &'a Known, gently: bool) -> Reader<'a> {
        Reader {
            pid: self.pid,
            process: self.process,
            hashes: self.hashes.as_ref(),
            exact: self.tracker.exact(),
            known,
            gently,
            far: self.far.as_deref(),
        }
    }

    /// Takes back what could not be read; how many pages.
    pub(super) fn forget(&mut self, lost: &[Range]) -> u64 {
        for range in lost {
            self.ledger.forget(*range);
            if self.vdso_sent.is_some_and(|vdso| vdso.overlap(*range).is_some()) {
                self.vdso_sent = None;
            }
        }
        lost.iter().map(|range| range.pages()).sum()
    }

    /// Drops the pages of the stopped process that could not be read. That is an error unless they have no contents (guard pages, which older
    /// kernels do not tell from swapped ones), or lack `PROT_READ`: CRIU dumps those itself, and a scan can see them while CRIU has made them readable.
    pub(super) fn drop_unreadable(&mut self, unreadable: &[Range]) -> Result<(), SourceError> {
        if unreadable.is_empty() {
            return Ok(());
        }
        let pagemap = Pagemap::open(self.pid).map_err(failed(self.pid, "opening its page map"))?;
        let vmas = vma::read_maps(self.pid).map_err(failed(self.pid, "reading its mappings"))?;
        let protected: RangeSet = vmas.iter().filter(|vma| vma.class() == Class::Unreadable).map(|vma| vma.range).collect();
        let mut present: RangeMap<Dest> = RangeMap::default();
        self.present.iter().for_each(|run| present.insert(run.range, run.dest));
        for range in unreadable {
            // The page map does not list far pages.
            let mut there = self.far.is_some();
            pagemap.entries(*range, &mut |_, entry| there |= entry.present()).map_err(failed(self.pid, "reading its page map"))?;
            if there && protected.outside(*range).next().is_some() {
                return Err(failed(self.pid, "reading its memory")(io::ErrorKind::UnexpectedEof.into()));
            }
            present.remove(*range);
        }
        self.present = present.iter().map(|(range, dest)| Run { range, dest }).collect();
        Ok(())
    }

    pub(super) fn pages(&self) -> &[Run] {
        &self.present
    }

    fn check_alive(&mut self) -> Result<(), SourceError> {
        match born(self.pid) {
            Some((born, ppid)) if born == self.born => {
                self.ppid = ppid;
                Ok(())
            }
            _ => Err(SourceError::Gone { pid: self.pid }),
        }
    }
}

/// In order of address, neighbours as one.
fn joined(mut runs: Vec<Run>) -> Vec<Run> {
    runs.sort_unstable_by_key(|run| run.range);
    let mut joined: Vec<Run> = Vec::new();
    for run in runs {
        match joined.last_mut() {
            Some(last) if last.range.end == run.range.start && last.dest == run.dest => last.range.end = run.range.end,
            _ => joined.push(run),
        }
    }
    joined
}

/// Whether it has ended, or is about to and has no memory any more.
pub(super) fn has_ended(pid: i32) -> bool {
    born(pid).is_none()
}

/// When a process was started, in clock ticks, and its parent. `None`: it has ended.
fn born(pid: i32) -> Option<(u64, i32)> {
    let stat = Stat::read(pid).ok().filter(|stat| !stat.is_exiting())?;
    stat.start_ticks().zip(stat.ppid())
}

fn failed(pid: i32, doing: &'static str) -> impl FnOnce(io::Error) -> SourceError {
    move |source| match source.raw_os_error() {
        // The second is what its files in /proc say.
        Some(libc::ESRCH | libc::ENOENT) => SourceError::Gone { pid },
        // Others may have put it into words.
        _ if born(pid).is_none() => SourceError::Gone { pid },
        _ => SourceError::Process { pid, doing, source },
    }
}
