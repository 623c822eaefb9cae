//! Finds stores through other processes' shared mappings of a file that the guest caches. The kernel raises no event for them.
//!
//! Only a process that has the file open for reading and writing can store. While there may be one, home polls the file whenever the guest asks for
//! changes. A store needs a dirty page, and making a page dirty sets the modification time: so a clean file with the same time has not changed.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::writers;
use crate::sys;
use crate::trees::openers::{FileId, id_of};

/// The interval between two tests for writers doubles from the first value to the second.
const TEST_INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
/// No lease is tried for this long after another process has written: it is likely to open the file again, and would be delayed.
const QUIET: Duration = Duration::from_secs(1);

/// What home knows about those who could map one file.
#[derive(Debug, Default)]
pub(super) struct Stores {
    writers: Writers,
    /// The guest's descriptions that can read.
    readers: Vec<Weak<File>>,
    /// Last write by another process that raised an event.
    written: Option<Instant>,
    last: Option<Sample>,
    /// When the next test is due, and the interval before it. `None`: now.
    next_test: Option<(Instant, Duration)>,
    /// Counts opens by other processes.
    opens: u64,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Writers {
    #[default]
    Unknown,
    /// The file was empty, so that a writer must extend it first, which raises an event.
    OfEmptyFile,
    Absent,
    /// A search has found none but the guest and its stubs.
    Unfound,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    modified: (i64, u64),
    is_dirty: bool,
}

/// A file whose writers can only be found by a search of all processes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Search {
    pub(super) file: FileId,
    opens: u64,
}

fn access(file: &File) -> Option<OFlags> {
    rustix::fs::fcntl_getfl(file).ok().map(|flags| flags & OFlags::ACCMODE)
}

impl Stores {
    /// The guest has opened the file, which is watched already.
    pub(super) fn add(&mut self, file: &Arc<File>, now: Instant) {
        self.readers.retain(|reader| reader.strong_count() > 0);
        if access(file) != Some(OFlags::WRONLY) {
            self.readers.push(Arc::downgrade(file));
        }
        if self.is_possible() && rustix::fs::fstat(file).is_ok_and(|found| found.st_size == 0) {
            self.writers = Writers::OfEmptyFile;
        }
        if self.is_possible() {
            self.try_lease(now);
        }
    }

    /// Another process has caused an event with this mask.
    pub(super) fn note(&mut self, mask: u64, now: Instant) {
        let is_written = mask & (libc::FAN_MODIFY | libc::FAN_CLOSE_WRITE) != 0;
        if is_written {
            self.written = Some(now);
        }
        if mask & libc::FAN_OPEN != 0 || is_written && self.writers == Writers::OfEmptyFile {
            (self.writers, self.opens) = (Writers::Unknown, self.opens + 1);
        }
    }

    /// Whether another process may be able to store.
    pub(super) fn is_possible(&self) -> bool {
        self.writers == Writers::Unknown
    }

    /// Whether the guest could read such a store.
    pub(super) fn must_poll(&self) -> bool {
        self.is_possible() && self.readers.iter().any(|reader| reader.strong_count() > 0)
    }

    /// A read lease is granted only if nobody has the file open for writing, not even the guest.
    pub(super) fn try_lease(&mut self, now: Instant) {
        let reader = self.readers.iter().filter_map(Weak::upgrade).find(|reader| access(reader) == Some(OFlags::RDONLY));
        let is_quiet = self.written.is_none_or(|written| now >= written + QUIET);
        if is_quiet && reader.is_some_and(|reader| writers::has_none(reader.as_fd())) {
            self.clear();
        }
    }

    fn clear(&mut self) {
        (self.writers, self.last, self.next_test) = (Writers::Absent, None, None);
    }

    /// Tests for writers if that is due. Returns a search if a lease has not settled it.
    pub(super) fn test(&mut self, now: Instant, may_search: bool) -> Option<Search> {
        if self.next_test.is_some_and(|(due, _)| now < due) {
            return None;
        }
        self.try_lease(now);
        if !self.is_possible() || !may_search {
            return None;
        }
        let interval = self.next_test.map_or(TEST_INTERVALS.0, |(_, last)| (last * 2).min(TEST_INTERVALS.1));
        self.next_test = Some((now + interval, interval));
        Some(Search { file: id_of(self.readers.iter().find_map(Weak::upgrade)?).ok()?, opens: self.opens })
    }

    /// The search has found no writer.
    pub(super) fn found_none(&mut self, search: Search) {
        if search.opens == self.opens {
            self.clear();
            self.writers = Writers::Unfound;
        }
    }

    /// Forgets the result of a search. Returns whether there was one.
    pub(super) fn doubt_search(&mut self) -> bool {
        // One that is under way must not count either.
        self.opens += 1;
        let was_searched = self.writers == Writers::Unfound;
        if was_searched {
            self.writers = Writers::Unknown;
        }
        was_searched
    }

    /// Whether the file may have changed since the last poll.
    pub(super) fn poll(&mut self) -> bool {
        let sample = |file: Arc<File>| {
            // In this order: a page that is made dirty in between sets the time. tmpfs does not count dirty pages.
            let is_dirty = sys::dirty_pages(file.as_fd()).ok() != Some(0) || is_in_memory(&file);
            rustix::fs::fstat(&file).ok().map(|found| Sample { modified: (found.st_mtime, found.st_mtime_nsec), is_dirty })
        };
        let now = self.readers.iter().find_map(Weak::upgrade).and_then(sample);
        let before = std::mem::replace(&mut self.last, now);
        now.is_none_or(|now| now.is_dirty) || now != before
    }
}

fn is_in_memory(file: &File) -> bool {
    !nix::sys::statfs::fstatfs(file).is_ok_and(|found| found.filesystem_type() != nix::sys::statfs::TMPFS_MAGIC)
}
