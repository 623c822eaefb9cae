//! What all threads of the server share: the guest's files, and how a request becomes a question to home.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use fuser::{BackingId, Errno, FileAttr, FileHandle, FileType, INodeNo, OpenFlags};

use super::call::Call;
use super::connection::Home;
use super::hooks::Callbacks;
use super::long_writes::LongWrites;
use super::maps;
use super::order::invalidator::Invalidator;
use super::requests::{self, ToTrees, result_of};
use super::restart;
use super::server::Shown;
use super::shared_descriptors::cache::{Cache, Moment};
use super::shared_descriptors::delegation::{Coherence, Delegations, Description, Key, LockCall, Route, wait_for};
use super::shared_descriptors::filesystem::attributes;
use super::shared_descriptors::handles::{Bound, Copy, Handle, Handles, Holder, Unsettled, holders};
use super::shared_descriptors::pipes::PIPE_BLOCKS;
use super::shared_descriptors::polls::Polls;
use super::shared_descriptors::reopen::{Unlocks, reopen};
use super::shared_descriptors::write_behind::WriteBehind;
use super::waiters::Waiters;
use crate::lock;
use crate::protocol::{Done, Jump, Lock, NO_FILE, Owner, Place, Stat, UserCall, Versions, What};
use crate::trees::openers::{all_pids, highest_pids_first};
use crate::trees::protocol::{News, User};

/// Threads of the guest that wait for a pipe or a lock at a time.
const MAX_WAITING: usize = 256;
/// The guest's kernel takes much less to move a position on after an answer, unless the thread has no CPU.
const SETTLING: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_micros(200);

/// Home's folder trees. Whoever hears of the guest by a served file must find them up to date, and so must the guest.
pub(crate) trait FolderTrees: Send + Sync {
    /// Does not block.
    fn ask(self: Arc<Self>, request: ToTrees, then: requests::Then);

    /// Takes in changes that home has pushed.
    fn accept(self: Arc<Self>, news: News);

    /// Calls `then` when the guest sees all changes that others have made until now.
    fn refresh(self: Arc<Self>, then: Box<dyn FnOnce() + Send>) {
        self.ask(ToTrees::Refresh, Box::new(|_| then()));
    }

    /// Calls `then` when home has all that the guest has written until now.
    fn flush(self: Arc<Self>, then: Box<dyn FnOnce() + Send>) {
        self.ask(ToTrees::Flush, Box::new(|_| then()));
    }
}

/// The [`Shared`] of the job that a server has at present.
#[derive(Clone)]
pub(crate) struct Present(Arc<Mutex<Arc<Shared>>>);

impl Present {
    pub(crate) fn new(first: Arc<Shared>) -> Self {
        Self(Arc::new(Mutex::new(first)))
    }

    pub(crate) fn get(&self) -> Arc<Shared> {
        lock(&self.0).clone()
    }

    pub(crate) fn set(&self, next: Arc<Shared>) {
        *lock(&self.0) = next;
    }
}

/// What all threads share.
pub(crate) struct Shared {
    files: Vec<Shown>,
    pub(crate) home: Arc<Home>,
    pub(crate) is_at_home: bool,
    pub(crate) handles: Handles,
    /// The description whose handle is just being looked for.
    settling: Mutex<Option<Bound>>,
    /// The guest runs: what is opened or closed now is by it.
    runs: AtomicBool,
    waiting: AtomicUsize,
    pub(crate) waiters: Arc<Waiters>,
    /// All copies that the agent has made.
    copies: Mutex<Vec<Copy>>,
    /// Processes that may have locks of their own, by the file.
    lockers: Mutex<BTreeSet<(u16, i32)>>,
    /// Of these, those that may have a write lock on a cached file.
    writers: Mutex<BTreeSet<(u16, i32)>>,
    /// Files with locks of any kind, now or earlier.
    locked: Mutex<BTreeSet<u16>>,
    /// Those of them on which a process has asked for a POSIX lock here.
    with_record_locks: Mutex<BTreeSet<u16>>,
    polls: Polls,
    pub(crate) cache: Cache,
    pub(crate) invalidator: Arc<Invalidator>,
    pub(crate) outputs: WriteBehind,
    pub(crate) long_writes: LongWrites,
    /// The agent has told which description is which: from now on it matters what a cached file looks like.
    settles: AtomicBool,
    /// Home is asked for changes.
    follows: AtomicBool,
    /// By node: the file that the kernel uses itself, or none.
    backings: Mutex<BTreeMap<u16, Option<Arc<BackingId>>>>,
    unlocks: Unlocks,
    pub(crate) delegations: Arc<Delegations>,
    pub(crate) trees: OnceLock<Arc<dyn FolderTrees>>,
    pub(crate) callbacks: Callbacks,
}

impl Shared {
    pub(crate) fn new(files: Vec<Shown>, home: Home, invalidator: Arc<Invalidator>, is_at_home: bool, callbacks: Callbacks) -> Self {
        let home = Arc::new(home);
        Self {
            callbacks,
            cache: Cache::new(&files),
            invalidator,
            outputs: WriteBehind::new(&files, home.clone()),
            delegations: Delegations::new(home.clone()),
            trees: OnceLock::new(),
            settles: AtomicBool::new(false),
            follows: AtomicBool::new(false),
            files,
            home,
            is_at_home,
            handles: Handles::default(),
            settling: Mutex::default(),
            runs: AtomicBool::new(false),
            waiting: AtomicUsize::new(0),
            waiters: Arc::default(),
            copies: Mutex::default(),
            lockers: Mutex::default(),
            writers: Mutex::default(),
            locked: Mutex::default(),
            with_record_locks: Mutex::default(),
            polls: Polls::default(),
            long_writes: LongWrites::default(),
            backings: Mutex::default(),
            unlocks: Unlocks::default(),
        }
    }

    /// The same for another job. The threads of the waiters never end, so it shares them.
    pub(crate) fn with_home(&self, files: Vec<Shown>, home: Home) -> Self {
        Self { waiters: self.waiters.clone(), ..Self::new(files, home, self.invalidator.clone(), self.is_at_home, self.callbacks.clone()) }
    }

    /// Waits for the result.
    pub(crate) fn ask_trees(&self, request: ToTrees) -> Result<Done, i32> {
        let trees = self.trees.get().ok_or(libc::ENOSYS)?;
        result_of(|then| trees.clone().ask(request, then))
    }

    /// What the kernel is to use itself for a file: home's own, if that is at hand. The first handle decides. A file that is not cached needs it
    /// only for mmap(2).
    pub(crate) fn backing(&self, shown: Shown, open: impl Fn(&File) -> io::Result<BackingId>) -> Option<Arc<BackingId>> {
        if shown.stream {
            return None;
        }
        let mut backings = lock(&self.backings);
        let first = || {
            // The kernel would refuse to read an output: see `is_output`.
            let own = |file: &Shown| self.home.own(file.file).filter(|_| !self.is_output(file.file));
            let all = self.files.iter().filter(|file| file.node == shown.node).map(own);
            let all = all.collect::<Option<Vec<_>>>()?;
            // Passthrough needs Linux 6.9.
            let backing = open(all.first().filter(|file| shown.cached || can_be_mapped(file))?).ok()?;
            if shown.cached {
                self.cache.leave_out(shown.node);
            }
            Some(Arc::new(backing))
        };
        backings.entry(shown.node).or_insert_with(first).clone()
    }

    /// The next fsync(2) will be on this one: see [`MET`].
    pub(crate) fn expect(&self, bound: Bound) {
        lock(&self.copies).extend(bound.copy);
        bound.copy.into_iter().for_each(|copy| self.cache.reach(bound.file, copy));
        self.settles.store(true, Ordering::SeqCst);
        *lock(&self.settling) = Some(bound);
    }

    /// What the guest's processes have open.
    pub(crate) fn holders(&self) -> Vec<Holder> {
        self.holders_among(all_pids()).collect()
    }

    fn holders_among(&self, pids: impl Iterator<Item = i32>) -> impl Iterator<Item = Holder> {
        let copies = lock(&self.copies).clone();
        holders(pids, copies, |inode| self.shown(INodeNo(inode)).map(|file| file.node))
    }

    /// The description of a descriptor. `None`: the guest has opened it anew.
    pub(crate) fn description_of(&self, holder: Holder) -> Option<u16> {
        // The comparison can wait for an execve(2), whose closes need the handle.
        let bound = |handle: &Arc<Handle>| lock(&handle.bound).as_ref().and_then(|bound| Some((bound.file, bound.copy?)));
        self.handles.all().iter().filter_map(bound).find(|(_, copy)| holder.has(*copy)).map(|(file, _)| file)
    }

    /// While it does not run, whatever becomes of its files is no matter of home's: it may have gone on elsewhere, and its body here be killed.
    pub(crate) fn run(self: &Arc<Self>, runs: bool) {
        self.runs.store(runs, Ordering::SeqCst);
        if runs && !self.cache.is_empty() && !self.follows.swap(true, Ordering::SeqCst) {
            self.clone().follow(0);
        }
    }

    /// The guest runs.
    pub(crate) fn is_running(&self) -> bool {
        self.runs.load(Ordering::SeqCst)
    }

    /// Drops what others change, as soon as home tells: for those who look at a file without a lock, and without being told by home.
    fn follow(self: Arc<Self>, newest: u64) {
        let shared = self.clone();
        self.home.ask_then(NO_FILE, &What::AwaitChange { newest }, move |result| {
            // An error means that home has closed the files.
            if let Ok(Done::Versions(versions)) = result {
                let newest = newest.max(versions.newest());
                shared.apply(&versions, None, || ());
                shared.follow(newest);
            }
        });
    }

    /// Calls `then` when the guest sees all changes that others have made until now. Whatever tells it of them must wait for this.
    pub(crate) fn refresh_then(self: &Arc<Self>, then: impl FnOnce() + Send + 'static) {
        let shared = self.clone();
        self.refresh_files_then(move || shared.refresh_trees_then(then));
    }

    fn refresh_trees_then(&self, then: impl FnOnce() + Send + 'static) {
        match self.trees.get() {
            Some(trees) => trees.clone().refresh(Box::new(then)),
            None => then(),
        }
    }

    /// Waits until home has all that the guest has written to outputs and in trees. Whatever tells others of the guest must wait for this.
    pub(crate) fn flush_writes(&self) {
        self.outputs.finish_all();
        if let Some(trees) = self.trees.get() {
            wait_for(|done| trees.clone().flush(done));
        }
    }

    /// Calls `then` when nothing older than these versions is cached. `asked` is the moment of the question that they answer, if that was about a
    /// cached file.
    pub(super) fn apply(&self, versions: &Versions, asked: Option<Moment>, then: impl FnOnce() + Send + 'static) {
        self.invalidator.add(self.cache.apply(versions), None);
        // Only now: an answer with these attributes must find the tasks.
        self.cache.learn_with(versions, asked);
        self.invalidator.wait(Box::new(then));
    }

    /// Calls `then` when home has what was written to a cached file through mappings.
    fn write_back_then(&self, node: u16, then: impl FnOnce() + Send + 'static) {
        self.invalidator.add(self.cache.write_back(node), None);
        self.invalidator.wait(Box::new(then));
    }

    /// Like [`Self::refresh_then`], but only for the cached files.
    pub(crate) fn refresh_files_then(self: &Arc<Self>, then: impl FnOnce() + Send + 'static) {
        if self.cache.is_empty() {
            return then();
        }
        let shared = self.clone();
        self.home.ask_then(NO_FILE, &What::Check, move |result| match result {
            Ok(Done::Versions(versions)) => shared.apply(&versions, None, then),
            _ => then(),
        });
    }

    /// See [`Self::expect`].
    pub(crate) fn expected(&self) -> Option<Bound> {
        lock(&self.settling).take()
    }

    pub(crate) fn files(&self) -> &[Shown] {
        &self.files
    }

    /// The guest begins or ends to change a file.
    pub(crate) fn writes(&self, file: u16) {
        self.cache.wrote(self.node_of(file));
    }

    /// Home has what the guest has written through mappings.
    pub(crate) fn write_back(&self) {
        for node in self.files.iter().filter(|file| self.cache.has(file.node) && file.file == file.node).map(|file| file.node) {
            if maps::anybody(|pid| maps::writes_to(pid, node)) {
                wait_for(|done| self.write_back_then(node, done));
            }
        }
    }

    /// What is known of the file of the kernel's node.
    pub(crate) fn shown(&self, node: INodeNo) -> Option<Shown> {
        self.files.iter().find(|file| file.inode == node.0).copied()
    }

    /// Asks home about a file when that has all that the guest has written there.
    pub(crate) fn ask(&self, file: u16, what: &What) -> Result<Done, i32> {
        self.outputs.finish(file);
        self.home.ask(file, what)
    }

    /// The same with the user's credentials. `None`: the guest does not run, so that CRIU is asking.
    pub(crate) fn ask_as(&self, user: User, file: u16, call: UserCall) -> Option<Result<Done, i32>> {
        self.is_running().then(|| self.ask(file, &What::As(user, call)))
    }

    pub(crate) fn is_cached(&self, file: u16) -> bool {
        self.files.iter().any(|shown| shown.file == file && shown.cached)
    }

    /// Takes, changes or releases a lock of a process.
    pub(crate) fn lock_then(
        self: &Arc<Self>,
        file: u16,
        process: i32,
        lock: Lock,
        patience: Option<Patience>,
        then: impl FnOnce(Result<Done, i32>) + Send + 'static,
    ) {
        let (shared, node) = (self.clone(), self.node_of(file));
        crate::lock(&self.with_record_locks).extend(matches!(lock.owner, Owner::Process(_)).then_some(node));
        let answer = move |route| {
            let Route::Home(ticket) = route else { return then(Ok(Done::Nothing)) };
            // The moment is taken before the question.
            let asked = shared.cache.moment(node);
            let releases = i32::from(lock.kind) == libc::F_UNLCK;
            let what = if shared.cache.is_empty() || releases { What::Lock(lock) } else { What::LockAndCheck(lock) };
            let all = shared.clone();
            shared.ask_or_wait(file, what, patience, move |shared, result| {
                // At home the process gets the real file instead.
                if result.is_ok() && shared.cache.has(node) && shared.home.own(file).is_none() {
                    ticket.done(all.clone());
                } else {
                    drop(ticket);
                }
                if releases || result.is_err() {
                    return then(result);
                }
                let granted = move || all.refresh_trees_then(|| then(Ok(Done::Nothing)));
                match result {
                    Ok(Done::Versions(versions)) => shared.apply(&versions, asked, granted),
                    _ => granted(),
                }
            });
        };
        let delegations = self.delegations.clone();
        let ask = move || delegations.route(Key::Served(node), LockCall::Set(Description::Served(file), lock), answer);
        // Others may read what it wrote as soon as its write lock has ended.
        if self.may_have_written(node, process, &lock) && maps::writes_to(process, node) {
            self.write_back_then(node, ask);
        } else {
            ask();
        }
    }

    /// Finds out who has a lock that conflicts with this one.
    pub(crate) fn test_lock_then(&self, file: u16, lock: Lock, then: impl FnOnce(Result<Done, i32>) + Send + 'static) {
        let (home, call) = (self.home.clone(), LockCall::Test(Description::Served(file), lock));
        self.delegations.route(Key::Served(self.node_of(file)), call, move |route| match route {
            Route::Local => then(Ok(Done::Holder(None))),
            Route::Home(ticket) => home.ask_then(file, &What::TestLock(lock), move |result| {
                drop(ticket);
                then(result);
            }),
        });
    }

    /// A thread of `process` has unlocked a whole file, and waits for `answer`. At home it may get the real file now.
    pub(crate) fn unlocked(self: &Arc<Self>, file: u16, process: i32, answer: impl FnOnce() + Send + 'static) {
        let node = self.node_of(file);
        let may_be_reopened = self.files.iter().any(|shown| shown.file == file && shown.cached && shown.in_home_tree);
        let Some(real) = self.home.own(file).filter(|_| may_be_reopened && self.unlocks.note(node, Instant::now())) else {
            return answer();
        };
        let shared = self.clone();
        self.waiters.take(move || {
            let holders = || shared.holders().into_iter().filter(|holder| holder.node == node).collect();
            if reopen(process, node, &real, holders, answer) {
                shared.unlocks.visited(node);
            }
        });
    }

    /// Whether a process has had a write lock on a cached file until now, which changes or ends with `next`.
    fn may_have_written(&self, node: u16, process: i32, next: &Lock) -> bool {
        let kind = i32::from(next.kind);
        let mut writers = lock(&self.writers);
        if kind == libc::F_WRLCK {
            if self.cache.has(node) {
                writers.insert((node, process));
            }
            return false;
        }
        if next.releases_all() { writers.remove(&(node, process)) } else { writers.contains(&(node, process)) }
    }

    /// Whether the process that `process` returns may have record locks on a served file with this inode number at home.
    pub(crate) fn may_have_locked(&self, inode: u64, process: impl Fn() -> i32) -> bool {
        self.shown(INodeNo(inode)).is_some_and(|file| lock(&self.lockers).contains(&(file.node, process())))
    }

    /// A regular file that can only be written.
    pub(crate) fn is_output(&self, file: u16) -> bool {
        self.files.iter().any(|shown| shown.file == file && !shown.stream && shown.access == libc::O_WRONLY)
    }

    /// A regular file that can only be read.
    pub(crate) fn is_input(&self, file: u16) -> bool {
        self.files.iter().any(|shown| shown.file == file && !shown.stream && shown.access == libc::O_RDONLY)
    }

    pub(crate) fn is_stream(&self, file: u16) -> bool {
        self.files.iter().any(|shown| shown.file == file && shown.stream)
    }

    pub(crate) fn attributes(&self, node: INodeNo) -> Result<FileAttr, Errno> {
        if node.0 == 1 {
            return Ok(attributes(node, FileType::Directory, &Stat { mode: 0o700, links: 2, ..Stat::default() }));
        }
        let shown = self.shown(node).ok_or(Errno::ENOENT)?;
        // Before it runs it is CRIU that asks, and nothing depends on the answer. But the kernel must know the size from the start to read a cached
        // file, and to find the position behind an append.
        let matters =
            self.is_running() || (shown.cached || !shown.stream && shown.access == libc::O_RDWR) && self.settles.load(Ordering::SeqCst);
        let show =
            |stat: Stat| attributes(node, FileType::RegularFile, &if shown.stream { Stat { blocks: PIPE_BLOCKS, ..stat } } else { stat });
        if !matters {
            return Ok(show(Stat { mode: 0o600, links: 1, ..Stat::default() }));
        }
        let asked = match self.cache.stat(shown.node) {
            Some(Ok(stat)) => return Ok(show(stat)),
            Some(Err(moment)) => Some(moment),
            None => None,
        };
        match self.ask(self.open_description(&shown), &What::Stat).map_err(Errno::from_i32)? {
            Done::Stat(stat) => {
                asked.into_iter().for_each(|asked| self.cache.learn(asked, stat));
                Ok(show(stat))
            }
            _ => Err(Errno::EIO),
        }
    }

    /// A description of this file that the guest still has open.
    pub(crate) fn open_description(&self, shown: &Shown) -> u16 {
        let same_file =
            |handle: &Arc<Handle>| (handle.node == shown.node).then(|| lock(&handle.bound).as_ref().map(|bound| bound.file)).flatten();
        self.handles.all().iter().find_map(same_file).unwrap_or(shown.file)
    }

    /// Whether a handle is bound to this description.
    pub(crate) fn is_open(&self, file: u16) -> bool {
        self.handles.all().iter().any(|handle| lock(&handle.bound).as_ref().is_some_and(|bound| bound.file == file))
    }

    /// Does something with the description of a handle.
    pub(crate) fn with<T>(&self, handle: FileHandle, action: impl FnOnce(&mut Bound) -> T) -> Result<T, Errno> {
        let handle = self.handles.get(handle.0).ok_or(Errno::EBADF)?;
        let mut bound = lock(&handle.bound);
        if bound.is_none() && self.runs.load(Ordering::SeqCst) {
            // CRIU opened it for a mapping, which has no descriptor.
            *bound = Some(Bound::new(handle.node, true, None));
        }
        bound.as_mut().map(action).ok_or(Errno::EBADF)
    }

    /// The file, and where a call at `offset` reads or writes.
    pub(crate) fn place(
        &self,
        caller: Option<u32>,
        handle: FileHandle,
        offset: u64,
        writes: bool,
        flags: OpenFlags,
    ) -> Result<(u16, Place), Errno> {
        let file = self.with(handle, |bound| bound.file)?;
        // The guest's kernel keeps its position. And it reads ahead, which belongs to no call.
        if self.is_cached(file) {
            return Ok((file, Place::At(offset)));
        }
        if self.is_stream(file) {
            return Ok((file, Place::Here(None)));
        }
        let appends = writes && flags.0 & libc::O_APPEND != 0;
        // As for `>>/dev/stdout`: home's description has its own position, and may lack `O_APPEND`.
        if appends && self.with(handle, |bound| bound.anew)? {
            return Ok((file, Place::End));
        }
        let goes_on = caller.and_then(Call::of).is_some_and(|call| call.goes_on(writes));
        if goes_on && appends {
            // The guest may have set the flag here, as `make` does.
            return Ok((file, Place::Here(Some(Jump::End))));
        }
        Ok((file, if goes_on { self.with(handle, |bound| bound.place(offset))? } else { Place::At(offset) }))
    }

    /// Asks home, and gives `then` the answer. If that would have to wait, a thread of its own does.
    pub(crate) fn ask_or_wait(
        self: &Arc<Self>,
        file: u16,
        what: What,
        patience: Option<Patience>,
        then: impl FnOnce(&Self, Result<Done, i32>) + Send + 'static,
    ) {
        let shared = self.clone();
        let Some(Patience { tid, events }) = patience else {
            return self.home.ask_then(file, &what, move |result| then(&shared, result));
        };
        let again = what.clone();
        self.home.ask_then(file, &what, move |result| {
            if result != Err(libc::EAGAIN) {
                return then(&shared, result);
            }
            if shared.waiting.fetch_add(1, Ordering::SeqCst) >= MAX_WAITING {
                shared.waiting.fetch_sub(1, Ordering::SeqCst);
                return then(&shared, Err(libc::ENOLCK));
            }
            let waiters = shared.waiters.clone();
            waiters.take(move || {
                let result = shared.home.insist(tid, file, &again, events);
                shared.waiting.fetch_sub(1, Ordering::SeqCst);
                match result {
                    Err(libc::EINTR) => restart::interrupt(tid, || then(&shared, result)),
                    result => then(&shared, result),
                }
            });
        });
    }

    /// Writes to a pipe for a thread that may wait until all is written: home's end takes what fits. `written` have been before.
    pub(crate) fn fill_pipe(self: &Arc<Self>, tid: u32, file: u16, data: Vec<u8>, written: u32, then: Then) {
        let shared = self.clone();
        let patience = Some(Patience { tid, events: Some(libc::POLLOUT) });
        let what = What::Write { at: Place::Here(None), bytes: data.clone() };
        self.ask_or_wait(file, what, patience, move |_, result| match result {
            Ok(Done::Count(count)) => match data.get(count as usize..) {
                Some(rest) if count > 0 && !rest.is_empty() => shared.fill_pipe(tid, file, rest.to_vec(), written + count, then),
                _ => then(&shared, Ok(Done::Count(written + count))),
            },
            Err(_) if written > 0 => then(&shared, Ok(Done::Count(written))),
            result => then(&shared, result),
        });
    }

    /// See [`Polls::notify_later`].
    pub(crate) fn notify_later(&self, handle: FileHandle, file: u16, events: i16) {
        self.handles.get(handle.0).into_iter().for_each(|handle| self.polls.notify_later(&self.home, &handle, file, events));
    }

    /// The process takes locks on a file.
    pub(crate) fn locks(&self, file: u16, pid: i32) {
        let node = self.node_of(file);
        lock(&self.lockers).insert((node, pid));
        lock(&self.locked).insert(node);
    }

    pub(crate) fn has_been_locked(&self, node: u16) -> bool {
        lock(&self.locked).contains(&node)
    }

    pub(crate) fn may_lock(&self, node: u16, pid: i32) -> bool {
        lock(&self.lockers).contains(&(node, pid))
    }

    pub(crate) fn node_of(&self, file: u16) -> u16 {
        self.files.iter().find(|shown| shown.file == file).map_or(file, |shown| shown.node)
    }

    /// Has home write what the guest has written, and tells it of a position that the guest has changed since.
    pub(crate) fn catch_up(&self, handle: &Handle) {
        let Some(file) = lock(&handle.bound).as_ref().map(|bound| bound.file) else { return };
        self.outputs.finish(file);
        // These have no position.
        if self.is_stream(file) {
            return;
        }
        let begun = Instant::now();
        let jump = loop {
            let is_final = begun.elapsed() >= SETTLING;
            let found = lock(&handle.bound).as_mut().map_or(Ok(None), |bound| bound.catch_up(is_final));
            match found {
                Ok(jump) => break jump,
                Err(Unsettled) => std::thread::sleep(PAUSE),
            }
        };
        if let Some(jump) = jump {
            let _ = self.ask(file, &What::Move(jump));
        }
    }

    /// Nobody has a descriptor of the file any more, but it is mapped, and so still read from home. What ends are the locks of its descriptions.
    fn unlock(&self, node: u16) {
        self.files.iter().filter(|file| file.node == node).for_each(|file| self.unlock_description(file.file));
    }

    fn unlock_description(&self, file: u16) {
        for owner in [Owner::Description, Owner::Flock] {
            let _ = self.home.ask(file, &What::Lock(Lock { owner, ..Lock::none_of(0) }));
        }
    }

    /// The locks of a description end with its last descriptor, although the `holders` still have the file open. They may be waiting for these locks.
    fn close_if_unused(self: &Arc<Self>, node: u16, file: u16, holders: Vec<Holder>) {
        let (in_execve, others): (Vec<_>, Vec<_>) = holders.into_iter().partition(|holder| maps::is_in_execve(holder.pid));
        let is_used = others.iter().any(|holder| self.description_of(*holder).is_none_or(|other| other == file));
        if is_used || maps::anybody(|pid| maps::has_mapped(pid, node)) {
            return;
        }
        if let Some(&Holder { pid, .. }) = in_execve.first() {
            // Its descriptors cannot be compared before its closes have been answered.
            let shared = self.clone();
            return self.waiters.take(move || {
                while shared.is_running() && maps::is_in_execve(pid) {
                    std::thread::sleep(PAUSE);
                }
                let holders: Vec<_> = shared.holders().into_iter().filter(|holder| holder.node == node).collect();
                // Without a holder, the last close has ended all descriptions.
                if shared.is_running() && !holders.is_empty() {
                    shared.close_if_unused(node, file, holders);
                }
            });
        }
        if self.is_cached(file) {
            // The cache reads through any description, and none of a cached file is shared at home.
            self.unlock_description(file);
        } else if !lock(&self.with_record_locks).contains(&node) {
            // All stubs close it, which would end their POSIX locks on the file.
            self.close_where(node, |bound| bound.file == file);
        }
    }

    /// Closes these descriptions of a file at home.
    fn close_where(&self, node: u16, ends: impl Fn(&Bound) -> bool) {
        for other in self.handles.all().into_iter().filter(|other| other.node == node) {
            let ended = lock(&other.bound).take_if(|bound| !bound.anew && ends(bound));
            if let Some(Bound { file, .. }) = ended {
                let _ = self.home.ask(file, &What::Close);
            }
        }
    }

    /// A process has closed a descriptor of this handle. When this returns home has done whatever others can see of it: the position, and what ends with the
    /// last descriptor of a file, which are its locks, and what waits at the other end of a pipe. Whatever else is served on: it may be mapped.
    pub(crate) fn closed(self: &Arc<Self>, handle: &Handle, process: i32) {
        self.catch_up(handle);
        let Some(file) = lock(&handle.bound).as_ref().map(|bound| bound.file) else { return };
        // Whichever of a file's descriptors is closed, the process loses all its locks on that.
        lock(&self.writers).remove(&(handle.node, process));
        self.flush_writes();
        if lock(&self.lockers).remove(&(handle.node, process)) {
            let _ = self.home.ask(file, &What::Lock(Lock::none_of(process)));
        }
        let stream = self.files.iter().find(|shown| shown.file == file && shown.stream);
        if stream.is_none() && !self.has_been_locked(handle.node) {
            return;
        }
        // The two ends of a pipe are one file, and end one by one.
        let has_it = |holder: &Holder| holder.node == handle.node && stream.is_none_or(|end| end.access == holder.access);
        // Each child closes the pipes that it has inherited, such as the jobserver of make, and one other holder keeps a pipe open.
        let wanted = if stream.is_some() { 1 } else { usize::MAX };
        let search = || self.holders_among(highest_pids_first()).filter(has_it).take(wanted).collect::<Vec<_>>();
        // One search misses a descriptor that is duplicated and closed meanwhile. That close(2) waits for this server, so the next search finds it.
        let holders = Some(search()).filter(|found| !found.is_empty()).unwrap_or_else(search);
        if !holders.is_empty() {
            if stream.is_none() {
                self.close_if_unused(handle.node, file, holders);
            }
            return;
        }
        if self.is_cached(file) && maps::anybody(|pid| maps::has_mapped(pid, handle.node)) {
            return self.unlock(handle.node);
        }
        self.close_where(handle.node, |bound| stream.is_none() || bound.file == file);
    }
}

impl Coherence for Arc<Shared> {
    fn refresh(&self) {
        wait_for(|done| self.refresh_then(done));
    }

    /// A write to a cached file is at home when it returns; mappings and other files are flushed at each unlock.
    fn flush(&self) {}
}

/// What is to be done with home's answer.
pub(crate) type Then = Box<dyn FnOnce(&Shared, Result<Done, i32>) + Send>;

/// For whom to wait, and for what of the file: nothing means a lock.
pub(crate) struct Patience {
    pub(crate) tid: u32,
    pub(crate) events: Option<i16>,
}

/// Whether a description allows mmap(2). Opening a file of the kernel again, as passthrough does, could fail or have effects.
fn can_be_mapped(file: &File) -> bool {
    let is_readable = rustix::fs::fcntl_getfl(file).is_ok_and(|flags| !flags.contains(rustix::fs::OFlags::WRONLY));
    let path = std::fs::read_link(mosix_sys::fd_table::link(file.as_raw_fd()));
    is_readable && path.is_ok_and(|path| !path.starts_with("/proc") && !path.starts_with("/sys"))
}
