//! Home's end of files that the guest's kernel caches: notices when somebody else changes one.
//!
//! The kernel reports each write(2) to fanotify before that returns, so before its writer can release a lock, write to a pipe or send a signal. Whoever looks
//! after having got one of these sees the change. The guest's own writes are all done by one thread, whose events are left out: everybody else's count, also
//! those of other guests of this home.
//!
//! Not reported are writes through a mapping, and those of other nodes to a network file system. They show in the file's size and times: at once on a local
//! file system, elsewhere only once the times are old enough (see [`compare`]).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use mosix_sys::fd_table;
use rustix::fs::{Mode, OFlags};

use super::calls::execute;
use crate::lock;
use crate::protocol::{Done, Versions, What};
use crate::sys;

/// No clock by which files get their times has longer steps.
const TICK: Duration = Duration::from_millis(20);
/// Reads of the event queue in one look. A writer that is faster has changed all files.
const MAX_READS: usize = 64;
/// File systems whose files change only by this kernel (`f_type` of statfs(2)): ext, XFS, Btrfs, F2FS, ZFS, tmpfs.
const LOCAL: [u64; 6] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x0102_1994];

type Job = Box<dyn FnOnce() + Send>;

/// The cached files of one guest.
#[derive(Debug)]
pub struct Originals {
    shared: Arc<Shared>,
    /// To the thread that writes. It ends with this.
    writer: Sender<Job>,
}

#[derive(Debug)]
struct Shared {
    /// A fanotify group.
    events: Option<OwnedFd>,
    /// The thread that writes.
    writer: i32,
    known: Mutex<Known>,
}

#[derive(Debug)]
struct Known {
    /// Changes so far.
    newest: u64,
    files: Vec<Original>,
    /// The places in `files` of the descriptions.
    places: BTreeMap<u16, usize>,
}

#[derive(Debug)]
struct Original {
    /// Only a path (O_PATH): it keeps no lock and no description alive.
    file: OwnedFd,
    /// By which events name it.
    handle: Option<Vec<u8>>,
    /// All writes are reported.
    is_reported: bool,
    /// Its last change.
    version: u64,
    seen: Option<Seen>,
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

impl Originals {
    /// Watches the files of these descriptions. The guest must not have read them yet.
    ///
    /// # Errors
    /// One cannot be looked at, or there can be no more threads.
    pub fn watch(descriptions: &[(u16, BorrowedFd<'_>)]) -> io::Result<Self> {
        // Without it the marks are all there is.
        let events = sys::fanotify().ok();
        let mut known = Known { newest: 0, files: Vec::new(), places: BTreeMap::new() };
        let mut inodes = BTreeMap::new();
        for (id, description) in descriptions {
            let stat = rustix::fs::fstat(description)?;
            let place = match inodes.get(&(stat.st_dev, stat.st_ino)) {
                Some(place) => *place,
                None => {
                    known.files.push(Original::watch(*description, events.as_ref())?);
                    known.files.len() - 1
                }
            };
            inodes.insert((stat.st_dev, stat.st_ino), place);
            known.places.insert(*id, place);
        }
        let (writer, jobs) = channel::<Job>();
        let (tell, started) = sync_channel(1);
        thread::Builder::new().name("guest-writes".into()).spawn(move || {
            let _ = tell.send(rustix::thread::gettid().as_raw_pid());
            jobs.into_iter().for_each(|job| job());
        })?;
        let thread = started.recv().map_err(io::Error::other)?;
        Ok(Self { shared: Arc::new(Shared { events, writer: thread, known: Mutex::new(known) }), writer })
    }

    /// Does what the guest wants with a description if that may change the file.
    ///
    /// # Errors
    /// See [`execute`].
    pub fn write(&self, id: u16, file: impl Deref<Target = File> + Send + 'static, what: What) -> Result<Done, i32> {
        let (tell, done) = sync_channel(1);
        let shared = self.shared.clone();
        let job = move || {
            let result = shared.write(id, &file, &what);
            // It may have been closed meanwhile, and must not outlive that.
            drop(file);
            let _ = tell.send(result);
        };
        self.writer.send(Box::new(job)).map_err(|_| libc::EIO)?;
        done.recv().unwrap_or(Err(libc::EIO))
    }

    /// The versions of all files, with every change whose write(2) has returned.
    pub fn versions(&self) -> Versions {
        let mut known = lock(&self.shared.known);
        self.shared.hear(&mut known);
        (0..known.files.len()).for_each(|place| known.look(place));
        Versions { files: known.places.iter().map(|(id, place)| (*id, known.files[*place].version)).collect(), stat: None }
    }

    /// Readable when somebody may have changed a file. `None`: the kernel does not tell.
    pub fn events(&self) -> Option<BorrowedFd<'_>> {
        self.shared.events.as_ref().map(AsFd::as_fd)
    }
}

impl Shared {
    fn write(&self, id: u16, file: &File, what: &What) -> Result<Done, i32> {
        let mut known = lock(&self.known);
        let Some(place) = known.places.get(&id).copied() else {
            drop(known);
            return execute(file, what);
        };
        if !known.files[place].is_reported {
            drop(known);
            let result = execute(file, what);
            // Nobody can tell whose change the new times are.
            lock(&self.known).files[place].seen = None;
            return result;
        }
        known.look(place);
        let result = execute(file, what);
        let original = &mut known.files[place];
        original.seen = original.marks().map(|marks| Seen { marks, since: Instant::now(), is_certain: false });
        result
    }

    /// Takes what the kernel has reported.
    fn hear(&self, known: &mut Known) {
        let Some(events) = &self.events else { return };
        let mut buffer = [0; 4096];
        for _ in 0..MAX_READS {
            let Ok(count @ 1..) = rustix::io::read(events, &mut buffer) else { return };
            for event in reported(&buffer[..count]).filter(|event| event.thread != self.writer) {
                known.changed(event.handle);
            }
        }
        known.changed(None);
    }
}

impl Known {
    /// A file of which only this is known; `None`: any.
    fn changed(&mut self, handle: Option<&[u8]>) {
        let is_it = |file: &Original| handle.is_none() || file.handle.is_none() || file.handle.as_deref() == handle;
        let is_known = self.files.iter().any(is_it);
        self.newest += 1;
        let version = self.newest;
        self.files.iter_mut().filter(|file| !is_known || is_it(file)).for_each(|file| file.version = version);
    }

    fn look(&mut self, place: usize) {
        let file = &mut self.files[place];
        let (seen, is_changed) = match file.marks() {
            Some(marks) => {
                let (seen, is_changed) = compare(file.seen, marks, Instant::now(), file.is_reported);
                (Some(seen), is_changed)
            }
            None => (None, true),
        };
        file.seen = seen;
        if is_changed {
            self.newest += 1;
            file.version = self.newest;
        }
    }
}

impl Original {
    fn watch(description: BorrowedFd<'_>, events: Option<&OwnedFd>) -> io::Result<Self> {
        let path = fd_table::link(std::os::fd::AsRawFd::as_raw_fd(&description));
        let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let is_local = is_local(&file);
        let is_marked = events.is_some_and(|events| sys::mark(events.as_fd(), description).is_ok());
        let mut original = Self { handle: sys::handle(description).ok(), file, is_reported: is_local && is_marked, version: 0, seen: None };
        original.seen = original.marks().map(|marks| Seen { marks, since: Instant::now(), is_certain: false });
        Ok(original)
    }

    fn marks(&self) -> Option<Marks> {
        let stat = rustix::fs::fstat(&self.file).ok()?;
        Some((stat.st_size, (stat.st_mtime, stat.st_mtime_nsec), (stat.st_ctime, stat.st_ctime_nsec)))
    }
}

/// Whether a file changes only by this kernel.
#[must_use]
pub fn is_local(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| LOCAL.contains(&(found.f_type as u64)))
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

#[derive(Debug, PartialEq, Eq)]
struct Event<'a> {
    thread: i32,
    /// `None`: the queue was full, or this kernel writes something else.
    handle: Option<&'a [u8]>,
}

/// `struct fanotify_event_metadata`, each followed by a `struct fanotify_event_info_fid`.
fn reported(mut bytes: &[u8]) -> impl Iterator<Item = Event<'_>> {
    /// Of the first, and where the file's handle begins in the second.
    const HEAD: usize = 24;
    const HANDLE: usize = 12;
    std::iter::from_fn(move || {
        let number = |from: usize| bytes.get(from..from + 4)?.try_into().ok().map(i32::from_ne_bytes);
        let length = usize::try_from(number(0)?).ok().filter(|length| *length >= HEAD)?;
        let thread = number(HEAD - 4)?;
        let event = bytes.get(..length)?;
        bytes = &bytes[length..];
        let handle = event.get(HEAD + HANDLE..).and_then(sys::whole_handle);
        Some(Event { thread, handle })
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::protocol::Place;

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

    #[test]
    fn events_name_thread_and_file() {
        let event = |thread: i32, handle: &[u8]| {
            let length = (36 + handle.len()) as u32;
            let mut bytes = length.to_ne_bytes().to_vec();
            bytes.extend([3, 0, 24, 0]);
            bytes.extend(2u64.to_ne_bytes());
            bytes.extend((-1i32).to_ne_bytes());
            bytes.extend(thread.to_ne_bytes());
            bytes.extend([[1, 0, 0, 0], [9; 4], [9; 4]].concat());
            [bytes, handle.to_vec()].concat()
        };
        let handle = [4u32.to_ne_bytes(), 1u32.to_ne_bytes(), [7; 4]].concat();
        let mut bytes = [event(5, &handle), event(6, &handle)].concat();
        let found: Vec<_> = reported(&bytes).collect();
        assert_eq!(found, [5, 6].map(|thread| Event { thread, handle: Some(handle.as_slice()) }));
        bytes.truncate(60);
        assert_eq!(reported(&bytes).count(), 1);
        assert_eq!(reported(&[0; 24]).count(), 0);
    }

    #[test]
    fn everybody_elses_writes_are_changes_and_ones_own_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join(name)).unwrap();
        let (file, again, other) = (open("a"), open("a"), open("b"));
        let originals = Originals::watch(&[(1, file.as_fd()), (2, again.as_fd()), (3, other.as_fd())]).unwrap();
        if originals.events().is_none() {
            return println!("skipped: no fanotify");
        }
        let versions = || originals.versions().files.into_iter().map(|(_, version)| version).collect::<Vec<_>>();
        assert_eq!(versions(), [0, 0, 0]);
        let write = || What::Write { at: Place::At(3), bytes: vec![1; 9] };
        let shared = Arc::new(file.try_clone().unwrap());
        assert_eq!(originals.write(1, shared.clone(), write()), Ok(Done::Count(9)));
        assert_eq!(versions(), [0, 0, 0], "its own");
        for _ in 0..100 {
            let before = versions();
            // The same bytes, in the same step of the clock as one of its own.
            originals.write(1, shared.clone(), write()).unwrap();
            again.write_all_at(&[1; 9], 3).unwrap();
            let after = versions();
            assert!(after[0] > before[0] && after[0] == after[1] && after[2] == before[2], "{before:?} {after:?}");
        }
        let before = versions();
        (&other).write_all(b"x").unwrap();
        let after = versions();
        assert!(after[0] == before[0] && after[2] > before[2]);
    }
}
