//! Takes pages out of an address space. The twin moves them atomically to its staging area, from which the pager reads them.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use anyhow::Result;
use mosix_pages::far::Resident;
use mosix_pages::range::{ADDRESS_END, HUGE_BYTES, Range};
use mosix_pages::wire::is_zero;
use mosix_sys::{procfs, userfaultfd};
use nix::errno::Errno;

use super::mappings::{Mappings, needed_at_exit};
use super::space::Space;
use crate::PAGE;
use crate::store::{LOST_SLOTS, Store};
use crate::twin::Twin;

/// The means to evict pages of one address space.
pub(super) struct Evictor {
    pub(super) twin: Twin,
    pub(super) mappings: Mappings,
    resident: Resident,
    is_armed: bool,
    /// The twin has been killed after an error, and its staging area may not be empty.
    pub(super) is_broken: bool,
}

/// What became of a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evicted {
    Some,
    Nothing,
    /// An event must be read first.
    Later,
}

impl Evictor {
    pub(super) fn new(twin: Twin, resident: Resident) -> Self {
        Self { twin, mappings: Mappings::default(), resident, is_armed: false, is_broken: false }
    }

    fn resident(&self, ranges: impl IntoIterator<Item = Range>) -> Vec<Range> {
        let sets = ranges.into_iter().filter_map(|range| self.resident.within(range).ok());
        sets.flat_map(|set| set.iter().map(|(range, ())| range).collect::<Vec<_>>()).collect()
    }

    /// Moves the pages of `ranges` to the same offsets in the staging area. Returns false if an event has kept some back.
    fn stage(&mut self, uffd: BorrowedFd<'_>, ranges: &[Range]) -> Result<bool> {
        if !std::mem::replace(&mut self.is_armed, true) {
            self.twin.arm()?;
        }
        userfaultfd::trap_missing(uffd, self.twin.staging(), HUGE_BYTES)?;
        for mut rest in ranges.iter().copied() {
            // The kernel would also empty a mapping that has replaced ours, and is not registered.
            let Some(is_registered) = userfaultfd::is_registered(uffd, rest.start) else { return Ok(false) };
            let mut may_be_shared = true;
            while is_registered && !rest.is_empty() {
                match self.twin.move_pages(rest, self.twin.staging() + rest.start % HUGE_BYTES)? {
                    Ok(bytes) => rest.start += bytes,
                    Err(Errno::EAGAIN) => return Ok(false),
                    // A page that a fork has shared moves only after a write fault.
                    Err(Errno::EBUSY) if std::mem::take(&mut may_be_shared) => {
                        self.resident([rest]).into_iter().try_for_each(|run| self.twin.advise(run, libc::MADV_POPULATE_WRITE).map(drop))?;
                    }
                    // The page is pinned, or the mapping is locked or has changed.
                    Err(_) => break,
                }
            }
        }
        Ok(true)
    }

    fn give_up(&mut self, error: &anyhow::Error) {
        tracing::debug!(pid = self.twin.process, "cannot evict pages: {error:#}");
        self.twin.kill();
        self.is_broken = true;
    }
}

impl Space {
    /// Registers new mappings, and returns their pages that are in memory.
    pub(super) fn register_mappings(&mut self) -> Vec<Range> {
        let is_current = self.is_current();
        let Some(evictor) = self.evictor.as_mut().filter(|evictor| is_current && !evictor.is_broken) else { return Vec::new() };
        self.is_registered = true;
        let new = evictor.mappings.update(&evictor.twin, self.uffd.as_fd(), &mut self.account);
        evictor.resident(new.unwrap_or_default())
    }

    /// All evictable pages that are in memory.
    pub(super) fn survey(&mut self) -> Vec<Range> {
        let Some(evictor) = &self.evictor else { return Vec::new() };
        let resident = evictor.resident(evictor.mappings.within(Range::new(0, ADDRESS_END)));
        self.finish_dropping();
        resident
    }

    /// After `MADV_FREE` pages are used again without a fault, so only this ends their exemption. Returns the ranges that it has ended for.
    pub(super) fn finish_dropping(&mut self) -> Vec<Range> {
        if self.dropping.is_empty() || procfs::threads(self.pid).is_ok_and(|threads| !threads.into_iter().any(may_be_dropping)) {
            self.unfinished_drop.set(false);
            let ranges = std::mem::take(&mut self.dropping);
            return self.evictor.iter().flat_map(|evictor| evictor.resident(ranges.iter().map(|(range, ())| range))).collect();
        }
        Vec::new()
    }

    /// Evicts the window at `start`. The store must have room.
    ///
    /// # Errors
    /// Pages have left the process, and cannot be stored.
    pub(super) fn evict(&mut self, start: u64, store: &Rc<Store>) -> Result<Evicted> {
        let (is_current, uffd) = (self.is_current(), self.uffd.as_fd());
        let Some(evictor) = self.evictor.as_mut().filter(|evictor| !evictor.is_broken) else { return Ok(Evicted::Nothing) };
        if !is_current {
            return Ok(Evicted::Later);
        }
        let window = Range::new(start, start + HUGE_BYTES);
        if !evictor.resident(self.dropping.within(window).map(|(range, ())| range)).is_empty() {
            self.unfinished_drop.set(true);
        }
        let spared = needed_at_exit(&evictor.twin);
        let allowed = evictor.mappings.within(window).flat_map(|range| self.dropping.outside(range));
        let resident = allowed.flat_map(|range| spared.outside(range)).map(|range| evictor.resident([range]));
        let ranges: Vec<Range> = resident.filter_map(|runs| Some(Range::new(runs.first()?.start, runs.last()?.end))).collect();
        let Some((first, last)) = ranges.first().zip(ranges.last()) else { return Ok(Evicted::Nothing) };
        let is_complete = evictor.stage(uffd, &ranges).inspect_err(|error| evictor.give_up(error)).unwrap_or(true);

        // Whatever the twin has answered, the staging area tells what has left. Its holes read as zeros, and zeros need not be stored.
        let (staging, mut contents) = (evictor.twin.staging(), vec![0; (last.end - first.start) as usize]);
        let read = |()| evictor.twin.memory.read_exact_at(&mut contents, staging + first.start - start);
        match userfaultfd::unregister(uffd, staging, HUGE_BYTES).and_then(read) {
            Err(_) if userfaultfd::has_ended(uffd) => return Ok(Evicted::Nothing),
            // As when the OOM killer has chosen this process. The pager's others must not suffer.
            Err(error) => {
                tracing::warn!(pid = self.pid, "cannot read evicted pages, so they are lost: {error}");
                evictor.give_up(&error.into());
                let pages = ranges.iter().flat_map(|range| (range.start..range.end).step_by(PAGE));
                self.add_far(&pages.filter(|page| self.slot_at(*page).is_none()).zip(LOST_SLOTS).collect::<Vec<_>>());
                return Ok(Evicted::Nothing);
            }
            Ok(()) => {}
        }
        let clear = || anyhow::Ok(evictor.twin.advise(Range::new(staging, staging + HUGE_BYTES), libc::MADV_DONTNEED)??);
        if let Err(error) = clear() {
            evictor.give_up(&error);
        }
        let (addresses, pages): (Vec<u64>, Vec<&[u8]>) =
            (first.start..).step_by(PAGE).zip(contents.chunks(PAGE)).filter(|(_, page)| !is_zero(page)).unzip();
        self.add_far(&addresses.into_iter().zip(store.insert(&pages)?).collect::<Vec<_>>());
        self.is_refused |= !is_complete;
        Ok(if is_complete { Evicted::Some } else { Evicted::Later })
    }
}

/// Whether a thread may be within `madvise`. The kernel names only the call of a thread that sleeps.
fn may_be_dropping(tid: i32) -> bool {
    let number = procfs::text(tid, "syscall").ok().and_then(|text| text.split(' ').next()?.parse::<i64>().ok());
    number.is_none_or(|number| [libc::SYS_madvise, libc::SYS_process_madvise].contains(&number))
        && procfs::status(tid).is_ok_and(|status| status.state != 't')
}
