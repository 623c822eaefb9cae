//! The missing pages of one address space, followed through mremap(2), munmap(2), madvise(2) and fork(2).
//!
//! The kernel lets the caller of these wait until its event is read, and neither places nor moves a page meanwhile. So a current account is
//! exact if no event is read between a look at it and the request that depends on it.
//!
//! The kernel hands out faults before changes of the mappings that happened earlier. So a server notes the faults while it reads events,
//! then calls [`Account::settle`], and answers them only if the account [is current](Account::is_current).

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use super::changes::{Change, Changes};
use super::missing::Missing;
use super::{Event, PAGE_BYTES, Placed, copy_into_mapping, holds_bytes, next_event, wake};

/// The account of one userfaultfd, all of whose events must be read through it. A child starts with a clone of its parent's, made before
/// the event after its [`Event::Fork`] is read.
#[derive(Debug, Clone, Default)]
pub struct Account {
    /// The pages that are still to be placed.
    pub missing: Missing,
    changes: Changes,
}

impl Account {
    /// Adds a registered mapping.
    pub fn add_mapping(&mut self, range: Range<u64>) {
        self.changes.add_mapping(range);
    }

    /// Whether `missing` reflects all events that have been read. If not, [`Self::settle`] must be repeated, and no event may announce that.
    pub fn is_current(&self) -> bool {
        self.changes.are_applied()
    }

    /// Reads the next event, if there is one, and notes its change of the mappings.
    pub fn next_event(&mut self, uffd: BorrowedFd<'_>) -> io::Result<Option<Event>> {
        let event = next_event(uffd)?;
        if let Some(Event::Changed(change)) = &event {
            self.note(change.clone());
        }
        Ok(event)
    }

    /// Notes a change behind those that have been read, such as the effect of `MADV_WIPEONFORK`, which has no event.
    pub fn note(&mut self, change: Change) {
        self.changes.note(change, &mut self.missing);
    }

    /// Applies the changes that have been noted, unless an event is unread.
    pub fn settle(&mut self, uffd: BorrowedFd<'_>) {
        self.changes.settle(&mut self.missing, &|bytes| holds_bytes(uffd, bytes));
    }

    /// Places as much of `contents` (whole pages) at `start` as lies in the first mapping, and takes out of `missing` what needs no page any more.
    ///
    /// After [`Placed::There`] and [`Placed::Nowhere`] that is the first page, whose threads are woken. While the process `is_restoring`, a page
    /// without a mapping stays missing, because its mapping may be yet to come.
    pub fn place(&mut self, uffd: BorrowedFd<'_>, start: u64, contents: &[u8], is_restoring: bool) -> io::Result<Placed> {
        if !self.is_current() {
            return Ok(Placed::Changing);
        }
        let placed = copy_into_mapping(uffd, start, contents)?;
        if matches!(placed, Placed::There | Placed::Nowhere) {
            wake(uffd, start, PAGE_BYTES)?;
        }
        let done_bytes = match placed {
            Placed::Changing => return Ok(placed),
            Placed::Nowhere if is_restoring => return Ok(placed),
            Placed::There | Placed::Nowhere => PAGE_BYTES,
            Placed::Bytes(bytes) => bytes,
            Placed::Ended => contents.len() as u64,
        };
        self.missing.take(start, start + done_bytes);
        Ok(placed)
    }
}
