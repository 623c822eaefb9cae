//! Which pages of a running process changed since the last look.
//!
//! Four ways, behind [`Tracker`]; [`start`] takes the first of [`BEST_FIRST`] that works:
//!
//! | kind | kernel | a round costs | what the program notices |
//! |---|---|---|---|
//! | [`Kind::SoftDirty`] | any with soft-dirty | a walk of the page tables, stopped | a minor fault at the first write to a page in each round, and standing still meanwhile |
//! | [`Kind::Mixed`] | 6.13 | reading and hashing at most 32 MiB or so; for the rest a walk of the page tables | the same fault, if it has more than that |
//! | [`Kind::Content`] | any | reading and hashing everything | memory bandwidth |
//! | [`Kind::WriteProtect`] | any with userfaultfd | a walk of the page tables, done by the kernel | the same fault; and an mremap(2) over a new and an old mapping fails |
//!
//! The last one is never taken unless it is asked for: `mixed` tells of its hazard.
//!
//! A tracker knows nothing of where pages go. It gets a list of areas and answers with ranges of pages. Its two questions are
//! [`Tracker::round`] while the program runs and [`Tracker::last`] when it stands still: that answer is exact, and also tells
//! which pages exist at all.

mod mixed;
mod neighbours;
pub(crate) mod paged;
mod plain;
mod protect;
mod zeros;

use std::io;
use std::os::fd::OwnedFd;

use crate::range::{Range, RangeSet};
pub use mosix_model::TrackKind as Kind;

/// Ways that are safe for any program, the fastest first.
pub const BEST_FIRST: [Kind; 3] = [Kind::SoftDirty, Kind::Mixed, Kind::Content];

/// Memory to be looked at: one mapping, or a part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Area {
    /// Its addresses.
    pub range: Range,
    /// What is behind it.
    pub backing: Backing,
    /// Report everything present, changed or not.
    pub whole: bool,
}

/// What is behind a mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backing {
    /// Nothing: private anonymous memory.
    Nothing,
    /// A file, of which only the private copies count.
    File,
    /// Shared memory, of which all pages count that this process has mapped.
    Shared,
}

/// Pages found in the last look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// Where.
    pub range: Range,
    /// They changed since they were last reported, or may have.
    pub changed: bool,
}

/// Finds changed pages of one process.
///
/// Dropping it undoes everything. For [`Kind::WriteProtect`] the kernel then takes the protection off, 60 to 110 ms per GiB:
/// drop it after the thaw.
pub trait Tracker: Send + std::fmt::Debug {
    /// How it works.
    fn kind(&self) -> Kind;

    /// Reports pages that changed since the last round, and everything present where an area is `whole` or was not tracked
    /// so far. They count as unchanged from now on. The program may run, map and unmap meanwhile.
    ///
    /// # Errors
    /// From the kernel; the process may be gone. Pages may then be lost: everything must be asked for as `whole` again.
    fn round(&mut self, areas: &[Area]) -> io::Result<Vec<Range>>;

    /// Reports all pages with contents of a process that stands still. It changes nothing, so it may be asked again.
    /// `sent` must hold all pages that rounds have reported, and may hold more.
    ///
    /// # Errors
    /// From the kernel.
    fn last(&mut self, areas: &[Area], sent: &RangeSet) -> io::Result<Vec<Found>>;

    /// Where a kind that [compares](Kind::compares) need not: what it reports of these has changed. In order; may differ after each round.
    fn exact(&self) -> &[Range] {
        &[]
    }

    /// It can no longer see changes (after an `execve`), and only reports everything. A new one should be made.
    fn is_blind(&self) -> bool {
        false
    }
}

/// Gets a new userfaultfd of a process; see [`take_userfaultfd`].
pub type Take = fn(i32) -> io::Result<OwnedFd>;

/// Has a process make a userfaultfd, takes it, and has it closed there: by ptrace, in about 100 us.
///
/// If *this* process is killed in that time the other one goes on with a system call's registers, and most probably crashes. A daemon that may be
/// killed at any time has a helper program call this, and gives [`start`] a [`Take`] that asks the helper.
///
/// # Errors
/// It has ended, is traced by somebody else, or the kernel refuses. The process is as before.
pub fn take_userfaultfd(pid: i32) -> io::Result<OwnedFd> {
    protect::take_userfaultfd(pid).map_err(io::Error::other)
}

/// Starts tracking `pid`, in the `forced` way or the first of [`BEST_FIRST`] that works here.
///
/// # Errors
/// The reason of the last way that was tried. The process is as before.
pub fn start(pid: i32, forced: Option<Kind>, take: Option<Take>) -> io::Result<Box<dyn Tracker>> {
    let mut result = Err(io::ErrorKind::Unsupported.into());
    let one = forced.as_slice();
    for kind in if forced.is_some() { one } else { &BEST_FIRST } {
        result = match kind {
            Kind::WriteProtect => protect::WriteProtect::start(pid, take).map(|tracker| Box::new(tracker) as Box<dyn Tracker>),
            Kind::SoftDirty => plain::SoftDirty::start(pid).map(|tracker| Box::new(tracker) as Box<dyn Tracker>),
            Kind::Content => plain::Content::start(pid).map(|tracker| Box::new(tracker) as Box<dyn Tracker>),
            Kind::Mixed => mixed::Mixed::start(pid, take).map(|tracker| Box::new(tracker) as Box<dyn Tracker>),
        };
        match &result {
            Ok(_) => break,
            Err(error) => tracing::debug!(pid, %kind, %error, "this way of tracking does not work here"),
        }
    }
    result
}

/// Whether this kernel can track in that way, for any process.
pub fn is_supported(kind: Kind) -> bool {
    match kind {
        Kind::WriteProtect => protect::is_supported(),
        Kind::SoftDirty => plain::soft_dirty_is_supported(),
        Kind::Content => true,
        Kind::Mixed => mixed::is_supported(),
    }
}
