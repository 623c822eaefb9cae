//! Looks after memory that is registered with a userfaultfd: a thread that registers whatever is mapped in it or beside it, so that
//! the kernel merges it as it would have done without us. `super::mixed` says why.
//!
//! A look at a range costs three calls of about a microsecond: it is registered once more, which changes nothing where it is registered
//! already; and the kernel is asked for the mappings at its two ends, for all of `/proc/PID/maps` would be too much. Neighbours that nobody
//! can read or write (PROT_NONE) are registered, too: memory that is made accessible bit by bit, as the heaps of threads and virtual machines
//! are, then goes on merging at once.
//!
//! Nothing is missed by a tracker because something was registered here: a page that was not protected counts as written.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use mosix_sys::userfaultfd;

use crate::range::Range;
use crate::sys::{self, Mapping};

/// Between two looks.
pub(super) const EVERY: Duration = Duration::from_millis(1);
/// Most protected ranges that are looked after, the largest first: at three calls each this bounds what it costs.
const MOST: usize = 16;
/// Most neighbours that are registered on one side in one look.
const MOST_AT_ONCE: usize = 64;

/// The thread; it ends when this is dropped.
#[derive(Debug)]
pub(super) struct Neighbours {
    orders: Option<Sender<Vec<Range>>>,
    thread: Option<JoinHandle<()>>,
}

/// The kernel can be asked for single mappings (since Linux 6.11).
pub(super) fn is_supported() -> bool {
    static SUPPORTED: OnceLock<bool> = OnceLock::new();
    *SUPPORTED.get_or_init(|| {
        let own = &raw const SUPPORTED as u64;
        File::open("/proc/self/maps").and_then(|maps| sys::mapping_at(&maps, own)).is_ok_and(|found| found.is_some())
    })
}

impl Neighbours {
    /// Starts with nothing to look after.
    pub(super) fn start(pid: i32, uffd: Arc<OwnedFd>) -> io::Result<Neighbours> {
        let maps = File::open(format!("/proc/{pid}/maps"))?;
        let (orders, receiver) = channel();
        let thread = std::thread::Builder::new().name("neighbours".into()).spawn(move || look_after(&maps, &uffd, &receiver))?;
        Ok(Neighbours { orders: Some(orders), thread: Some(thread) })
    }

    /// From now on these are looked after.
    pub(super) fn watch(&self, ranges: &[Range]) {
        let mut ranges = ranges.to_vec();
        ranges.sort_by_key(|range| std::cmp::Reverse(range.bytes()));
        ranges.truncate(MOST);
        if let Some(orders) = &self.orders {
            // The thread ends only after this.
            let _ = orders.send(ranges);
        }
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        drop(self.orders.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn look_after(maps: &File, uffd: &OwnedFd, orders: &Receiver<Vec<Range>>) {
    let mut ranges: Vec<Range> = Vec::new();
    loop {
        let next = if ranges.is_empty() { orders.recv().map_err(|_| RecvTimeoutError::Disconnected) } else { orders.recv_timeout(EVERY) };
        match next {
            Ok(new) => ranges = new,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        for range in &mut ranges {
            *range = with_neighbours(maps, uffd, *range);
        }
    }
}

/// Registers what is new in `range` and beside it, and returns all of it. What cannot be registered counts as well: it is not tried
/// again until the next order.
fn with_neighbours(maps: &File, uffd: &OwnedFd, mut range: Range) -> Range {
    let private = |address: u64| sys::mapping_at(maps, address).ok().flatten().filter(|mapping: &Mapping| mapping.is_private_anonymous);
    register(uffd, range);
    for _ in 0..MOST_AT_ONCE {
        let below = range.start.checked_sub(1).and_then(private).map_or(range.start, |found| found.range.start);
        let above = private(range.end).map_or(range.end, |found| found.range.end);
        let wider = Range::new(range.start.min(below), range.end.max(above));
        if wider == range {
            break;
        }
        range = wider;
        register(uffd, range);
    }
    range
}

/// Fails where it has become something else, a file for instance. The next round then names other ranges.
fn register(uffd: &OwnedFd, range: Range) {
    if let Err(error) = userfaultfd::trap_writes(uffd.as_fd(), range.start, range.bytes()) {
        tracing::trace!(%range, %error, "cannot be registered again");
    }
}
