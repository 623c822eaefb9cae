//! Arrays that a guest maps while it is away, as a task does that opens `SharedMemory` by its name. The held mmap(2) maps a stand-in instead.
//!
//! The seccomp filter is fixed at the move. So this needs a guest that left with an array, and an address that its filter knows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use mosix_files::memory::MemoryCall;
use mosix_files::trees::nameless::Nameless;
use mosix_protocol::shared_memory::{Kind, PAGE_BYTES, StandIn};
use mosix_shm::departure::Object;
use mosix_shm::guest::{Faults, Link, arm, trap_array};
use mosix_sys::{Stopped, VisitError, descriptors, procfs, userfaultfd};

use super::layout::Layout;
use crate::recall::notifier::{Held, Notifier};
use crate::recall::{examine, supervisor};

/// Addresses that neither the kernel nor the usual allocators choose.
pub(super) const WINDOW: Range<u64> = 0x2a00_0000_0000..0x2a04_0000_0000;
/// Home closes an array that no process had mapped at two searches; one can miss a process that forks and exits. They have this interval, and
/// precede each new array.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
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
            userfaultfds: BTreeMap::new(),
            has_failed: false,
        }
    }

    /// Answers a call that [`is_mapping`].
    pub(super) fn answer(&mut self, call: &Held, notifier: &Notifier, link: &mut Link, faults: &mut Faults) {
        if self.map(call, notifier, link, faults).is_none() {
            supervisor::answer(notifier, call, false);
        }
    }

    /// When [`Self::advance`] has work.
    pub(super) fn due(&self) -> Option<Instant> {
        (!self.attached.is_empty()).then_some(self.next_search)
    }

    /// Closes unused arrays. An error means that the file server has ended.
    pub(super) fn advance(&mut self, link: &mut Link) -> io::Result<()> {
        if self.due().is_some_and(|due| due <= Instant::now()) { self.close_unused(link) } else { Ok(()) }
    }

    /// `None`: the call is still held.
    fn map(&mut self, call: &Held, notifier: &Notifier, link: &mut Link, faults: &mut Faults) -> Option<()> {
        let [_, bytes, _, _, fd, offset] = call.arguments;
        examine::flags(call.tid, fd as i32).filter(|flags| flags & libc::O_ACCMODE == libc::O_RDWR && !self.has_failed)?;
        let stand_in = self.stand_in(&descriptor(call), link)?;
        let taken: Vec<_> = procfs::maps(&procfs::text(call.tid, "maps").ok()?).filter_map(|entry| entry.addresses()).collect();
        let mapping = first_gap(&Layout::get().arrays, &taken, bytes.next_multiple_of(PAGE_BYTES))?;
        self.userfaultfds.retain(|_, uffd| !userfaultfd::has_ended(uffd.as_fd()));
        let mut map = |stopped: &mut Stopped, pid: i32| {
            let fd = match descriptors::pass(stopped, pid, stand_in.as_fd()) {
                Ok(fd) => fd,
                Err(error) => return Ok(Err(error)),
            };
            let flags = (libc::MAP_SHARED | libc::MAP_FIXED_NOREPLACE) as u64;
            let mapped = stopped.call(libc::SYS_mmap, &[mapping.start, bytes, PROTECTION, flags, fd, offset])?;
            let _ = stopped.call(libc::SYS_close, &[fd])?;
            if let Err(error) = mapped {
                return Ok(Err(error));
            }
            let trapped = self.trap(stopped, pid, &mapping, faults)?;
            if trapped.is_err() {
                let _ = stopped.call(libc::SYS_munmap, &[mapping.start, bytes])?;
            }
            Ok::<_, VisitError>(trapped)
        };
        let mut has_failed = false;
        let _ = notifier.inject(call, |stopped, pid| {
            let mapped = map(stopped, pid)?;
            // `EEXIST`: another thread has just taken these addresses.
            has_failed = mapped.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::AlreadyExists);
            Ok(mapped.ok().map(|()| mapping.start.cast_signed()))
        });
        self.has_failed = has_failed;
        Some(())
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
