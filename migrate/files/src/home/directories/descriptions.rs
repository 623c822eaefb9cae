//! The part of the [`Watch`](super::watch::Watch) for cached served descriptors: it counts how often others have changed each file.
//!
//! The guest's own writes to them are all made by one thread, whose events are left out. Writes through a mapping, and those of other nodes to a
//! network file system, raise no event. They show in the file's size and times: at once on a local file system, elsewhere only once the times are old
//! enough (see [`compare`]).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};

use super::events::Event;
use super::syscalls::link;
use crate::lock;
use crate::protocol::Versions;

/// No clock by which files get their times has longer steps.
const TICK: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Descriptions {
    files: Vec<Watched>,
    /// The places in `files` of the descriptions.
    places: BTreeMap<u16, usize>,
    /// The thread that writes for the guest.
    writer: i32,
    /// Changes so far. It is locked while a file gets its version, so that none of them is missing in [`Self::versions`].
    newest: Mutex<u64>,
}

#[derive(Debug)]
struct Watched {
    /// Only a path (O_PATH): it keeps no lock and no description alive.
    file: OwnedFd,
    /// By which events name it. `None`: not all writes raise one.
    key: Option<Vec<u8>>,
    /// Its last change.
    version: AtomicU64,
    /// Locked during the guest's own writes.
    seen: Mutex<Option<Seen>>,
}

/// Size, and the times of the last change of contents and of attributes.
type Marks = (i64, (i64, u64), (i64, u64));

/// What a file looked like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    marks: Marks,
    since: Instant,
    /// Any change after the last look has other marks.
    is_certain: bool,
}

impl Descriptions {
    /// `mark` makes a file raise events, and returns its key.
    pub(super) fn new(all: &[(u16, BorrowedFd<'_>)], writer: i32, mark: impl Fn(BorrowedFd<'_>) -> Option<Vec<u8>>) -> io::Result<Self> {
        let (mut files, mut places, mut inodes) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for (id, description) in all {
            let stat = rustix::fs::fstat(description)?;
            let place = match inodes.entry((stat.st_dev, stat.st_ino)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    let file = rustix::fs::open(link(description), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
                    let (key, seen) = (mark(*description), Mutex::new(sample(&file)));
                    files.push(Watched { file, key, version: AtomicU64::new(0), seen });
                    *new.insert(files.len() - 1)
                }
            };
            places.insert(*id, place);
        }
        Ok(Self { files, places, writer, newest: Mutex::new(0) })
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.files.iter().any(|file| file.key.as_deref() == Some(key))
    }

    /// Whether some of the files can only be polled.
    pub(crate) fn lack_events(&self) -> bool {
        self.files.iter().any(|file| file.key.is_none())
    }

    /// Never waits for a disk.
    pub(super) fn note(&self, event: &Event<'_>) {
        if event.mask & libc::FAN_Q_OVERFLOW != 0 {
            self.lose();
        } else if event.mask & (libc::FAN_MODIFY | libc::FAN_ATTRIB) != 0 && event.thread != self.writer {
            let is_named = |file: &&Watched| event.objects.iter().any(|(key, _)| file.key.as_deref() == Some(*key));
            for file in self.files.iter().filter(is_named) {
                // Otherwise the next poll would count the same change again.
                if let Ok(mut seen) = file.seen.try_lock() {
                    *seen = sample(&file.file);
                }
                self.count_change(file);
            }
        }
    }

    /// Events are missing, so any file may have changed.
    pub(super) fn lose(&self) {
        self.files.iter().for_each(|file| self.count_change(file));
    }

    /// Finds the changes that have raised no event.
    pub(crate) fn poll(&self) {
        self.files.iter().for_each(|file| self.look(file, &mut lock(&file.seen)));
    }

    /// Lets the guest change the file of a description, which does not count.
    pub(crate) fn write<T>(&self, id: u16, write: impl FnOnce() -> T) -> T {
        let Some(file) = self.places.get(&id).map(|place| &self.files[*place]) else { return write() };
        if file.key.is_none() {
            let result = write();
            // Nobody can tell whose change the new times are.
            *lock(&file.seen) = None;
            return result;
        }
        let mut seen = lock(&file.seen);
        self.look(file, &mut seen);
        let result = write();
        *seen = sample(&file.file);
        result
    }

    /// The last known change.
    pub(crate) fn newest(&self) -> u64 {
        *lock(&self.newest)
    }

    pub(crate) fn versions(&self) -> Versions {
        let _complete = lock(&self.newest);
        Versions { files: self.places.iter().map(|(id, place)| (*id, self.files[*place].version.load(SeqCst))).collect(), stat: None }
    }

    fn look(&self, file: &Watched, seen: &mut Option<Seen>) {
        let compared = sample(&file.file).map(|now| compare(*seen, now.marks, now.since, file.key.is_some()));
        *seen = compared.map(|(seen, _)| seen);
        if compared.is_none_or(|(_, is_changed)| is_changed) {
            self.count_change(file);
        }
    }

    fn count_change(&self, file: &Watched) {
        let mut newest = lock(&self.newest);
        *newest += 1;
        file.version.store(*newest, SeqCst);
    }
}

fn sample(file: &OwnedFd) -> Option<Seen> {
    let stat = rustix::fs::fstat(file).ok()?;
    let marks = (stat.st_size, (stat.st_mtime, stat.st_mtime_nsec), (stat.st_ctime, stat.st_ctime_nsec));
    Some(Seen { marks, since: Instant::now(), is_certain: false })
}

/// Whether a file with these `marks` may have changed since the last look. Two changes within one step of the clock have the same times. So where the kernel
/// does not report them all, a new time counts as changed until it has been seen again after such a step: what was read in between may be older.
fn compare(before: Option<Seen>, marks: Marks, now: Instant, is_reported: bool) -> (Seen, bool) {
    match before.filter(|seen| seen.marks == marks) {
        Some(seen) if is_reported || seen.is_certain => (seen, false),
        Some(seen) => (Seen { is_certain: now.duration_since(seen.since) > TICK, ..seen }, true),
        None => (Seen { marks, since: now, is_certain: false }, true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_times_count_as_changed_until_they_are_old_enough() {
        let start = Instant::now();
        let after = |ms: u64| start + Duration::from_millis(ms);
        let (one, other) = ((1, (1, 0), (1, 0)), (1, (2, 0), (2, 0)));
        let (first, is_changed) = compare(None, one, start, false);
        assert!(is_changed);
        let (second, is_changed) = compare(Some(first), one, after(5), false);
        assert!(is_changed && !second.is_certain, "a change in the same step of the clock would not show");
        let (third, is_changed) = compare(Some(second), one, after(50), false);
        assert!(is_changed, "what was read before may be older");
        assert!(!compare(Some(third), one, after(51), false).1);
        assert!(compare(Some(third), other, after(52), false).1);
        assert!(!compare(Some(first), one, after(1), true).1, "the kernel would have told");
        assert!(compare(Some(first), other, after(1), true).1, "by a mapping");
    }
}
