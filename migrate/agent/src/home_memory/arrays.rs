//! Arrays that a guest maps while it is away, as a task does that opens `SharedMemory` by its name. The held mmap(2) maps a stand-in instead.
//!
//! The seccomp filter is fixed at the move. So this needs a guest that left with an array, and an address that its filter knows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use mosix_files::memory::MemoryCall;
use mosix_files::trees::nameless::Nameless;
use mosix_protocol::shared_memory::{Kind, PAGE_BYTES, StandIn};
use mosix_shm::departure::Object;
use mosix_shm::guest::{Faults, Link, Pause, arm, trap_array};
use mosix_sys::visit::visit_blocked;
use mosix_sys::{Stopped, Threads, VisitError, procfs, userfaultfd};

use super::VISIT_LIMIT;
use super::layout::Layout;
use crate::recall::notifier::{ERESTARTNOINTR, Held, Notifier};
use crate::recall::{examine, supervisor};

/// Addresses that neither the kernel nor the usual allocators choose.
pub(super) const WINDOW: Range<u64> = 0x2a00_0000_0000..0x2a04_0000_0000;
/// Home closes an array that no process had mapped at two searches; one can miss a process that forks and exits. They have this interval, and
/// precede each new array.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// A call that is held during a dump is examined again after this long.
const DUMP_INTERVAL: Duration = Duration::from_millis(1);
const PROTECTION: u64 = (libc::PROT_READ | libc::PROT_WRITE) as u64;

/// Whether a held call maps an array as Python does.
pub(super) fn is_mapping(call: &Held) -> bool {
    let [address, bytes, protection, flags, ..] = call.arguments;
    i64::from(call.number) == libc::SYS_mmap
        && (address, protection, flags) == (0, PROTECTION, libc::MAP_SHARED as u64)
        && !Layout::get().arrays.is_empty()
        && fs::read_link(descriptor(call)).is_ok_and(|path| Kind::of(&path.to_string_lossy(), bytes) == Some(Kind::Array))
}

fn descriptor(call: &Held) -> String {
    format!("/proc/{}/fd/{}", call.tid, call.arguments[4] as i32)
}

/// The arrays that home keeps open for the guest.
pub(super) struct Arrays {
    attached: BTreeMap<u16, Object>,
    next_number: u16,
    /// Those that the last search did not find.
    unused: BTreeSet<u16>,
    next_search: Instant,
    /// At most one call of each thread.
    held: Vec<Held>,
    /// The userfaultfd for the new mappings of each process.
    userfaultfds: BTreeMap<i32, OwnedFd>,
    /// A mapping has failed. Its call is restarted, and must then run at home.
    has_failed: bool,
}

impl Arrays {
    /// The guest must have been restored.
    pub(super) fn new() -> Self {
        let objects = &Layout::get().objects;
        Self {
            attached: (0..).zip(objects.iter().cloned()).filter(|(_, object)| object.kind() == Some(Kind::Array)).collect(),
            next_number: objects.len() as u16,
            unused: BTreeSet::new(),
            next_search: Instant::now() + SEARCH_INTERVAL,
            held: Vec::new(),
            userfaultfds: BTreeMap::new(),
            has_failed: false,
        }
    }

    /// Takes a call that [`is_mapping`].
    pub(super) fn add(&mut self, call: Held) {
        self.held.push(call);
    }

    /// When [`Self::advance`] has work.
    pub(super) fn due(&self) -> Option<Instant> {
        if self.held.is_empty() { (!self.attached.is_empty()).then_some(self.next_search) } else { Some(Instant::now() + DUMP_INTERVAL) }
    }

    /// Answers the held calls, and closes unused arrays. An error means that the file server has ended.
    pub(super) fn advance(&mut self, notifier: &Notifier, link: &mut Link, faults: &mut Faults) -> io::Result<()> {
        for call in std::mem::take(&mut self.held) {
            match Pause::exclude() {
                Some(_no_dump) if self.map(&call, notifier, link, faults).is_some() => {}
                None if procfs::status(call.tid).is_ok_and(|status| status.tracer == 0) => self.held.push(call),
                // This restarts the call of a thread that a dump is stopping.
                _ => supervisor::answer(notifier, &call, false),
            }
        }
        if !self.attached.is_empty() && self.next_search <= Instant::now() { self.close_unused(link) } else { Ok(()) }
    }

    /// `None`: the call is still held.
    fn map(&mut self, call: &Held, notifier: &Notifier, link: &mut Link, faults: &mut Faults) -> Option<()> {
        let [_, bytes, _, _, fd, offset] = call.arguments;
        examine::flags(call.tid, fd as i32).filter(|flags| flags & libc::O_ACCMODE == libc::O_RDWR && !self.has_failed)?;
        let (stand_in, pid) = (self.stand_in(&descriptor(call), link)?, examine::process_of(call.tid)?);
        let taken: Vec<_> = procfs::maps(&procfs::text(call.tid, "maps").ok()?).filter_map(|entry| entry.addresses()).collect();
        let mapping = first_gap(&Layout::get().arrays, &taken, bytes.next_multiple_of(PAGE_BYTES))?;
        self.userfaultfds.retain(|_, uffd| !userfaultfd::has_ended(uffd.as_fd()));
        let lent = OnceLock::new();
        let unblock = || {
            lent.get_or_init(|| notifier.add_descriptor(call, stand_in.as_fd()).ok());
            notifier.fail(call, ERESTARTNOINTR);
        };
        let result = visit_blocked(call.tid, Threads::One, VISIT_LIMIT, unblock, |stopped| {
            let Some(fd) = lent.get().copied().flatten().map(|fd| fd as u64) else { return Ok(Err(io::ErrorKind::QuotaExceeded.into())) };
            let flags = (libc::MAP_SHARED | libc::MAP_FIXED_NOREPLACE) as u64;
            let mapped = stopped.call(libc::SYS_mmap, &[mapping.start, bytes, PROTECTION, flags, fd, offset])?;
            let _ = stopped.call(libc::SYS_close, &[fd])?;
            if let Err(error) = mapped {
                return Ok(Err(error));
            }
            let trapped = self.trap(stopped, pid, &mapping, faults)?;
            match trapped {
                Ok(()) => stopped.set_result(mapping.start),
                Err(_) => drop(stopped.call(libc::SYS_munmap, &[mapping.start, bytes])?),
            }
            Ok(trapped)
        });
        // `EEXIST`: another thread has just taken these addresses.
        self.has_failed = matches!(result, Ok(Err(error)) if error.kind() != io::ErrorKind::AlreadyExists);
        lent.get().map(drop)
    }

    fn trap(&mut self, stopped: &mut Stopped, pid: i32, mapping: &Range<u64>, faults: &mut Faults) -> Result<io::Result<()>, VisitError> {
        if let Some(uffd) = self.userfaultfds.get(&pid) {
            return Ok(trap_array(uffd.as_fd(), mapping));
        }
        Ok(arm(stopped, pid, &[])?.and_then(|uffd| {
            faults.add(uffd.try_clone()?);
            trap_array(self.userfaultfds.entry(pid).or_insert(uffd).as_fd(), mapping)
        }))
    }

    /// Opens the stand-in for the file behind a link in `/proc`. Home attaches the file if it is new.
    fn stand_in(&mut self, file: &str, link: &mut Link) -> Option<File> {
        let array = Object { key: String::new(), original: Nameless::at(file, None).ok()?, bytes: fs::metadata(file).ok()?.len() };
        let is_same = |known: &Object| (known.original.identity(), known.bytes) == (array.original.identity(), array.bytes);
        let number = self.attached.iter().find(|(_, known)| is_same(known)).map_or(self.next_number, |(number, _)| *number);
        if number == self.next_number {
            array.kind().filter(|kind| *kind == Kind::Array)?;
            self.close_unused(link).ok()?;
            // An array that only this group had at its move is mapped as a served file, whose stores reach home late.
            let is_served = |maps: &String| procfs::maps(maps).any(|entry| entry.name.as_bytes().starts_with(&array.original.path));
            all_maps().filter(|all| !all.iter().any(is_served))?;
            link.call(MemoryCall::Attach(array.original.clone())).ok()?.ok()?;
            self.next_number += 1;
            let array = self.attached.entry(number).or_insert(array);
            array.create_stand_in(Path::new(&array.stand_in(number))).ok()?;
        }
        self.unused.remove(&number);
        File::options().read(true).write(true).open(self.attached.get(&number)?.stand_in(number)).ok()
    }

    /// Lets home free the memory of arrays that have been deleted.
    fn close_unused(&mut self, link: &mut Link) -> io::Result<()> {
        self.next_search = Instant::now() + SEARCH_INTERVAL;
        let Some(all) = all_maps() else { return Ok(()) };
        let mut unused: BTreeSet<u16> = self.attached.keys().copied().collect();
        for maps in all {
            procfs::maps(&maps).filter_map(|entry| StandIn::at(entry.name)).for_each(|found| _ = unused.remove(&found.number));
        }
        for (number, array) in unused.intersection(&self.unused).filter_map(|number| self.attached.remove_entry(number)) {
            let _ = link.call(MemoryCall::Detach(number))?;
            let _ = fs::remove_file(array.stand_in(number));
        }
        self.unused = unused;
        Ok(())
    }
}

/// The `maps` of each process.
fn all_maps() -> Option<Vec<String>> {
    // A leader that has exited shows no mappings.
    let of_thread = |tid| procfs::text(tid, "maps").ok().filter(|maps| !maps.is_empty());
    Some(procfs::pids().ok()?.into_iter().filter_map(|pid| procfs::threads(pid).ok()?.into_iter().find_map(of_thread)).collect())
}

/// The first `bytes` within one of the `allowed` ranges that are not `taken`, which is sorted.
fn first_gap(allowed: &[Range<u64>], taken: &[Range<u64>], bytes: u64) -> Option<Range<u64>> {
    allowed.iter().find_map(|range| {
        let start = taken.iter().fold(range.start, |start, used| if used.start < start + bytes { start.max(used.end) } else { start });
        (start + bytes <= range.end).then_some(start..start + bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_gets_the_first_allowed_addresses_that_are_free() {
        let found = [2, 3, 8, 9].map(|bytes| first_gap(&[10..20, 30..40], &[0..11, 13..15, 18..32], bytes));
        assert_eq!(found, [Some(11..13), Some(15..18), Some(32..40), None]);
    }
}
