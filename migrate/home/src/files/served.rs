//! Home's end of the files that stay here while their process is remote: [`mosix_files`].
//!
//! The open file descriptions are the stubs' own, duplicated before the first move. Requests arrive from the holder on a separate stream, and are
//! answered as they arrive. A frozen guest has no outstanding request, so at a hop none is lost or executed twice. Requests that wait for readers,
//! locks or the disk run concurrently with the others.
//!
//! The guest's kernel caches regular files whose description is not shared. Each holder's connection watches them for changes by other processes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_api::stored::layout::Descriptor;
use mosix_commit::MigrationId;
use mosix_eligibility::eligible::{Channel, ChannelKind, Plan};
use mosix_files::memory::MemoryCall;
use mosix_files::protocol::{Delegation, Done, Lock, MAX_MESSAGE_BYTES, Owner, UserCall, Versions};
use mosix_files::trees::protocol::Call;
use mosix_files::{Answer, Ask, Fragments, What, execute, is_same_file};
use mosix_protocol::agent::Stamp;
use mosix_runtime::agent::OwnFiles;
use mosix_runtime::deferred_drop::{CLOSING, Shared};
pub use mosix_runtime::shared_connections::Connection;
use mosix_runtime::sys::has_ended;
use mosix_runtime::{Node, sys};
use mosix_shm::home::Objects;
use mosix_stub::{RecordLock, StubError, Watcher};
use mosix_sys::fd_table;
use mosix_wire::frame;
use tokio::io::{AsyncWriteExt, BufWriter, Interest, WriteHalf};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::FileEvent;
use super::cached_contents::CachedContents;
use super::calls::Calls;
use super::home_trees::{Connected, HomeTrees, MAX_BATCH_DELAY};
use super::lock_delegations::Delegations;
use super::lock_turns::{LockedFile, Turns};
use super::seats::Seats;
use crate::channels::planned::checked;
use crate::channels::stdio::{any_of, reopen};
use crate::order::Collector;
use crate::processes::MemberEvent;
use crate::{Event, Home};

/// Maximum number of concurrent requests of one guest; further ones wait in the stream.
pub(super) const MAX_OPEN: usize = 1024;
/// Maximum number of answers, and of their bytes, that are joined for one write.
pub(super) const MAX_BATCH: usize = 32;
pub(super) const BATCH_BYTES: usize = 32 << 10;
/// Long-poll timeout: a request that waits for a file is then answered, and the guest repeats it if needed.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// Delay between a change and its report to a waiting guest, to batch changes. Most of them are the guest's own.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// How long a lock request waits for a stub, which may not be ready when its guest already runs.
const STUB_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(2);

/// All served descriptions of a group.
pub(crate) struct Served {
    files: RefCell<BTreeMap<u16, Rc<Description>>>,
    watcher: Arc<Watcher>,
    events: mpsc::Sender<Event>,
    calls: Rc<Calls>,
    pub(super) trees: HomeTrees,
    turns: Turns,
    /// User and group of the first process.
    user: (u32, u32),
    /// The guest may have copies of shared memory, which only a refresh makes expire.
    uses_memory: Cell<bool>,
    /// The group had no shared memory when it left home, and has been away since.
    pub(crate) left_without_memory: Cell<bool>,
}

struct Description {
    io: Io,
    /// The stubs' descriptors for this description.
    ends: RefCell<Vec<Descriptor>>,
    /// The guest's kernel may cache the file, because the description is not shared.
    cached: bool,
    /// Writes are asynchronous: the guest continues before they complete, and may have ended when one fails.
    write_behind: bool,
    /// The last write failed.
    is_lost: Cell<bool>,
    /// A separate description for the locks of each remotely started process, whose stub has no files; by pid.
    proxies: RefCell<BTreeMap<i32, Shared<File>>>,
    /// The process's own description of a FIFO whose last writer had gone. A new one does not report `POLLHUP` before it has seen a writer.
    hung_up: Option<File>,
}

enum Io {
    File(Shared<File>),
    /// The end of a pipe, reopened in non-blocking mode.
    Stream(File),
}

impl Served {
    /// Opens all served descriptions, while the descriptors of the process are still available.
    pub(crate) fn open(plan: &Plan, node: &Node, events: mpsc::Sender<Event>, calls: Rc<Calls>, collector: Rc<Collector>) -> Result<Self> {
        let mut files = BTreeMap::new();
        for channel in &plan.channels {
            if let ChannelKind::Served { stream, access, cached, write_behind, .. } = channel.kind {
                let io = if stream { open_stream(channel, access)? } else { take(channel)? };
                let ends = RefCell::new(channel.fds.clone());
                let own = |end: Descriptor| mosix_sys::sys::fd_of(end.pid, end.fd).context("cannot share a pipe with the process");
                let hung_up = if stream { any_of(&channel.fds, own).ok().map(File::from).filter(has_hung_up) } else { None };
                let (is_lost, proxies) = Default::default();
                let description = Description { io, ends, cached, write_behind, is_lost, proxies, hung_up };
                files.insert(channel.id, Rc::new(description));
            }
        }
        let trees = HomeTrees::new(plan, events.clone(), collector, node.config.files.served_roots());
        let (turns, user) = (Turns::default(), (plan.root.uid, plan.root.gid));
        Ok(Self {
            files: RefCell::new(files),
            watcher: node.watcher.clone(),
            events,
            calls,
            trees,
            turns,
            user,
            uses_memory: Cell::new(false),
            left_without_memory: Cell::new(false),
        })
    }

    /// Updates the stubs' descriptors from a new plan: some may have been opened or closed.
    pub(crate) fn update(&self, plan: &Plan) {
        let files = self.files.borrow();
        for channel in &plan.channels {
            if let Some(file) = files.get(&channel.id) {
                file.ends.borrow_mut().clone_from(&channel.fds);
            }
        }
    }

    /// Duplicates the descriptor of a served file; `None` for a pipe or a closed file.
    pub(crate) fn copy_of(&self, id: u16) -> Option<OwnedFd> {
        match &self.files.borrow().get(&id)?.io {
            Io::File(file) => file.as_fd().try_clone_to_owned().ok(),
            Io::Stream(_) => None,
        }
    }

    /// Duplicates all descriptions for the processes themselves.
    pub(crate) fn for_rebuild(&self) -> Result<BTreeMap<u16, mosix_rebuild::Served>> {
        use mosix_rebuild::Served::{Cached, Shared, Stream};
        let duplicate = |description: &Description| {
            anyhow::ensure!(description.proxies.borrow().is_empty(), "a process that it has started away has locked an inherited file");
            Ok(match &description.io {
                Io::Stream(pipe) => Stream(pipe.try_clone()?.into()),
                Io::File(file) if description.cached => Cached(file.try_clone()?.into()),
                Io::File(file) => Shared(file.try_clone()?.into()),
            })
        };
        self.files.borrow().iter().map(|(id, description)| Ok((*id, duplicate(description)?))).collect()
    }

    /// A cached file, if the locks of this owner need no second description of it.
    pub(crate) fn locked_by_stub(&self, id: u16, owner: Owner) -> Option<Shared<File>> {
        let description = self.files.borrow().get(&id).filter(|description| description.cached)?.clone();
        let needs_proxy = matches!(owner, Owner::Process(pid) if description.ends.borrow().iter().all(|end| end.pid != pid));
        match &description.io {
            Io::File(file) if !needs_proxy => Some(file.clone()),
            _ => None,
        }
    }

    /// See [`HomeTrees::stamp`]. The changes of cached descriptions and of shared memory are not in that log.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        let has_cached = self.files.borrow().values().any(|description| description.cached);
        if has_cached || self.uses_memory.get() { None } else { self.trees.stamp() }
    }

    fn cached_files(&self) -> Vec<(u16, Shared<File>)> {
        let cached = |(id, description): (&u16, &Rc<Description>)| match &description.io {
            Io::File(file) if description.cached => Some((*id, file.clone())),
            _ => None,
        };
        self.files.borrow().iter().filter_map(cached).collect()
    }

    pub(crate) fn calls(&self) -> &Calls {
        &self.calls
    }

    pub(crate) fn trees(&self) -> &HomeTrees {
        &self.trees
    }

    /// The cached files that have one description, in one process.
    pub(crate) fn private_files(&self) -> Vec<(u16, Descriptor, Shared<File>)> {
        let files = self.files.borrow();
        let regular = || files.iter().filter_map(|(id, one)| if let Io::File(file) = &one.io { Some((*id, one, file)) } else { None });
        let private = |(id, description, file): (u16, &Rc<Description>, &Shared<File>)| {
            let ends = description.ends.borrow();
            let end = ends.first().filter(|first| description.cached && ends.iter().all(|end| end.pid == first.pid))?;
            let is_only = regular().filter(|(_, _, other)| is_same_file(file, other)).count() == 1;
            is_only.then(|| (id, *end, file.clone()))
        };
        regular().filter_map(private).collect()
    }

    /// Whether a served file has its name in one of home's trees.
    pub(crate) fn is_in_tree(&self, id: u16) -> bool {
        let path = self.copy_of(id).and_then(|file| std::fs::read_link(fd_table::link(file.as_raw_fd())).ok());
        path.is_some_and(|path| self.trees.contain(&path))
    }

    /// The regular files, for a guest at home. Unshared ones are reopened, because the locks of the guest's description must be released as soon as
    /// the guest closes it.
    pub(crate) async fn own_files(&self) -> OwnFiles {
        let regular = |(id, description): (&u16, &Rc<Description>)| match &description.io {
            Io::File(file) => Some((*id, file.clone(), description.cached)),
            Io::Stream(_) => None,
        };
        let regular: Vec<_> = self.files.borrow().iter().filter_map(regular).collect();
        let own = |(id, file, cached): (u16, Shared<File>, bool)| {
            if !cached {
                return Some((id, file));
            }
            // The kernel opens it in this mode, too.
            let anew = OpenOptions::new().read(true).write(true).open(fd_table::link(file.as_raw_fd())).ok()?;
            Some((id, Shared::new(anew)))
        };
        tokio::task::spawn_blocking(move || regular.into_iter().filter_map(own).collect()).await.unwrap_or_default()
    }

    /// Closes all files, so that processes at home that wait for end-of-file on a pipe, or for a lock, are not blocked by this shim.
    pub(crate) fn close(&self) {
        self.files.borrow_mut().clear();
        self.trees.close();
    }

    /// See [`HomeTrees::park`].
    pub(crate) fn park(&self, seats: &Seats) {
        self.trees.park(seats);
    }

    /// Whether the group may join an environment. Cached descriptions and shared memory need a server that sees all answers to the group.
    pub(crate) fn may_share(&self) -> bool {
        let has_memory = !self.left_without_memory.get() || self.uses_memory.get() || self.trees.has_exclusive_mappings();
        !has_memory && !self.files.borrow().values().any(|description| description.cached)
    }

    /// Counts a request for the balancing.
    pub(super) fn count(&self, file: u16, what: &What) {
        if blocks_guest(what) {
            self.calls.note(file);
        }
        if let What::Tree(_, call) = what {
            self.calls.libraries.borrow_mut().note(call);
        }
    }

    /// Answers the requests of the group from the node `peer`, and of later jobs in its seat, until that closes the stream.
    pub(crate) async fn serve(mut self: Rc<Self>, home: Rc<Home>, (peer, arrival): (String, MigrationId), stream: Box<dyn Connection>) {
        let (mut reader, writer) = tokio::io::split(stream);
        let (answers, queue) = mpsc::channel(MAX_OPEN);
        let open = Arc::new(Semaphore::new(MAX_OPEN));
        let (trees, delegations) = (self.trees.connected(peer.clone(), arrival), Rc::new(Delegations::default()));
        let mut first: Option<Ask> = frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await.ok();
        match first {
            Some(Ask { what: What::Environment, .. }) => {
                drop(trees);
                return super::environment::serve(home, self, (peer, arrival), reader, writer).await;
            }
            Some(_) => {}
            None => return,
        }
        if trees.watch(self.cached_files()).await.is_err() {
            return;
        }
        let writing = tokio::task::spawn_local(write_answers(writer, queue, trees.clone()));
        let mut contents = CachedContents::default();
        let (mut objects, mut fragments) = (Objects::new(self.user), Fragments::default());
        let mut next =
            async || if let Some(first) = first.take() { Ok(first) } else { frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await };
        while let Ok(Ok(ask)) = next().await.map(|ask| fragments.join(ask)) {
            let Some(Ask { id, file, what }) = ask else { continue };
            if what == What::NextJob {
                let Some(next) = trees.next_job.take().upgrade() else { break };
                if next.trees.adopt(&trees).await.is_err() || answers.send((Answer { id, result: Ok(Done::Nothing) }, false)).await.is_err()
                {
                    break;
                }
                self = next;
                continue;
            }
            if is_entangling(&what) {
                trees.entangle();
            }
            let Ok(permit) = open.clone().acquire_owned().await else { break };
            let (what, shortening) = contents.unwrap(&home, what);
            self.count(file, &what);
            if let What::Memory(call) = what {
                self.uses_memory.set(true);
                // At once: the next question may check for changes that precede this call.
                let ((tell, told), answers) = (oneshot::channel(), answers.clone());
                objects.call(*call, move |result| drop(tell.send(result)));
                tokio::task::spawn_local(async move {
                    let _ = answers.send((Answer { id, result: told.await.unwrap_or(Err(libc::EAGAIN)) }, false)).await;
                    drop(permit);
                });
                continue;
            }
            let (served, answers, trees, delegations) = (self.clone(), answers.clone(), trees.clone(), delegations.clone());
            let (reveals, is_collected) = (what.may_reveal_change(), what.collects_changes());
            tokio::task::spawn_local(async move {
                let result = shortening.apply(served.answer(&trees, &delegations, file, what).await);
                if reveals && !is_collected {
                    trees.collect_changes().await;
                }
                let _ = answers.send((Answer { id, result }, reveals)).await;
                drop(permit);
            });
        }
        drop(objects);
        delegations.abandon();
        trees.end_claims();
        drop(answers);
        let _ = writing.await;
    }

    pub(super) async fn answer(
        self: &Rc<Self>,
        trees: &Rc<Connected>,
        delegations: &Delegations,
        file: u16,
        what: What,
    ) -> Result<Done, i32> {
        match what {
            What::Tree(user, call) => match *call {
                Call::Lock { handle, lock } => {
                    if let (Owner::Process(pid), Some((file, _))) = (lock.owner, trees.file(handle))
                        && lock == Lock::none_of(pid)
                    {
                        self.unlock_served(&file, lock).await;
                    }
                    trees.turns.lock(&LockedFile::InTree(trees.clone(), user, handle), lock).await
                }
                Call::LockAndCheck { handle, lock, after } => {
                    trees.turns.lock(&LockedFile::InTree(trees.clone(), user, handle), lock).await?;
                    trees.answer(user, Call::Check(after)).await
                }
                Call::SetServed(changes) => {
                    self.trees.caller_for(trees).set_served(user, self.copy_of(file).ok_or(libc::EPERM)?.into(), changes).await
                }
                Call::IsServed(inode) => {
                    let found = File::from(self.copy_of(file).ok_or(libc::EBADF)?);
                    let is_it = move || found.metadata().is_ok_and(|found| (found.dev(), found.ino()) == (inode.device, inode.number));
                    if tokio::task::spawn_blocking(is_it).await.unwrap_or(false) { Ok(Done::Nothing) } else { Err(libc::ENOENT) }
                }
                call => trees.answer(user, call).await,
            },
            What::As(user, call) => {
                let copy = match (&self.files.borrow().get(&file).ok_or(libc::EBADF)?.io, &call) {
                    (Io::File(file), _) => file.try_clone(),
                    // Opening a pipe could block.
                    (Io::Stream(_), UserCall::Reopen(_) | UserCall::Read { .. } | UserCall::Write { .. }) => return Err(libc::ESPIPE),
                    (Io::Stream(pipe), _) => pipe.try_clone(),
                };
                self.trees.caller_for(trees).call_served(user, copy.map_err(|_| libc::ENFILE)?, call).await
            }
            What::Delegation(in_tree, step) => {
                let locked = match in_tree {
                    Some((user, handle)) => LockedFile::InTree(trees.clone(), user, handle),
                    None => LockedFile::Served(self.clone(), file),
                };
                match step {
                    Delegation::Take(owner) => return delegations.take(&locked, owner, &self.events).await,
                    Delegation::AwaitRecall => delegations.await_recall(&locked).await,
                    // They still cost the guest far more than at home, which balancing must know.
                    Delegation::Used(count) => self.calls.add(file, count.into()),
                    Delegation::Return(reductions) => delegations.end(&locked, reductions).await,
                }
                Ok(Done::Nothing)
            }
            What::Check => self.versions(trees, None).await,
            What::AwaitChange { newest } => self.change_after(trees, newest).await,
            What::Lock(lock) => self.turns.lock(&LockedFile::Served(self.clone(), file), lock).await,
            What::LockAndCheck(lock) => {
                let result = self.turns.lock(&LockedFile::Served(self.clone(), file), lock).await?;
                // Check only after locking: by then the previous lock holder has written everything.
                if result == Done::Nothing { self.versions(trees, Some(file)).await } else { Ok(result) }
            }
            What::Write { .. } | What::Truncate { .. } | What::Allocate { .. } => self.change(trees, file, what).await,
            what => self.answer_about(file, what).await,
        }
    }

    /// A process has closed a file in a tree. It also loses the record locks that it has on that file by a served description.
    async fn unlock_served(&self, closed: &File, unlock: Lock) {
        let is_it = |description: &Description| matches!(&description.io, Io::File(file) if is_same_file(file, closed));
        let same: Vec<u16> = self.files.borrow().iter().filter(|(_, description)| is_it(description)).map(|(id, _)| *id).collect();
        for file in same {
            let _ = self.answer_about(file, What::Lock(unlock)).await;
        }
    }

    /// The versions of all cached files, with the `stat` of file `of`.
    async fn versions(&self, trees: &Connected, of: Option<u16>) -> Result<Done, i32> {
        let file = of.and_then(|id| match &self.files.borrow().get(&id)?.io {
            Io::File(file) => Some(file.clone()),
            Io::Stream(_) => None,
        });
        let originals = trees.originals();
        let look = move || {
            let versions = originals.map(|originals| originals.versions()).unwrap_or_default();
            let stat = file.and_then(|file| match execute(&file, &What::Stat) {
                Ok(Done::Stat(stat)) => Some(stat),
                _ => None,
            });
            Done::Versions(Versions { stat, ..versions })
        };
        tokio::task::spawn_blocking(look).await.map_err(|_| libc::EIO).inspect(|_| trees.wake_followers())
    }

    /// Returns the versions once one is newer than `newest`, or after [`LONGEST_WAIT`].
    async fn change_after(&self, trees: &Connected, newest: u64) -> Result<Done, i32> {
        let (until, mut batch_delay) = (Instant::now() + LONGEST_WAIT, BATCH_DELAY);
        loop {
            let now = self.versions(trees, None).await?;
            let is_new = matches!(&now, Done::Versions(versions) if versions.newest() > newest);
            if is_new || Instant::now() >= until {
                return Ok(now);
            }
            trees.originals().ok_or(libc::EBADF)?;
            let _ = tokio::time::timeout_at(until.into(), trees.await_originals()).await;
            // The watch also reports the events of the served directories.
            tokio::time::sleep(batch_delay).await;
            batch_delay = (batch_delay * 2).min(MAX_BATCH_DELAY);
        }
    }

    pub(crate) async fn answer_about(&self, file: u16, what: What) -> Result<Done, i32> {
        let description = self.files.borrow().get(&file).cloned().ok_or(libc::EBADF)?;
        if let (What::Await { .. } | What::Poll, Some(own)) = (&what, description.hung_up.as_ref().filter(|own| has_hung_up(own))) {
            return execute(own, &What::Poll);
        }
        match (what, &description.io) {
            (What::Close, _) => {
                drop(description);
                self.end(file).await;
                Ok(Done::Nothing)
            }
            (What::Await { events }, Io::Stream(stream)) => Ok(Done::Events(wait(stream, events).await)),
            (What::Lock(lock @ Lock { owner: Owner::Process(pid), .. }), Io::File(file)) => {
                self.lock(&description, file, pid, lock, false).await
            }
            (What::TestLock(lock @ Lock { owner: Owner::Process(pid), .. }), Io::File(file)) => {
                self.lock(&description, file, pid, lock, true).await
            }
            (what, Io::Stream(stream)) => execute(stream, &what).inspect_err(|errno| {
                if *errno == libc::EAGAIN && matches!(what, What::Write { .. }) {
                    crate::channels::pipe_turns::note_full(stream, Instant::now());
                }
            }),
            (what, Io::File(file)) => execute_blocking(file.clone(), what).await,
        }
    }

    async fn change(&self, trees: &Connected, file: u16, what: What) -> Result<Done, i32> {
        let description = self.files.borrow().get(&file).cloned().ok_or(libc::EBADF)?;
        let Io::File(io) = &description.io else { return self.answer_about(file, what).await };
        let (io, originals) = (io.clone(), trees.originals());
        // The guest waits for an allocation, and learns of its failure.
        let may_be_lost = !matches!(what, What::Allocate { .. });
        let write = move || match originals {
            Some(originals) => originals.write(file, io, what),
            None => execute(&io, &what),
        };
        let result = tokio::task::spawn_blocking(write).await.unwrap_or(Err(libc::EIO));
        if may_be_lost && let (Err(error), false) = (&result, description.is_lost.replace(result.is_err())) {
            self.tell_loss(&description, file, *error).await;
        }
        result
    }

    async fn tell_loss(&self, description: &Description, file: u16, error: i32) {
        if description.write_behind {
            let _ = self.events.send(Event::File(FileEvent::Unwritten(file, std::io::Error::from_raw_os_error(error).to_string()))).await;
        }
    }

    /// The guest has closed this file: closes it here and in the stubs.
    async fn end(&self, file: u16) {
        self.files.borrow_mut().remove(&file);
        let (done, closed) = oneshot::channel();
        if self.events.send(Event::File(FileEvent::ServedClosed(file, done))).await.is_ok() {
            let _ = closed.await;
        }
    }

    /// Sets or tests a record lock of a process. The lock is held by the process's stub.
    async fn lock(&self, description: &Description, file: &Shared<File>, pid: i32, lock: Lock, test: bool) -> Result<Done, i32> {
        let fd = description.ends.borrow().iter().find(|end| end.pid == pid).map(|end| end.fd);
        let Some(fd) = fd else { return lock_by_proxy(description, file, pid, lock, test).await };
        let record = RecordLock { kind: lock.kind, start: lock.start, length: lock.length, holder: 0 };
        let started = Instant::now();
        loop {
            let watcher = self.watcher.clone();
            let call = move || {
                mosix_files::lock_gate::pass_for(pid, || {
                    if test {
                        watcher.test_lock(pid, fd, record)
                    } else {
                        watcher.lock(pid, fd, record).map(|taken| taken.map(|()| record))
                    }
                })
            };
            match tokio::task::spawn_blocking(call).await {
                Ok(Ok(Ok(found))) if test && i32::from(found.kind) != libc::F_UNLCK => {
                    let holder = Lock { kind: found.kind, start: found.start, length: found.length, ..lock };
                    return Ok(Done::Holder(Some((holder, found.holder))));
                }
                Ok(Ok(Ok(_))) => return Ok(if test { Done::Holder(None) } else { Done::Nothing }),
                Ok(Ok(Err(error))) => return Err(error.raw_os_error().unwrap_or(libc::ENOLCK)),
                // The stub was killed, which has released its locks.
                Ok(Err(StubError::Unknown { .. })) if has_ended(pid) => return Err(libc::ENOLCK),
                Ok(Err(StubError::Unknown { .. } | StubError::Stopped { .. } | StubError::Busy)) if started.elapsed() < STUB_TIMEOUT => {
                    tokio::time::sleep(PAUSE).await;
                }
                // The stub was killed during this call, and the watcher reports that only here.
                Ok(Err(StubError::Gone { .. })) => {
                    let _ = self.events.send(Event::Member(MemberEvent::Killed(pid))).await;
                    return Err(libc::ENOLCK);
                }
                _ => return Err(libc::ENOLCK),
            }
        }
    }
}

/// Whether the request leaves state at home for which other processes may wait.
fn is_entangling(what: &What) -> bool {
    match what {
        What::Tree(_, call) => matches!(**call, Call::Lock { .. } | Call::LockAndCheck { .. } | Call::Claim { .. } | Call::HandOver(_)),
        what => matches!(what, What::Lock(_) | What::LockAndCheck(_) | What::Delegation(..) | What::Memory(_)),
    }
}

/// Whether the guest blocks until this request is answered.
fn blocks_guest(what: &What) -> bool {
    match what {
        What::Await { .. } | What::AwaitChange { .. } | What::Delegation(_, Delegation::AwaitRecall | Delegation::Used(_)) => false,
        What::Tree(_, call) => !matches!(**call, Call::Await(_) | Call::Close(_) | Call::CloseUncached(_)),
        What::Memory(call) => matches!(**call, MemoryCall::Exchange(_) | MemoryCall::Digests { .. }),
        _ => true,
    }
}

async fn execute_blocking(file: Shared<File>, what: What) -> Result<Done, i32> {
    tokio::task::spawn_blocking(move || execute(&file, &what)).await.unwrap_or(Err(libc::EIO))
}

/// A stub without files cannot hold locks, so a description private to this process holds them. Other processes see these locks, but without an owner pid.
async fn lock_by_proxy(description: &Description, file: &Shared<File>, pid: i32, lock: Lock, test: bool) -> Result<Done, i32> {
    let known = description.proxies.borrow().get(&pid).cloned();
    let is_end = lock == Lock::none_of(pid);
    let proxy = match known {
        Some(proxy) => proxy,
        None if is_end => return Ok(Done::Nothing),
        None => {
            let file = file.clone();
            let open = move || {
                let path = fd_table::link(file.as_raw_fd());
                OpenOptions::new().read(true).write(true).open(&path).or_else(|_| File::open(&path))
            };
            let opened = tokio::task::spawn_blocking(open).await.map_err(|_| libc::ENOLCK)?;
            let proxy = Shared::awaited(opened.map_err(|error| error.raw_os_error().unwrap_or(libc::ENOLCK))?, CLOSING);
            description.proxies.borrow_mut().entry(pid).or_insert(proxy).clone()
        }
    };
    if is_end {
        description.proxies.borrow_mut().remove(&pid);
    }
    let lock = Lock { owner: Owner::Description, ..lock };
    execute_blocking(proxy, if test { What::TestLock(lock) } else { What::Lock(lock) }).await
}

fn take(channel: &Channel) -> Result<Io> {
    let take = |end: Descriptor| checked(channel, mosix_sys::sys::fd_of(end.pid, end.fd).context("cannot share a file with the process")?);
    Ok(Io::File(Shared::awaited(File::from(any_of(&channel.fds, take)?), CLOSING)))
}

fn open_stream(channel: &Channel, access: i32) -> Result<Io> {
    let (reads, writes) = (access != libc::O_WRONLY, access != libc::O_RDONLY);
    let open = |end: Descriptor| {
        // The write end cannot be opened without a reader, so a temporary one is opened.
        let _reader = if reads { None } else { Some(reopen(end, OpenOptions::new().read(true).write(true))?) };
        checked(channel, reopen(end, OpenOptions::new().read(reads).write(writes))?)
    };
    Ok(Io::Stream(any_of(&channel.fds, open)?))
}

fn has_hung_up(pipe: &File) -> bool {
    matches!(execute(pipe, &What::Poll), Ok(Done::Events(events)) if events & libc::POLLHUP != 0)
}

/// Waits for the poll `events` and returns those that occurred; 0 after [`LONGEST_WAIT`].
async fn wait(stream: &File, events: i16) -> i16 {
    let come = async {
        loop {
            let now = match execute(stream, &What::Poll) {
                Ok(Done::Events(now)) => now & (events | libc::POLLERR | libc::POLLHUP),
                _ => libc::POLLERR,
            };
            if now != 0 {
                return now;
            }
            // Registered anew each time: a FIFO that all processes have closed may be reopened, but the event loop treats it as closed for ever.
            let Ok(stream) = stream.try_clone().and_then(sys::watch) else { return libc::POLLERR };
            let interest = match (events & libc::POLLIN != 0, events & libc::POLLOUT != 0) {
                (true, true) => Interest::READABLE | Interest::WRITABLE,
                (true, false) => Interest::READABLE,
                (false, _) => Interest::WRITABLE,
            };
            let ready = stream.ready(interest).await;
            if ready.is_err() {
                return libc::POLLERR;
            }
        }
    };
    tokio::time::timeout(LONGEST_WAIT, come).await.unwrap_or(0)
}

/// Answers that are ready together are sent together. Each comes with whether it [may reveal a change](What::may_reveal_change).
async fn write_answers(
    writer: WriteHalf<Box<dyn Connection>>,
    mut queue: mpsc::Receiver<(Answer, bool)>,
    trees: Rc<Connected>,
) -> Result<()> {
    let (mut writer, mut answers) = (BufWriter::with_capacity(BATCH_BYTES, writer), Vec::new());
    while queue.recv_many(&mut answers, MAX_BATCH).await > 0 {
        let pushes = trees.pushes(answers.iter().any(|(_, reveals)| *reveals)).await;
        for message in pushes.chain(answers.drain(..).map(|(answer, _)| answer)) {
            writer.write_all(&frame::encode(&message)?).await?;
        }
        writer.flush().await?;
    }
    Ok(writer.shutdown().await?)
}
