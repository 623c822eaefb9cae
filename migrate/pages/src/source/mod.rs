//! The source: follows the memory of running processes and sends it, round by round.
//!
//! ```text
//! start ── round ── round ── … ── freeze_round ── after_dump ── drop
//!          while they run          while they stand still
//! ```
//!
//! A *round* of a process: read its mappings; announce windows for what has none; plan (module `ledger`); leave out what it still shares with its
//! parent (module `kin`); ask the tracker what changed; read and send it; forget what could not be read, so that it is sent in full next time. New mappings,
//! and processes that join with [`Source::follow`], count as changed. The *freeze round* also sends the list of all pages with contents.
//!
//! For a post-copy, a round can end early ([`Source::round_until`]), and the freeze round can leave pages out ([`Source::defer_beyond`]).
//!
//! Nothing here stops, freezes or harms a process. Dropping the source at any time undoes everything; it takes the kernel 60 to
//! 110 ms per GiB to take the write protection off, so drop it after the thaw.

mod batch;
mod courtesy;
mod deferral;
mod dense;
mod forecast;
mod kin;
mod member;
mod outlet;
mod rewrites;
mod segment;

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

pub use batch::Known;
use courtesy::Courtesy;
pub use courtesy::LONGEST;
pub use deferral::LOWEST_DEFERRED;
use dense::dense;
use forecast::Forecast;
use kin::Parent;
use member::Member;
pub use outlet::{Outlet, OutletOptions};
pub use rewrites::Rewrites;
use rewrites::Sample;
use segment::Segments;

use crate::far::FarProcesses;
use crate::postcopy::Outlook;
use crate::range::{Range, RangeSet};
use crate::track::{Kind, Take};
use crate::window::Shape;
use crate::wire::{Counters, Kind as Mark, Run};

/// Most processes of a move: their numbers have 16 bits, and no group is so large.
pub const MAX_PROCESSES: usize = u16::MAX as usize;

/// How a source works.
#[derive(Debug, Clone)]
pub struct Options {
    /// The way of tracking; `None`: the best that works.
    pub track: Option<Kind>,
    /// Who gets userfaultfds; `None`: this process does.
    pub take: Option<Take>,
    /// Of what shape windows are.
    pub shape: Shape,
    /// Pages the receiver has of an earlier visit.
    pub known: Known,
    /// The restorer can have processes inherit what they share with their parents: that is not sent.
    pub inherit: bool,
    /// Part of the time that is spent on sending in the first round as long as the process waits for a CPU which only the sender takes from it;
    /// 1: all of it, at once. For [`LONGEST`] at most.
    pub share: f64,
}

impl Default for Options {
    fn default() -> Options {
        Options { track: None, take: None, shape: Shape::default(), known: Known::default(), inherit: false, share: 1.0 }
    }
}

/// Why pages could not be followed or sent.
///
/// Effect on state: the processes are as before. After an error of a round the move should be given up.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The process has ended, or another one has its number now.
    #[error("process {pid} has ended")]
    Gone {
        /// The process.
        pid: i32,
    },
    /// One process too many.
    #[error("more than {MAX_PROCESSES} processes cannot move together")]
    TooMany,
    /// It cannot be followed.
    #[error("process {pid}: {doing}: {source}")]
    Process {
        /// The process.
        pid: i32,
        /// What was to be done.
        doing: &'static str,
        /// What the kernel said.
        r#source: io::Error,
    },
    /// Shared memory cannot be read.
    #[error("shared memory {name}: {source}")]
    Shared {
        /// Its name in `/proc/PID/maps`.
        name: String,
        /// What the kernel said.
        r#source: io::Error,
    },
    /// The link to the receiver failed.
    #[error("sending pages: {0}")]
    Link(io::Error),
}

/// Figures of a round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoundFigures {
    /// Memory that may have changed, bytes. If contents decide, that is all there is.
    pub changed_bytes: u64,
    /// Part of it that had been sent before, but to another place.
    pub moved_bytes: u64,
    /// Pages that vanished while they were read, or that a cutoff has skipped.
    pub lost_pages: u64,
    /// What went over the streams.
    pub sent: Counters,
    /// Reading mappings and finding changes.
    pub scan: Duration,
    /// Reading pages and sending them, without the pauses in which the sender gave way.
    pub send: Duration,
    /// All of it.
    pub total: Duration,
    /// The freeze had to read `smaps` (13 ms/GiB), because a mapping was new.
    pub slow_maps: bool,
}

impl RoundFigures {
    /// What [`crate::precopy`] wants to know.
    pub fn as_round(&self) -> crate::precopy::Round {
        // not `changed_bytes`: if contents decide, that is everything
        let pages = self.sent.pages + self.sent.zero_pages + self.sent.same_pages;
        crate::precopy::Round { bytes: pages * crate::range::PAGE_BYTES, duration: self.total }
    }
}

/// A process at the end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinalProcess {
    /// Its pid as given.
    pub pid: i32,
    /// The pid by which it knows itself.
    pub own_pid: i32,
    /// Its number in the move.
    pub process: u16,
    /// All its pages with contents, in order, and where they went. For CRIU's `pagemap-PID.img`.
    pub pages: Vec<Run>,
}

/// A shared segment of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinalSegment {
    /// Its number in the move.
    pub id: u32,
    /// Device and inode as in `/proc/PID/maps`.
    pub key: (String, u64),
    /// Its length.
    pub bytes: u64,
}

/// What the freeze round found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Final {
    /// Every process that is left.
    pub processes: Vec<FinalProcess>,
    /// Every shared segment.
    pub segments: Vec<FinalSegment>,
    /// Figures.
    pub figures: RoundFigures,
}

/// The pages of a process that the freeze round has left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deferred {
    /// Its pid as given.
    pub pid: i32,
    /// The pid by which it knows itself.
    pub own_pid: i32,
    /// The pages.
    pub pages: RangeSet,
    /// One range for each mapping, which contains all its deferred pages.
    pub extents: Vec<Range>,
}

/// Decides whether a round ends early.
#[derive(Clone, Copy)]
pub struct Cutoff<'a> {
    /// The time that pages may take in the freeze.
    pub limit: Duration,
    /// Called after each batch of pages. Once it has returned true, only pages that cannot be deferred are sent.
    pub is_reached: &'a (dyn Fn(&Outlook) -> bool + Sync),
}

/// Follows the memory of a group of processes.
#[derive(Debug)]
pub struct Source {
    options: Options,
    far: FarProcesses,
    members: Vec<Member>,
    segments: Segments,
    next_process: u16,
    /// Number of the next round's end on the wire.
    next_mark: u32,
    gone: Vec<u16>,
    /// How much of the last round could have been deferred.
    deferrable_bytes: u64,
    /// The freeze round defers pages if it has more than this.
    max_frozen_bytes: Option<u64>,
}

impl Source {
    /// Starts to follow processes, parents before their children. Each is stopped for about 100 us. If some have `far`
    /// pages, no page may be deferred.
    ///
    /// # Errors
    /// The first process that cannot be followed, or the first of all has ended. All are as before.
    pub fn start(pids: &[i32], options: Options, far: FarProcesses) -> Result<Source, SourceError> {
        let mut source = Source {
            options,
            far,
            members: Vec::new(),
            segments: Segments::default(),
            next_process: 0,
            next_mark: 0,
            gone: Vec::new(),
            deferrable_bytes: 0,
            max_frozen_bytes: None,
        };
        source.follow(pids)?;
        Ok(source)
    }

    /// Sets which processes belong to the group now, parents before their children. New ones are sent in full in the next round, but for what they share
    /// with their parents. Any but the first may have ended.
    ///
    /// # Errors
    /// The first process that cannot be followed; the group is as before then, but for those that have ended.
    pub fn follow(&mut self, pids: &[i32]) -> Result<(), SourceError> {
        self.join(pids, self.options.track)
    }

    /// The same before the freeze round, for processes that stand still and may be traced by somebody: nothing is done to new ones.
    ///
    /// # Errors
    /// As [`Source::follow`].
    pub fn follow_still(&mut self, pids: &[i32]) -> Result<(), SourceError> {
        self.join(pids, Some(Kind::Content))
    }

    fn join(&mut self, pids: &[i32], track: Option<Kind>) -> Result<(), SourceError> {
        let (stay, gone): (Vec<Member>, Vec<Member>) =
            std::mem::take(&mut self.members).into_iter().partition(|m| pids.contains(&m.pid) && m.is_alive());
        self.members = stay;
        self.gone.extend(gone.iter().filter(|member| member.announced).map(|member| member.process));
        let known = self.members.len();
        for pid in pids {
            if self.members.iter().any(|member| member.pid == *pid) {
                continue;
            }
            let result = if self.members.len() >= MAX_PROCESSES || self.next_process == u16::MAX {
                Err(SourceError::TooMany)
            } else {
                // One that is traced, as stubs are, cannot be visited, unless its tracer lends it.
                let is_traced =
                    mosix_sys::procfs::status(*pid).is_ok_and(|it| it.tracer != 0 && !mosix_sys::guest_tracer::is_one(it.tracer));
                let track = if is_traced { Some(Kind::Content) } else { track };
                Member::start(*pid, self.next_process, track, self.options.take, self.far.get(pid).cloned())
            };
            match result {
                Ok(mut member) => {
                    if let Some(parent) = self.members.iter().find(|other| other.pid == member.ppid) {
                        member.knows(parent.vmas());
                    }
                    self.members.push(member);
                    self.next_process += 1;
                }
                // Ended meanwhile, by whatever error that showed.
                Err(error) if !self.members.is_empty() && (matches!(error, SourceError::Gone { .. }) || member::has_ended(*pid)) => {}
                Err(error) => {
                    self.members.truncate(known);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// The processes that are followed, by their pids as given and as they know themselves.
    pub fn members(&self) -> impl Iterator<Item = (i32, i32)> + '_ {
        self.members.iter().map(|member| (member.pid, member.own_pid))
    }

    /// Memory of a process whose pages will all be in the final list, as far as it is private, anonymous and readable: nobody else need look at it.
    pub fn claims(&self, pid: i32) -> Vec<Range> {
        self.members.iter().find(|member| member.pid == pid).map(Member::claims).unwrap_or_default()
    }

    /// The shared segments that are sent, by their inodes.
    pub fn segments(&self) -> impl Iterator<Item = u64> + '_ {
        self.segments.inodes()
    }

    /// How each process is tracked.
    pub fn kinds(&self) -> HashMap<i32, Kind> {
        self.members.iter().map(|member| (member.pid, member.kind())).collect()
    }

    /// Sends what changed since the last round; the first one sends everything. The processes may run.
    ///
    /// # Errors
    /// The move should be given up.
    pub fn round<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<RoundFigures, SourceError> {
        self.watched_round(out, &|| false).map(|(figures, _)| figures)
    }

    /// The same, calling `is_urgent` after each batch of pages. While that is true, the sender does not give way. It may stop the processes under
    /// ptrace until the round has ended. Rewrites are known of a large first round only.
    ///
    /// # Errors
    /// The move should be given up.
    pub fn watched_round<W: Write + Send>(
        &mut self,
        out: &mut Outlet<W>,
        is_urgent: &(dyn Fn() -> bool + Sync),
    ) -> Result<(RoundFigures, Rewrites), SourceError> {
        self.round_until(out, is_urgent, None)
    }

    /// The same with a `cutoff`. What it skips counts as changed.
    ///
    /// # Errors
    /// The move should be given up.
    pub fn round_until<W: Write + Send>(
        &mut self,
        out: &mut Outlet<W>,
        is_urgent: &(dyn Fn() -> bool + Sync),
        cutoff: Option<Cutoff<'_>>,
    ) -> Result<(RoundFigures, Rewrites), SourceError> {
        let started = Instant::now();
        let before = out.counters();
        let mut figures = RoundFigures::default();
        let is_first = self.next_mark == 0;
        let mut announced = self.announce_members(out)?;
        let mut work = Vec::new();
        let shape = self.options.shape;
        self.each(|member, parent, is_first| {
            let mut look = || {
                announced |= member.look(&shape, parent, out)?;
                member.changes(parent, &mut figures)
            };
            match look() {
                Ok(jobs) => work.push(jobs),
                // The next call of `follow` says so.
                Err(SourceError::Gone { .. }) if !is_first => work.push(Vec::new()),
                Err(_) if !is_first && !member.is_alive() => work.push(Vec::new()),
                Err(error) => return Err(error),
            }
            Ok(())
        })?;
        announced |= self.segments.look(&self.members, out)?;
        if is_first {
            for (member, jobs) in self.members.iter().zip(&work) {
                out.first().dense(member.process, &dense(jobs)).map_err(SourceError::Link)?;
            }
        }
        figures.scan = started.elapsed();
        if announced {
            self.mark(out)?; // what was announced must be there before another stream names it
        }
        self.withdraw(&mut work, out)?;
        let (lost, rewrites, rested) = self.send_work(out, &work, is_first.then_some(started), is_urgent, cutoff)?;
        figures.lost_pages += self.members.iter_mut().zip(lost).map(|(member, lost)| member.forget(&lost)).sum::<u64>();
        figures.changed_bytes += self.segments.send(out)?;
        self.mark(out)?;
        let mut figures = self.close(figures, out, before, started)?;
        figures.send = figures.send.saturating_sub(rested);
        Ok((figures, rewrites))
    }

    /// Sends the jobs of each process. `first_round` is its start, if this is it. Returns what was not sent of each process, what has changed
    /// meanwhile, and how long the sender has given way.
    fn send_work<W: Write + Send>(
        &mut self,
        out: &mut Outlet<W>,
        work: &[Vec<Run>],
        first_round: Option<Instant>,
        is_urgent: &(dyn Fn() -> bool + Sync),
        cutoff: Option<Cutoff<'_>>,
    ) -> Result<(Vec<Vec<Range>>, Rewrites, Duration), SourceError> {
        let areas = |member: &Member| deferral::deferrable(member.vmas(), &self.inherited_from(member));
        let deferrable: Vec<RangeSet> = self.members.iter().map(|member| cutoff.map(|_| areas(member)).unwrap_or_default()).collect();
        let later: Vec<Vec<Run>> = work.iter().zip(&deferrable).map(|(jobs, areas)| deferral::split(jobs, areas).0).collect();
        let before_bytes = std::mem::replace(&mut self.deferrable_bytes, later.iter().flatten().map(|job| job.range.bytes()).sum());
        let forecast =
            cutoff.map(|cutoff| (cutoff.is_reached, Mutex::new(Forecast::new(cutoff.limit, &later, before_bytes, first_round.is_some()))));
        let gently = self.members.len() > 1;
        let readers: Vec<_> = self.members.iter().map(|member| member.reader(&self.options.known, gently)).collect();
        let sample = Mutex::new(if first_round.is_some() { Sample::of(work) } else { Sample::default() });
        let is_cut_off = AtomicBool::new(false);
        let advance = |bytes, took| {
            sample.lock().unwrap_or_else(PoisonError::into_inner).advance(bytes, &readers);
            if let Some((is_reached, forecast)) = forecast.as_ref().filter(|_| !is_cut_off.load(Ordering::Relaxed)) {
                let outlook = forecast.lock().unwrap_or_else(PoisonError::into_inner).advance(bytes, took, &readers);
                is_cut_off.fetch_or(outlook.is_some_and(|outlook| is_reached(&outlook)), Ordering::Relaxed);
            }
        };
        advance(0, Duration::ZERO);
        let (mut lost, mut rested) = (Vec::new(), Duration::ZERO);
        for ((reader, jobs), deferrable) in readers.iter().zip(work).zip(&deferrable) {
            let share = self.options.share;
            let courtesy = first_round.filter(|_| share < 1.0).map(|started| Courtesy::new(reader.pid, share, started + LONGEST));
            let skips = |range| is_cut_off.load(Ordering::Relaxed) && deferrable.covers(range, ());
            lost.push(out.send_and(reader, jobs, &skips, &|bytes, took| {
                advance(bytes, took);
                let is_urgent = is_urgent();
                courtesy.iter().filter(|_| !is_urgent).for_each(|courtesy| courtesy.after(took));
            })?);
            rested += courtesy.map(|courtesy| courtesy.rested()).unwrap_or_default();
        }
        Ok((lost, sample.into_inner().unwrap_or_else(PoisonError::into_inner).rewrites(), rested))
    }

    /// The pages of a process that its children inherit at the restore, so that it must have them by then.
    fn inherited_from(&self, parent: &Member) -> RangeSet {
        let children = self.members.iter().filter(|member| member.ppid == parent.pid);
        children.flat_map(|child| child.common().iter().map(|(range, ())| range)).collect()
    }

    /// How much of the last round could have been deferred; 0 if it had no cutoff.
    pub fn deferrable_bytes(&self) -> u64 {
        self.deferrable_bytes
    }

    /// If the freeze round finds more than `bytes` of changed pages that can be deferred, it is to leave them out, also of the list of all pages.
    /// The caller must tell the receiver of them ([`Source::deferred`]), and deliver them. A round in between has the receiver free such
    /// pages, and must be followed by [`Outlet::await_answers`].
    pub fn defer_beyond(&mut self, bytes: u64) {
        self.max_frozen_bytes = Some(bytes);
    }

    /// The processes that have deferred pages.
    pub fn deferred(&self) -> Vec<Deferred> {
        let of = |member: &Member| {
            let pages = member.deferred();
            let extent = |vma: &crate::vma::Vma| pages.inside(vma.range).reduce(|first, next| Range::new(first.start, next.end));
            let extents: Vec<Range> = member.vmas().iter().filter_map(extent).collect();
            (!pages.is_empty()).then_some(Deferred { pid: member.pid, own_pid: member.own_pid, pages, extents })
        };
        self.members.iter().filter_map(of).collect()
    }

    /// Sends the deferred pages of `pid` that contain these addresses after all. To be called before [`Source::after_dump`].
    ///
    /// # Errors
    /// The move must be given up.
    pub fn undefer<W: Write + Send>(&mut self, pid: i32, addresses: &[u64], out: &mut Outlet<W>) -> Result<(), SourceError> {
        let member = self.members.iter_mut().find(|member| member.pid == pid).ok_or(SourceError::Gone { pid })?;
        let jobs = member.undefer(addresses);
        let unreadable = out.send(&member.reader(&self.options.known, true), &jobs)?;
        member.drop_unreadable(&unreadable)
    }

    /// The addresses of each process that are to be deferred, if any are.
    fn to_defer(&self, work: &[Vec<Run>]) -> Vec<RangeSet> {
        let Some(max_bytes) = self.max_frozen_bytes else { return Vec::new() };
        let choose = |(member, jobs): (&Member, &Vec<Run>)| deferral::choose(member.vmas(), &self.inherited_from(member), jobs);
        let chosen: Vec<RangeSet> = self.members.iter().zip(work).map(choose).collect();
        if chosen.iter().map(RangeSet::bytes).sum::<u64>() > max_bytes { chosen } else { Vec::new() }
    }

    /// Takes out of the jobs of the freeze round what is to be deferred.
    fn defer(&mut self, work: &mut [Vec<Run>]) {
        let chosen = self.to_defer(work);
        self.members.iter_mut().zip(work).zip(chosen).for_each(|((member, jobs), areas)| *jobs = member.defer(&areas, jobs));
    }

    /// The same in a round before it. The freeze then has neither to find scattered changes nor to free their old copies.
    fn withdraw<W: Write + Send>(&mut self, work: &mut [Vec<Run>], out: &mut Outlet<W>) -> Result<(), SourceError> {
        work.iter_mut().filter(|_| self.max_frozen_bytes.is_some()).for_each(|jobs| jobs.sort_unstable_by_key(|job| job.range));
        let chosen = self.to_defer(work);
        for ((member, jobs), areas) in self.members.iter_mut().zip(work).zip(chosen) {
            *jobs = deferral::split(jobs, &areas).1;
            out.stale(member.process, &member.withdraw(&areas)).map_err(SourceError::Link)?;
        }
        Ok(())
    }

    /// Does something to each process, given its parent if that moves along and it may inherit, and whether it is the first.
    fn each(&mut self, mut act: impl FnMut(&mut Member, Option<Parent<'_>>, bool) -> Result<(), SourceError>) -> Result<(), SourceError> {
        let inherit = self.options.inherit;
        for index in 0..self.members.len() {
            let Some((member, before)) = self.members.get_mut(..=index).and_then(<[Member]>::split_last_mut) else { break };
            let parent = before.iter().find(|other| inherit && other.pid == member.ppid);
            act(member, parent.map(Member::as_parent), index == 0)?;
        }
        Ok(())
    }

    /// Sends the last changes and the list of all pages. All processes must stand still, from before this call until the end
    /// of the move. Shared memory that is new since the last round is left to somebody else.
    ///
    /// # Errors
    /// The move must be given up.
    pub fn freeze_round<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<Final, SourceError> {
        let started = Instant::now();
        let before = out.counters();
        let mut figures = RoundFigures::default();
        if self.announce_members(out)? {
            self.mark(out)?;
        }
        let (scan, mut work) = (Instant::now(), Vec::new());
        self.each(|member, parent, _| {
            figures.slow_maps |= member.look_frozen()?;
            member.last_changes(parent, &mut figures).map(|jobs| work.push(jobs))
        })?;
        self.defer(&mut work);
        figures.scan = scan.elapsed();
        let gently = self.members.len() > 1;
        for (member, jobs) in self.members.iter_mut().zip(work) {
            let unreadable = out.send(&member.reader(&self.options.known, gently), &jobs)?;
            member.drop_unreadable(&unreadable)?;
        }
        if self.segments.resize(out)? {
            self.mark(out)?;
        }
        figures.changed_bytes += self.segments.send(out)?;
        self.list(out)?;
        self.finish(figures, out, before, started)
    }

    /// Looks once more at what goes to the store and at all code, after CRIU has worked in the frozen processes: it changes a page of code and
    /// puts it back, so that this page is the process's own from then on, and may have been read in between. Sends the list of all pages anew.
    ///
    /// # Errors
    /// The move must be given up.
    pub fn after_dump<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<Final, SourceError> {
        let started = Instant::now();
        let before = out.counters();
        let mut figures = RoundFigures::default();
        let (known, gently) = (std::mem::take(&mut self.options.known), self.members.len() > 1);
        self.each(|member, parent, _| {
            let jobs = member.changes_by_dump(parent, &mut figures)?;
            let unreadable = out.send(&member.reader(&known, gently), &jobs)?;
            member.drop_unreadable(&unreadable)
        })?;
        self.options.known = known;
        self.list(out)?;
        self.finish(figures, out, before, started)
    }

    /// Tells the receiver that nothing more comes, on all streams.
    ///
    /// # Errors
    /// From the link.
    pub fn end<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<(), SourceError> {
        out.mark_all(Mark::End, 0).map_err(SourceError::Link)
    }

    /// Tells the receiver that the move is given up. Then drop the source.
    ///
    /// # Errors
    /// From the link; the receiver will notice anyway.
    pub fn cancel<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<(), SourceError> {
        out.mark_all(Mark::Cancel, 0).map_err(SourceError::Link)
    }

    fn announce_members<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<bool, SourceError> {
        let mut any = false;
        for process in self.gone.drain(..) {
            out.first().mark(Mark::Gone, process, 0).map_err(SourceError::Link)?;
            any = true;
        }
        for member in self.members.iter_mut().filter(|member| !member.announced) {
            out.first().mark(Mark::Process, member.process, member.own_pid.unsigned_abs()).map_err(SourceError::Link)?;
            member.announced = true;
            any = true;
        }
        Ok(any)
    }

    fn list<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<(), SourceError> {
        self.members.iter().try_for_each(|member| out.first().presence(member.process, member.pages())).map_err(SourceError::Link)?;
        self.mark(out)
    }

    fn mark<W: Write + Send>(&mut self, out: &mut Outlet<W>) -> Result<(), SourceError> {
        let number = self.next_mark;
        self.next_mark += 1;
        out.mark_all(Mark::Round, number).map_err(SourceError::Link)
    }

    fn close<W: Write + Send>(
        &self,
        mut figures: RoundFigures,
        out: &Outlet<W>,
        before: Counters,
        started: Instant,
    ) -> Result<RoundFigures, SourceError> {
        figures.sent = out.counters().since(&before);
        figures.total = started.elapsed();
        figures.send = figures.total.saturating_sub(figures.scan);
        Ok(figures)
    }

    fn finish<W: Write + Send>(
        &self,
        figures: RoundFigures,
        out: &Outlet<W>,
        before: Counters,
        started: Instant,
    ) -> Result<Final, SourceError> {
        let figures = self.close(figures, out, before, started)?;
        let of = |member: &Member| FinalProcess {
            pid: member.pid,
            own_pid: member.own_pid,
            process: member.process,
            pages: member.pages().to_vec(),
        };
        Ok(Final { processes: self.members.iter().map(of).collect(), segments: self.segments.all(), figures })
    }
}
