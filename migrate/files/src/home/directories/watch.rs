//! Notices what others than the guest change in folders that it knows, in files that it has open, and in its cached [`Descriptions`].
//!
//! The kernel queues a fanotify event before the system call that causes it returns. So whoever reads the queue after it has received a message, a signal or
//! a lock knows all that its sender did before. The guest's own calls are made by threads whose events are left out.
//!
//! A file keeps its mark after it is closed ([`retained`](super::retained)): only that reports changes by a name in another folder. A store through a mapping
//! raises no event: an open file is [polled](super::mapped_stores) while somebody could store, and the guest forgets a closed one when somebody opens it.
//! If the holder defers the close, home still has a description with which it can tell readers from writers ([`Watch::report_writers`]).
//!
//! link(2) raises no event in the directory of the file's old name. So each file whose attributes the guest may cache has a mark, too ([`Watch::links`]).
//!
//! Only what the guest knows is marked, since each event costs those who cause it some us. A folder in which others change much after the guest has looked at it
//! loses its mark: then the guest knows nothing of it until it looks again. If it soon does, both work there, and it keeps the mark for longer.

use std::collections::{HashMap, HashSet};
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};

use super::change_log::Log;
use super::descriptions::Descriptions;
use super::event_queues::EventQueues;
use super::events::{Event, reported};
use super::mapped_stores::{Search, Stores};
use super::mounts::{self, mounts_version};
use super::retained::Retained;
use super::syscalls::{inode, link, look_at};
use super::writers;
use crate::home::fanotify_groups;
use crate::home::shared_descriptors::originals::is_local;
use crate::lock;
use crate::sys;
use crate::trees::openers::FileId;
use crate::trees::protocol::{Call, Inode, News, UNWATCHED};

/// Folders and open files of one guest that are watched. Others are not cached.
const MAX_OBJECTS: usize = 32_768;
/// Maximum number of files whose link counts are watched for one guest. The attributes of others are not cached.
const MAX_LINKED: usize = 1 << 17;
/// Changes in a folder since the guest looked at it, after which it is not watched any more.
const MAX_UNSEEN: u32 = 32;
/// The same for a folder to which the guest always comes back.
const MOST_UNSEEN: u32 = 1 << 16;
/// A guest comes back to a folder if it looks at it within this time after the end of the watch.
const RETURN: Duration = Duration::from_secs(10);
/// Folders of which that is known.
const MAX_LEFT: usize = 1024;
/// Reads of the event queue in one look.
const MAX_READS: usize = 64;
const BUFFER_BYTES: usize = 64 << 10;
/// After a search for the writers of a file, the next one waits this many times as long as it took.
const SEARCH_PAUSE_FACTOR: u32 = 50;

#[derive(Debug)]
pub(crate) struct Watch {
    events: Option<EventQueues>,
    known: Mutex<Known>,
    /// The [`mounts_version`] that the log includes.
    mounts: AtomicU64,
    /// Without it, files are polled until a search has found no writer.
    _leases: Option<Arc<writers::Keeper>>,
}

#[derive(Debug, Default)]
struct Known {
    /// Threads that make the guest's calls.
    own: Vec<i32>,
    /// By their [keys](key).
    objects: HashMap<Vec<u8>, Object>,
    /// Closed files that are still watched, with their keys.
    retained: Retained<(Vec<u8>, Arc<OwnedFd>)>,
    /// The numbers of the files whose link counts are watched, by their keys. A file keeps its number when it is opened.
    linked: HashMap<Vec<u8>, u32>,
    /// Last number given to an object.
    last: u32,
    /// Names have gone since [`Watch::has_lost_names`].
    has_lost_names: bool,
    log: Log,
    /// Their files keep their marks.
    descriptions: Weak<Descriptions>,
    /// For events.
    buffer: Vec<u8>,
    /// Folders that are not watched any more, by their keys.
    left: HashMap<Vec<u8>, Left>,
    /// Some of them still have their marks.
    has_marks: bool,
    /// Keys of the files that may have to be polled.
    polled: HashSet<Vec<u8>>,
    /// Keys of the files that [report writers](Object::reports_writers), and that others have just opened.
    untested: HashSet<Vec<u8>>,
    /// No search for writers begins before this time.
    next_search: Option<Instant>,
}

#[derive(Debug)]
struct Left {
    at: Instant,
    /// [`Object::max_unseen`] of its watch.
    max_unseen: u32,
    has_mark: bool,
}

#[derive(Debug)]
struct Object {
    number: u32,
    inode: Inode,
    /// How often the guest has it open; a folder stays.
    opens: u32,
    /// The guest has opened it more than once since it was marked.
    is_reopened: bool,
    /// A new writer counts as a change.
    reports_writers: bool,
    is_folder: bool,
    /// Changes in it since the guest looked at it.
    unseen: u32,
    /// With more of them the watch ends.
    max_unseen: u32,
    stores: Stores,
}

impl Watch {
    /// `own`: thread IDs.
    pub(crate) fn new(own: Vec<i32>) -> Self {
        Self {
            events: EventQueues::new().inspect_err(fanotify_groups::report_failure).ok(),
            known: Mutex::new(Known { own, ..Known::default() }),
            mounts: mounts_version().into(),
            _leases: writers::prepare().ok(),
        }
    }

    /// These threads make the calls of a further job.
    pub(super) fn add_threads(&self, threads: &[i32]) {
        lock(&self.known).own.extend(threads);
    }

    /// What they change from now on is reported.
    pub(super) fn remove_threads(&self, threads: &[i32]) {
        let mut known = lock(&self.known);
        self.hear(&mut known);
        known.own.retain(|own| !threads.contains(own));
    }

    /// A process that the searches for writers have left out may now store through a mapping.
    pub(super) fn repeat_searches(&self) {
        let known = &mut *lock(&self.known);
        for (key, object) in &mut known.objects {
            if object.stores.doubt_search() {
                object.reports_writers = false;
                known.log.add(object.number, b"", false, true);
                known.polled.insert(key.clone());
            }
        }
    }

    /// Watches a folder; its contents must not have been read yet. Returns its number, or 0 if that is impossible.
    pub(super) fn folder(&self, folder: BorrowedFd<'_>) -> u32 {
        self.mark(folder, true).map_or(0, |(number, _)| number)
    }

    /// The same for a file until [`Self::release`].
    pub(super) fn file(&self, file: &Arc<File>) -> u32 {
        let Some((number, key)) = self.mark(file.as_fd(), false) else { return 0 };
        let known = &mut *lock(&self.known);
        if let Some(object) = known.objects.get_mut(&key) {
            object.stores.add(file, Instant::now());
            known.polled.extend(object.stores.must_poll().then_some(key));
        }
        number
    }

    /// The same for served descriptors, as long as the result lives. Thread `writer` makes the guest's writes to them.
    pub(crate) fn descriptions(&self, all: &[(u16, BorrowedFd<'_>)], writer: i32) -> io::Result<Arc<Descriptions>> {
        let mark = |file: BorrowedFd<'_>| {
            sys::mark(self.events.as_ref()?.group(&self.system(file)?).as_fd(), file).ok()?;
            key(file).ok()
        };
        let descriptions = Arc::new(Descriptions::new(all, writer, mark)?);
        lock(&self.known).descriptions = Arc::downgrade(&descriptions);
        Ok(descriptions)
    }

    /// Reports a change of a watched file when another process opens it for writing. Returns false if one may have done so already.
    pub(super) fn report_writers(&self, file: BorrowedFd<'_>) -> bool {
        let Ok(key) = key(file) else { return false };
        let mut known = lock(&self.known);
        let Some(object) = known.objects.get_mut(&key) else { return false };
        object.reports_writers = !object.stores.is_possible();
        object.reports_writers
    }

    /// The ID of the object's file system, if changes there are reported.
    pub(super) fn system(&self, object: BorrowedFd<'_>) -> Option<[u8; 8]> {
        // Of other file systems the kernel reports only what is done by this node.
        let system = system_of(object).ok().filter(|_| is_local(object))?;
        self.events.as_ref()?.prepare(system, object).map(|()| system)
    }

    /// Watches the link count of `name` in `directory`, or of the descriptor's own file if the name is empty. Its attributes must not have been read
    /// yet. Returns the value for [`Attributes::watch`](crate::trees::protocol::Attributes::watch).
    pub(super) fn links(&self, system: [u8; 8], directory: BorrowedFd<'_>, name: &CStr) -> u32 {
        let (Some(events), Ok(handle)) = (&self.events, sys::handle_at(directory, name)) else { return UNWATCHED };
        let (key, mut known) = ([&system[..], &handle].concat(), lock(&self.known));
        if let Some(number) = known.linked.get(&key) {
            return *number;
        }
        let open = known.objects.get(&key).map(|object| object.number);
        if known.linked.len() >= MAX_LINKED || sys::watch_links(events.group(&system).as_fd(), directory, name).is_err() {
            return if open.is_some() { 0 } else { UNWATCHED };
        }
        let number = open.unwrap_or_else(|| known.next_number());
        known.linked.insert(key, number);
        number
    }

    /// Returns the object's number and key.
    fn mark(&self, object: BorrowedFd<'_>, is_folder: bool) -> Option<(u32, Vec<u8>)> {
        let events = self.events.as_ref()?.group(&self.system(object)?);
        let (handle, inode) = (key(object).ok()?, inode(&look_at(object).ok()?));
        let mut known = lock(&self.known);
        if let Some(object) = known.objects.get_mut(&handle) {
            // Copies of one disk image have the same ID, and their events cannot be told apart.
            if object.inode.device != inode.device {
                return None;
            }
            (object.opens, object.is_reopened, object.unseen) = (object.opens + 1, true, 0);
            return Some((object.number, handle));
        }
        if known.objects.len() >= MAX_OBJECTS {
            return None;
        }
        sys::watch(events.as_fd(), object, is_folder).ok()?;
        let number = known.linked.get(&handle).copied().unwrap_or_else(|| known.next_number());
        let left = known.left.remove(&handle).filter(|left| left.at.elapsed() < RETURN);
        let max_unseen = left.map_or(MAX_UNSEEN, |left| left.max_unseen.saturating_mul(2).min(MOST_UNSEEN));
        known.objects.insert(
            handle.clone(),
            Object {
                number,
                inode,
                opens: 1,
                is_reopened: false,
                reports_writers: false,
                is_folder,
                unseen: 0,
                max_unseen,
                stores: Stores::default(),
            },
        );
        Some((number, handle))
    }

    /// The guest looks for a name in a folder.
    pub(super) fn is_used(&self, folder: BorrowedFd<'_>) {
        let Ok(handle) = key(folder) else { return };
        lock(&self.known).objects.entry(handle).and_modify(|object| object.unseen = 0);
    }

    /// The guest has closed a file.
    pub(super) fn release(&self, file: BorrowedFd<'_>) {
        let (Ok(handle), Ok(found)) = (key(file), look_at(file)) else { return };
        let (inode, mut known) = (inode(&found), lock(&self.known));
        let Some(object) = known.objects.get_mut(&handle).filter(|object| object.inode == inode && object.opens > 0) else { return };
        object.opens -= 1;
        if object.opens > 0 {
            return;
        }
        object.reports_writers = false;
        let may_be_mapped = object.stores.is_possible();
        let path = known.retained.take(&inode).map(|(_, path)| path);
        let path = path.or_else(|| rustix::fs::open(link(&file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok().map(Arc::new));
        // Checked under the lock: the event of a later deletion finds the file retained.
        let is_deleted = look_at(file).is_ok_and(|found| found.stx_nlink == 0);
        let is_written = rustix::fs::fcntl_getfl(file).is_ok_and(|flags| flags & OFlags::ACCMODE != OFlags::RDONLY);
        match path {
            Some(path) if !is_deleted && may_be_mapped => self.retire(&mut known, inode, (handle, path)),
            Some(path) if !is_deleted => {
                if let Some((oldest, file)) = known.retained.add(inode, (handle, path)) {
                    self.retire(&mut known, oldest, file);
                }
            }
            Some(path) if !is_written => self.retire(&mut known, inode, (handle, path)),
            // A temporary file must give back its space at once.
            _ if is_deleted => drop(self.unmark(&mut known, &handle, file)),
            _ => {
                let number = self.unmark(&mut known, &handle, file);
                number.into_iter().for_each(|number| known.log.add(number, b"", false, true));
            }
        }
    }

    /// The same if the guest has dropped the contents: the file is then watched as before its open.
    pub(super) fn release_uncached(&self, file: BorrowedFd<'_>) {
        let (Ok(handle), Ok(found)) = (key(file), look_at(file)) else { return };
        let mut known = lock(&self.known);
        let is_linked = known.linked.contains_key(&handle);
        // A second open, whose contents the guest keeps, may have overtaken this call.
        match known.objects.get_mut(&handle).filter(|object| object.inode == inode(&found) && !object.is_reopened) {
            Some(object) if is_linked && !object.stores.is_possible() => {
                object.opens = 0;
                self.unmark(&mut known, &handle, file);
            }
            _ => {
                drop(known);
                self.release(file);
            }
        }
    }

    /// Ends the watch over a file that is not open. Returns its number.
    fn unmark(&self, known: &mut Known, key: &[u8], file: BorrowedFd<'_>) -> Option<u32> {
        let number = known.objects.get(key).filter(|object| object.opens == 0)?.number;
        known.objects.remove(key);
        if known.descriptions.upgrade().is_some_and(|descriptions| descriptions.has(key)) {
            return Some(number);
        }
        // An error means that the mark has gone with the file.
        let group = self.events.as_ref()?.group(key.first_chunk()?);
        let events = group.as_fd();
        let _ = if known.linked.contains_key(key) { sys::unwatch_contents(events, file) } else { sys::unwatch(events, file, false) };
        Some(number)
    }

    /// The same, and makes the guest drop the contents.
    fn retire(&self, known: &mut Known, inode: Inode, (key, path): (Vec<u8>, Arc<OwnedFd>)) {
        if let Some(number) = self.unmark(known, &key, path.as_fd()) {
            known.log.add(number, b"", false, true);
            known.retained.retire(inode, (key, path), known.log.newest);
        }
    }

    /// A file that the guest has closed, and may be about to open again.
    pub(super) fn retained(&self, inode: &Inode) -> Option<Arc<OwnedFd>> {
        lock(&self.known).retained.get(inode).map(|(_, path)| path.clone())
    }

    /// Some of them are only kept until the guest knows of a change.
    pub(super) fn has_retired(&self) -> bool {
        lock(&self.known).retained.has_retired()
    }

    /// Some files can change without an event.
    pub(super) fn polls(&self) -> bool {
        !lock(&self.known).polled.is_empty()
    }

    /// The guest has removed a name of this inode.
    pub(super) fn unlinked(&self, inode: &Inode) {
        let mut known = lock(&self.known);
        if let Some((key, path)) = known.take_if_deleted(inode) {
            self.unmark(&mut known, &key, path.as_fd());
        }
    }

    /// Retires the closed files on other devices.
    pub(super) fn keep_only(&self, devices: &[u64]) {
        let known = &mut *lock(&self.known);
        for inode in known.retained.inodes().into_iter().filter(|inode| !devices.contains(&inode.device)) {
            known.retained.take(&inode).into_iter().for_each(|file| self.retire(known, inode, file));
        }
    }

    /// The guest has gone.
    pub(super) fn close(&self) {
        lock(&self.known).retained = Retained::default();
    }

    /// Some folders are not watched any more, but still have their marks.
    pub(super) fn has_left(&self) -> bool {
        lock(&self.known).has_marks
    }

    /// Takes their marks away; each is in the file system of one of these `places`. The calling thread must be root's.
    pub(super) fn unmark_left(&self, places: &[BorrowedFd<'_>]) {
        let mut known = lock(&self.known);
        known.has_marks = false;
        for (handle, left) in known.left.iter_mut().filter(|(_, left)| left.has_mark) {
            left.has_mark = false;
            let Some((system, handle)) = handle.split_first_chunk() else { continue };
            let mut places = places.iter().filter(|place| system_of(**place).is_ok_and(|other| other == *system));
            let folder = places.find_map(|place| sys::open_by_handle(*place, handle).ok());
            if let (Some(events), Some(folder)) = (&self.events, folder) {
                let _ = sys::unwatch(events.group(system).as_fd(), folder.as_fd(), true);
            }
        }
        if known.left.len() > MAX_LEFT {
            known.left.clear();
        }
    }

    /// Number of the last change whose system call has returned.
    pub(crate) fn newest(&self) -> u64 {
        let mut known = lock(&self.known);
        self.hear(&mut known);
        known.log.newest
    }

    /// The same for a call that is about to be made. Its answer can be cached as of that change.
    pub(super) fn begin_call(&self, call: &Call) -> u64 {
        let mut known = lock(&self.known);
        self.hear(&mut known);
        known.log.outdated.note_call(call);
        known.log.newest
    }

    /// The same, if that is known without waiting for a lock or a disk, and anything is watched.
    pub(super) fn try_newest(&self) -> Option<u64> {
        let known = self.known.try_lock().ok()?;
        (known.last > 0 && known.polled.is_empty() && self.events.is_some() && !self.has_events()).then_some(known.log.newest)
    }

    /// The same, as far as the events have been read.
    pub(super) fn logged(&self) -> u64 {
        lock(&self.known).log.newest
    }

    /// The last logged change that is more than a further write to an [outdated](super::outdated) file.
    pub(super) fn urgent(&self) -> u64 {
        lock(&self.known).log.urgent
    }

    /// The changes that have been logged since the last call of this, if any.
    pub(super) fn take_unpushed(&self) -> Option<News> {
        lock(&self.known).log.take_unpushed()
    }

    /// Whether others have deleted or renamed anything since this was asked last, as far as it has been heard.
    pub(super) fn has_lost_names(&self) -> bool {
        std::mem::take(&mut lock(&self.known).has_lost_names)
    }

    /// All changes after this one whose system calls have returned. `has_writers` searches the processes of this node for one that could store to a file.
    pub(super) fn since(&self, after: u64, has_writers: impl FnOnce(FileId) -> bool) -> News {
        let mut known = lock(&self.known);
        self.hear(&mut known);
        let (begun, has_polled) = (Instant::now(), !known.polled.is_empty());
        if let Some((key, search)) = known.test_writers(begun) {
            drop(known);
            let has_writers = has_writers(search.file);
            known = lock(&self.known);
            known.next_search = Some(Instant::now() + begun.elapsed() * SEARCH_PAUSE_FACTOR);
            known.objects.get_mut(&key).filter(|_| !has_writers).into_iter().for_each(|object| object.stores.found_none(search));
            self.hear(&mut known);
        }
        known.poll();
        // A writer that has closed its file just before the test has left an event.
        if has_polled {
            self.hear(&mut known);
        }
        known.retained.acknowledge(after, Instant::now());
        known.log.since(after)
    }

    /// Readable when there may be one. `None`: this kernel does not tell.
    pub(crate) fn events(&self) -> Option<BorrowedFd<'_>> {
        self.events.as_ref().map(EventQueues::pollable)
    }

    /// Whether [`Self::newest`] may have events to read. Never blocks.
    pub(super) fn has_events(&self) -> bool {
        self.events.as_ref().is_some_and(|events| !events.is_empty() || mounts_version() != self.mounts.load(Ordering::Relaxed))
    }

    fn hear(&self, known: &mut Known) {
        let version = mounts_version();
        let before = self.mounts.swap(version, Ordering::Relaxed);
        if before != version {
            known.note_mounts(mounts::changed_names(before, version));
        }
        self.read_events(known);
        // A writer that has closed its file just before the test has left an event.
        if known.test_openers() {
            self.read_events(known);
            known.test_openers();
        }
    }

    fn read_events(&self, known: &mut Known) {
        let Some(events) = &self.events else { return };
        let mut buffer = std::mem::take(&mut known.buffer);
        buffer.resize(BUFFER_BYTES, 0);
        let (mut reads, descriptions) = (0, known.descriptions.upgrade());
        while reads < MAX_READS
            && let Some(count) = events.read(&mut buffer)
        {
            for event in reported(&buffer[..count]) {
                descriptions.iter().for_each(|descriptions| descriptions.note(&event));
                let is_own = known.own.contains(&event.thread);
                known.note_links(&event, is_own);
                if is_own {
                    continue;
                }
                known.note(&event);
                for inode in known.note_writers(&event) {
                    known.retained.take(&inode).into_iter().for_each(|file| self.retire(known, inode, file));
                }
                for inode in known.may_be_deleted(&event) {
                    known.take_if_deleted(&inode).into_iter().for_each(|file| self.retire(known, inode, file));
                }
            }
            reads += 1;
        }
        known.buffer = buffer;
        if reads == MAX_READS {
            known.log.lose();
            descriptions.iter().for_each(|descriptions| descriptions.lose());
        }
    }
}

/// The ID of the file system and the file's handle, as events have them.
fn key(object: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    Ok([&system_of(object)?[..], &sys::handle(object)?].concat())
}

fn system_of(object: BorrowedFd<'_>) -> io::Result<[u8; 8]> {
    // The first of its two 32-bit words is the low half.
    Ok(rustix::fs::fstatvfs(object)?.f_fsid.to_le_bytes())
}

impl Known {
    fn next_number(&mut self) -> u32 {
        self.last += 1;
        self.last
    }

    fn note_mounts(&mut self, names: Option<Vec<(Inode, Vec<u8>)>>) {
        let Some(names) = names else { return self.log.lose() };
        for (directory, name) in names {
            let number = self.objects.values().find(|object| object.inode == directory).map(|object| object.number);
            number.into_iter().for_each(|number| self.log.add(number, &name, true, false));
        }
    }

    fn note_links(&mut self, event: &Event<'_>, is_own: bool) {
        for (key, _) in event.objects.iter().filter(|(_, name)| name.is_empty()) {
            let Some(number) = self.linked.get(*key).copied() else { continue };
            if event.mask & libc::FAN_ATTRIB != 0 && !is_own {
                self.log.add(number, b"", false, false);
            }
            if event.mask & libc::FAN_DELETE_SELF != 0 {
                self.linked.remove(*key);
            }
        }
    }

    /// The kernel reports a change of the link count as one of attributes.
    fn may_be_deleted(&self, event: &Event<'_>) -> Vec<Inode> {
        if event.mask & libc::FAN_Q_OVERFLOW != 0 {
            return self.retained.inodes();
        }
        let objects = event.objects.iter().filter(|_| event.mask & libc::FAN_ATTRIB != 0).filter_map(|(key, _)| self.objects.get(*key));
        objects.filter(|object| !object.is_folder).map(|object| object.inode).collect()
    }

    fn take_if_deleted(&mut self, inode: &Inode) -> Option<(Vec<u8>, Arc<OwnedFd>)> {
        let (_, path) = self.retained.get(inode)?;
        if look_at(path).is_ok_and(|found| found.stx_nlink > 0) { None } else { self.retained.take(inode) }
    }

    /// Returns the closed files that somebody may map after this event.
    fn note_writers(&mut self, event: &Event<'_>) -> Vec<Inode> {
        let (keys, mask): (Vec<Vec<u8>>, u64) = match event.mask & libc::FAN_Q_OVERFLOW {
            0 => (event.objects.iter().map(|(key, _)| key.to_vec()).collect(), event.mask),
            _ => (self.objects.keys().cloned().collect(), libc::FAN_OPEN),
        };
        let (mut closed, now) = (Vec::new(), Instant::now());
        for key in keys {
            let Some(object) = self.objects.get_mut(&key).filter(|object| !object.is_folder) else { continue };
            object.stores.note(mask, now);
            closed.extend((object.opens == 0 && object.stores.is_possible()).then_some(object.inode));
            if object.reports_writers && object.stores.is_possible() {
                self.untested.insert(key);
            } else if object.stores.must_poll() {
                self.polled.insert(key);
            }
        }
        closed
    }

    /// Reports the [untested](Self::untested) files that may have a writer. Returns whether any file was tested.
    fn test_openers(&mut self) -> bool {
        let (untested, now) = (std::mem::take(&mut self.untested), Instant::now());
        for key in &untested {
            let Some(object) = self.objects.get_mut(key) else { continue };
            object.stores.try_lease(now);
            if object.stores.is_possible() {
                object.reports_writers = false;
                self.log.add(object.number, b"", false, true);
                self.polled.insert(key.clone());
            }
        }
        !untested.is_empty()
    }

    /// Tests the polled files for writers. Returns at most one search that this needs.
    fn test_writers(&mut self, now: Instant) -> Option<(Vec<u8>, Search)> {
        let (may_search, mut found) = (self.next_search.is_none_or(|next| now >= next), None);
        for key in &self.polled {
            let search = self.objects.get_mut(key).and_then(|object| object.stores.test(now, may_search && found.is_none()));
            found = found.or(search.map(|search| (key.clone(), search)));
        }
        found
    }

    fn poll(&mut self) {
        self.polled.retain(|key| {
            let Some(object) = self.objects.get_mut(key).filter(|object| object.stores.must_poll()) else { return false };
            if object.stores.poll() {
                self.log.add(object.number, b"", false, true);
            }
            true
        });
    }

    fn note(&mut self, event: &Event<'_>) {
        if event.mask == libc::FAN_OPEN {
            return;
        }
        let loses = libc::FAN_DELETE | libc::FAN_MOVED_FROM | libc::FAN_MOVED_TO | libc::FAN_Q_OVERFLOW;
        self.has_lost_names |= event.mask & loses != 0;
        if event.mask & libc::FAN_Q_OVERFLOW != 0 {
            return self.log.lose();
        }
        let names = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVED_FROM | libc::FAN_MOVED_TO;
        let (is_renamed, is_written) = (event.mask & names != 0, event.mask & (libc::FAN_MODIFY | libc::FAN_CLOSE_WRITE) != 0);
        for (handle, name) in &event.objects {
            let Some(object) = self.objects.get_mut(*handle) else { continue };
            object.unseen += 1;
            if object.is_folder && object.unseen > object.max_unseen {
                self.log.end(object.number);
                let left = Left { at: Instant::now(), max_unseen: object.max_unseen, has_mark: true };
                self.left.extend(self.objects.remove_entry(*handle).map(|(handle, _)| (handle, left)));
                self.has_marks = true;
            } else {
                self.log.add(object.number, name, is_renamed, is_written);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn others_changes_are_seen_when_their_call_returns() {
        let dir = tempfile::tempdir().unwrap();
        let open = |path: &std::path::Path| File::open(path).unwrap();
        fs::write(dir.path().join("old"), "1").unwrap();
        let watch = Watch::new(vec![]);
        let folder = watch.folder(open(dir.path()).as_fd());
        let old = Arc::new(open(&dir.path().join("old")));
        let file = watch.file(&old);
        if folder == 0 {
            return println!("skipped: no fanotify");
        }
        assert!(file > folder);
        let mut seen = 0;
        let mut changes = || {
            let news = watch.since(seen, |_| false);
            seen = news.newest;
            news.changes.unwrap().into_iter().map(|one| (one.watch, one.name, one.is_renamed, one.is_written)).collect::<Vec<_>>()
        };
        assert_eq!(changes(), []);
        fs::create_dir(dir.path().join("new")).unwrap();
        assert_eq!(changes(), [(folder, b"new".to_vec(), true, false)]);
        File::options().append(true).open(dir.path().join("old")).and_then(|mut file| std::io::Write::write_all(&mut file, b"2")).unwrap();
        assert_eq!(changes(), [(folder, b"old".to_vec(), false, true), (file, vec![], false, true)]);
        // By a name that is in no folder that is watched.
        let other = tempfile::tempdir_in(dir.path().parent().unwrap()).unwrap();
        fs::rename(dir.path().join("old"), other.path().join("old")).unwrap();
        // As it was written before: see `Log::add`.
        assert!(changes().contains(&(folder, b"old".to_vec(), true, true)));
        fs::write(other.path().join("old"), "3").unwrap();
        assert_eq!(changes(), [(file, vec![], false, true)]);
        watch.release(old.as_fd());
        fs::write(other.path().join("old"), "4").unwrap();
        assert_eq!(changes(), [(file, vec![], false, true)], "the guest still has its contents");
        assert!(watch.has_retired());
        let own = Watch::new(vec![rustix::thread::gettid().as_raw_pid()]);
        own.folder(open(dir.path()).as_fd());
        fs::write(dir.path().join("by this thread"), "").unwrap();
        assert_eq!(own.newest(), 0);
    }

    #[test]
    fn other_readers_are_reported_only_if_the_guest_may_have_the_contents() {
        for is_reopened in [false, true] {
            // An empty file needs no lease, which another test could break.
            let (named, watch) = (tempfile::NamedTempFile::new().unwrap().into_temp_path(), Watch::new(vec![]));
            let file = Arc::new(File::open(&named).unwrap());
            let Some(system) = watch.system(file.as_fd()) else { return println!("skipped: no fanotify") };
            assert_eq!(watch.links(system, file.as_fd(), c""), watch.file(&file));
            if is_reopened {
                watch.file(&file);
                watch.release(file.as_fd());
            }
            watch.release_uncached(file.as_fd());
            fs::read(&named).unwrap();
            let reported = watch.newest();
            assert_eq!(reported > 0, is_reopened);
            drop(named);
            assert!(watch.newest() > reported, "its link count is still watched");
        }
    }

    #[test]
    fn a_folder_in_which_others_work_is_left_until_the_guest_looks_again() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, watch) = (File::open(dir.path()).unwrap(), Watch::new(vec![]));
        let number = watch.folder(folder.as_fd());
        if number == 0 {
            return println!("skipped: no fanotify");
        }
        // The kernel reports several changes of one file as one.
        let work = || (0..2 * MAX_UNSEEN).for_each(|name| fs::write(dir.path().join(name.to_string()), "new").unwrap());
        work();
        let news = watch.since(0, |_| false);
        assert!(matches!(news.changes.as_deref(), Some([change]) if change.ends_watch() && change.watch == number));
        assert!(watch.has_left());
        watch.unmark_left(&[folder.as_fd()]);
        work();
        assert_eq!((watch.newest(), watch.has_left()), (news.newest, false));
        assert!(watch.folder(folder.as_fd()) > number);
        fs::write(dir.path().join("other"), "").unwrap();
        assert_eq!(watch.since(news.newest, |_| false).changes.unwrap().len(), 1);
    }
}
