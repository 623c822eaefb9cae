//! Home's end of the folder trees: threads that make the guest's calls, with the rights of its processes.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::mpsc::channel;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread;

use mosix_protocol::agent::Stamp;
use mosix_sys::procfs;
use nix::sched::{CloneFlags, unshare};

use super::calls::Calls;
use super::guards::Guards;
use super::homecoming::Plan;
use super::rights::Rights;
use crate::home::shared_descriptors::originals::Originals;
use crate::lock;
use crate::protocol::{Answer, Done, UserCall};
use crate::trees::protocol::{Call, Changes, Inode, News, Outcome, PUSHED, User, Value};

/// Calls of one guest that are made at a time; a disk that hangs holds up no other guest.
const THREADS: usize = 4;

type Job = Box<dyn FnOnce() + Send>;

/// The folder trees of home as one guest uses them from one node. What it has open there is closed when this is dropped.
#[derive(Debug)]
pub struct Trees {
    calls: Arc<Calls>,
    queue: Arc<Queue>,
    threads: Vec<i32>,
}

/// What the threads are to do.
#[derive(Default)]
struct Queue {
    /// `None`: nothing any more.
    jobs: Mutex<Option<VecDeque<Job>>>,
    news: Condvar,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

impl Trees {
    /// Serves `folders` (absolute paths; those that do not exist are left out) to a guest with these rights. May wait for a disk.
    ///
    /// # Errors
    /// There can be no more threads.
    pub fn open(folders: &[PathBuf], rights: Rights, held: Arc<Held>) -> io::Result<Self> {
        Self::start(&held.clone(), |threads| Calls::new(folders, rights, held, threads))
    }

    /// The same for a job of the [environment](crate::environment) that these trees serve. It shares their rights, watch and handles, and has
    /// threads, locks and claims of its own. Its [`Self::close`] affects no other job.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn join(&self, held: Arc<Held>) -> io::Result<Self> {
        Self::start(&held.clone(), |threads| self.calls.join(held, threads))
    }

    /// See [`Step::Adopt`](crate::environment::Step::Adopt).
    pub fn adopt(&self, handles: &[u64]) {
        handles.iter().for_each(|handle| self.calls.adopt(*handle));
    }

    /// See [`Step::KeepOnly`](crate::environment::Step::KeepOnly). May wait for a disk.
    pub fn keep_only(&self, devices: &[u64]) {
        self.calls.keep_only(devices);
    }

    fn start(held: &Held, calls: impl FnOnce(Vec<i32>) -> Calls) -> io::Result<Self> {
        let queue = Arc::new(Queue { jobs: Mutex::new(Some(VecDeque::new())), news: Condvar::new() });
        let (tell, started) = channel();
        for _ in 0..THREADS {
            let (queue, tell) = (queue.clone(), tell.clone());
            thread::Builder::new().name("trees".into()).spawn(move || {
                mosix_sys::time_slice::shorten_own();
                // A umask of its own.
                let result = unshare(CloneFlags::CLONE_FS);
                let is_ready = result.is_ok();
                let _ = tell.send(result.map(|()| rustix::thread::gettid().as_raw_pid()));
                drop(tell);
                if is_ready {
                    queue.work();
                }
            })?;
        }
        drop(tell);
        let own = started.into_iter().collect::<nix::Result<Vec<i32>>>()?;
        let calls = Arc::new(calls(own.clone()));
        let mut connections = lock(&held.connections);
        connections.retain(|calls| calls.strong_count() > 0);
        connections.push(Arc::downgrade(&calls));
        Ok(Self { calls, queue, threads: own })
    }

    /// Makes a call, and gives `then` the outcome, on a thread that must not wait. [`Call::Await`] does not wait here.
    pub fn call(&self, user: User, call: Call, then: impl FnOnce(Result<Done, i32>) + Send + 'static) {
        let calls = self.calls.clone();
        self.queue.push(Box::new(move || then(calls.make(user, call))));
    }

    /// The same for a [`Call::SetServed`] on `file`.
    pub fn set_served(&self, user: User, file: File, changes: Changes, then: impl FnOnce(Result<Done, i32>) + Send + 'static) {
        let calls = self.calls.clone();
        self.queue.push(Box::new(move || then(calls.set_served(user, file, &changes))));
    }

    /// The same for a [`What::As`](crate::What::As) on `file`.
    pub fn call_served(&self, user: User, file: File, call: UserCall, then: impl FnOnce(Result<Done, i32>) + Send + 'static) {
        let calls = self.calls.clone();
        self.queue.push(Box::new(move || then(calls.call_served(user, &file, call))));
    }

    /// Adds the guest's cached descriptors to the watch over the trees. It must not have read them yet. May wait for a disk.
    ///
    /// # Errors
    /// As for [`Originals::watch`].
    pub fn originals(&self, descriptions: &[(u16, BorrowedFd<'_>)]) -> io::Result<Originals> {
        Originals::join(self.calls.watch().clone(), descriptions)
    }

    /// Calls `then` when [`Self::push`] has all changes so far. [`Self::call`] sees to that by itself, except for locks.
    pub fn collect(&self, then: impl FnOnce() + Send + 'static) {
        if !self.calls.watch().has_events() {
            return then();
        }
        let watch = self.calls.watch().clone();
        self.queue.push(Box::new(move || {
            watch.newest();
            then();
        }));
    }

    /// Whether deleted files still take space because the guest may be about to open them. A [`Call::Check`] a moment later releases them.
    pub fn is_lingering(&self) -> bool {
        self.calls.is_lingering()
    }

    /// Whether files can change without an event, by stores through mappings. Only a [`Call::Check`] finds these.
    pub fn polls(&self) -> bool {
        self.calls.polls()
    }

    /// Number of the last known change. Each call reads the pending events, so this can grow without anybody seeing [`Self::events`] readable.
    pub fn logged(&self) -> u64 {
        self.calls.logged()
    }

    /// Whether a known change after this one may outdate what the guest has cached. A further write to the same file does not.
    pub fn has_urgent_news(&self, after: u64) -> bool {
        self.calls.watch().urgent() > after
    }

    /// The present state of all that the guest may cache. Never blocks. `None`: only a [`Call::Check`] can tell.
    pub fn stamp(&self) -> Option<Stamp> {
        self.calls.stamp()
    }

    /// The changes that the guest has not been sent yet. Call this before sending any answer, and send the result first.
    pub fn push(&self) -> Option<Answer> {
        let news = self.calls.take_unpushed()?;
        Some(Answer { id: PUSHED, result: Ok(Done::Tree(Outcome { as_of: news.newest, result: Ok(Value::News(news)) })) })
    }

    /// The file that the guest has open by a handle.
    pub fn file(&self, handle: u64) -> Option<Arc<File>> {
        self.calls.handle(handle).ok()
    }

    /// IDs of the threads that make the calls.
    pub fn threads(&self) -> &[i32] {
        &self.threads
    }

    /// Readable when others may have changed something. `None`: this kernel does not tell.
    ///
    /// # Errors
    /// There can be no more descriptors.
    pub fn events(&self) -> io::Result<Option<OwnedFd>> {
        self.calls.events()
    }

    /// The guest's node can write nothing back any more: others may open the files that it has mapped.
    pub fn end_claims(&self) {
        self.calls.end_claims();
    }

    /// Lets go of all that is open, though the guest's node may still be connected.
    pub fn close(&self) {
        self.calls.close();
    }
}

/// Whether there is anything in this answer to [`Call::Check`].
pub fn has_news(answer: &Result<Done, i32>) -> bool {
    match answer {
        Ok(Done::Tree(Outcome { result: Ok(Value::News(News { changes: Some(changes), .. })), .. })) => !changes.is_empty(),
        _ => true,
    }
}

impl Drop for Trees {
    fn drop(&mut self) {
        lock(&self.queue.jobs).take();
        self.queue.news.notify_all();
    }
}

impl Queue {
    fn push(&self, job: Job) {
        if let Some(jobs) = &mut *lock(&self.jobs) {
            jobs.push_back(job);
        }
        self.news.notify_one();
    }

    fn work(&self) {
        let mut jobs = lock(&self.jobs);
        while let Some(waiting) = &mut *jobs {
            if let Some(job) = waiting.pop_front() {
                drop(jobs);
                job();
                jobs = lock(&self.jobs);
            } else {
                jobs = self.news.wait(jobs).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }
}

/// Files that a group has open by any node. CRIU opens them as root when the group moves on, even if its user could not open them any more.
#[derive(Debug, Default)]
pub struct Held {
    files: Mutex<Vec<HeldFile>>,
    /// Those that it had open when it left.
    at_departure: Mutex<OpenFiles>,
    /// What CRIU has made last. It restores a deleted file anew, and opens it as the group had it: perhaps one that nobody may write.
    made: Mutex<VecDeque<Inode>>,
    pub(super) guards: Guards,
    pub(super) connections: Mutex<Vec<Weak<Calls>>>,
    /// The move home that is under way.
    pub(super) homecoming: Mutex<Weak<Plan>>,
    /// Counts connections and moves home.
    pub(super) numbers: AtomicU64,
    /// Moves home that a contended write lock has prevented since the last one.
    pub(super) lock_refusals: AtomicU32,
}

/// Files that are restored at a time.
const MAX_MADE: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeldFile {
    device: u64,
    inode: u64,
    reads: bool,
    writes: bool,
}

impl HeldFile {
    fn new((device, inode): (u64, u64), flags: i32) -> Self {
        let access = flags & libc::O_ACCMODE;
        Self { device, inode, reads: access != libc::O_WRONLY, writes: access != libc::O_RDONLY }
    }

    fn of(file: &File) -> Option<Self> {
        let (found, flags) = (rustix::fs::fstat(file).ok()?, rustix::fs::fcntl_getfl(file).ok()?);
        Some(Self::new((found.st_dev, found.st_ino), flags.bits().cast_signed()))
    }

    /// By a descriptor of a process.
    fn at(pid: i32, fd: i32) -> Option<Self> {
        let found = std::fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok().filter(std::fs::Metadata::is_file)?;
        let flags = procfs::open_flags(&procfs::fdinfo(pid, fd).ok()?)?;
        Some(Self::new((found.dev(), found.ino()), flags))
    }
}

/// The files that a group has open at home. Its clones share them.
#[derive(Debug, Clone, Default)]
pub struct OpenFiles(Arc<Mutex<Option<Vec<HeldFile>>>>);

impl OpenFiles {
    /// Replaces them by those of these frozen processes. May wait for a disk.
    pub fn record(&self, pids: &[i32]) {
        *lock(&self.0) = Some(Self::of(pids));
    }

    fn of(pids: &[i32]) -> Vec<HeldFile> {
        pids.iter().flat_map(|&pid| procfs::fds(pid).unwrap_or_default().into_iter().filter_map(move |fd| HeldFile::at(pid, fd))).collect()
    }
}

impl Held {
    /// Serves a group that is about to leave home. In an environment, the last one must have ended without locks and mappings. May wait for a disk.
    pub fn pass_to(&self, pids: &[i32], open: OpenFiles) {
        lock(&open.0).get_or_insert_with(|| OpenFiles::of(pids));
        *lock(&self.at_departure) = open;
        self.guards.set_own(pids);
    }

    /// The guest has opened this file.
    pub(super) fn add(&self, file: &File) {
        lock(&self.files).extend(HeldFile::of(file));
    }

    /// CRIU has made this file, which was not there before.
    pub(super) fn add_made(&self, inode: Inode) {
        let mut made = lock(&self.made);
        if made.len() >= MAX_MADE {
            made.pop_front();
        }
        made.push_back(inode);
    }

    /// One description of it less.
    pub(super) fn remove(&self, file: &File) {
        let Some(gone) = HeldFile::of(file) else { return };
        let mut all = lock(&self.files);
        if let Some(place) = all.iter().position(|held| *held == gone) {
            all.swap_remove(place);
        }
    }

    /// CRIU has made it.
    pub(super) fn has_made(&self, inode: &Inode) -> bool {
        lock(&self.made).contains(inode)
    }

    /// The group can read or write this file anyway.
    pub(super) fn allows(&self, (device, inode): (u64, u64), access: i32) -> bool {
        let (reads, writes) = (access != libc::O_WRONLY, access != libc::O_RDONLY);
        let same = |held: &&HeldFile| (held.device, held.inode) == (device, inode);
        let allows = |files: &[HeldFile]| files.iter().filter(same).any(|held| (held.reads || !reads) && (held.writes || !writes));
        let at_departure = lock(&self.at_departure).clone();
        allows(&lock(&self.files)) || lock(&at_departure.0).as_deref().is_some_and(allows)
    }
}
