//! Home's end of the files that stay here while their process is away: [`mosix_files`].
//!
//! The descriptions are those of the stubs, taken while these were still the process. Questions come by a stream of their own from the node that has the
//! guest, and are answered as they come; a frozen guest has none open, so at a hop nothing is lost or done twice. What waits for readers, locks or the disk
//! does so beside the others.
//!
//! Regular files that nobody shares are cached by the guest's kernel. [`Originals`] knows when somebody else changes them, and is asked for each lock.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_deputy::{RecordLock, StubError, Watcher};
use mosix_engine::eligible::{Channel, ChannelKind, Descriptor, Plan};
use mosix_files::protocol::{Done, Lock, MAX_MESSAGE_BYTES, Owner, Versions};
use mosix_files::trees::protocol::Call;
use mosix_files::{Answer, Ask, Originals, What, execute};
use mosix_node::agent::OwnFiles;
use mosix_node::deferred_drop::{CLOSING, Shared};
use mosix_node::sys::has_ended;
use mosix_node::{Node, sys};
use mosix_wire::frame;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::calls::Calls;
use super::deputy::Event;
use super::home_trees::{Connected, HomeTrees};
use super::lock_turns::{LockedFile, Turns};
use super::stdio::{any_of, reopen};

/// Questions of one guest that are worked on at a time; more wait in the stream.
const MAX_OPEN: usize = 1024;
/// Who waits for a file is told after this at the latest, and asks again if it still wants to know.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// Between a change and its report to a guest that has not asked. Many may come at a time, most of them the guest's own.
const GATHERING: Duration = Duration::from_millis(1);
/// A stub may still be in the making when its guest runs already.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(2);

/// From the node that has the guest, or from this daemon's successor, which took it in.
pub trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

/// All served descriptions of a group.
pub(crate) struct Served {
    files: RefCell<BTreeMap<u16, Rc<Description>>>,
    /// Those that are cached.
    originals: RefCell<Option<Shared<Originals>>>,
    watcher: Arc<Watcher>,
    events: mpsc::Sender<Event>,
    calls: Rc<Calls>,
    trees: HomeTrees,
    turns: Turns,
}

struct Description {
    io: Io,
    /// Where the stubs have it.
    ends: RefCell<Vec<Descriptor>>,
    /// The guest's kernel may cache it: nobody shares the description.
    cached: bool,
    /// An output: the guest goes on before its writes are done, and may have ended when one fails.
    write_behind: bool,
    /// The last write failed.
    is_lost: Cell<bool>,
    /// For processes that were started away, whose stubs have no files: their own locks, each with a description of its own.
    proxies: RefCell<BTreeMap<i32, Shared<File>>>,
}

enum Io {
    File(Shared<File>),
    /// The end of a pipe, opened anew to be in non-blocking mode.
    Stream(File),
}

impl Served {
    /// Takes hold of all of them while the process is still whole.
    pub(crate) fn open(plan: &Plan, node: &Node, events: mpsc::Sender<Event>, calls: Rc<Calls>) -> Result<Self> {
        let mut files = BTreeMap::new();
        let mut watched = Vec::new();
        for channel in &plan.channels {
            if let ChannelKind::Served { stream, access, cached, write_behind, .. } = channel.kind {
                let io = if stream { open_stream(channel, access)? } else { take(channel)? };
                if let Io::File(file) = &io
                    && cached
                {
                    watched.push((channel.id, file.clone()));
                }
                let ends = RefCell::new(channel.fds.clone());
                let description = Description { io, ends, cached, write_behind, is_lost: Cell::default(), proxies: RefCell::default() };
                files.insert(channel.id, Rc::new(description));
            }
        }
        // Before the guest reads anything.
        let watched: Vec<_> = watched.iter().map(|(id, file)| (*id, file.as_fd())).collect();
        let originals = if watched.is_empty() { None } else { Some(Originals::watch(&watched).context("cannot watch its files")?) };
        let trees = HomeTrees::new(plan, node.config.files.home_trees.clone());
        let originals = RefCell::new(originals.map(Shared::new));
        let turns = Turns::default();
        Ok(Self { files: RefCell::new(files), originals, watcher: node.watcher.clone(), events, calls, trees, turns })
    }

    /// The plan was made again: descriptors may have come and gone.
    pub(crate) fn update(&self, plan: &Plan) {
        let files = self.files.borrow();
        for channel in &plan.channels {
            if let Some(file) = files.get(&channel.id) {
                file.ends.borrow_mut().clone_from(&channel.fds);
            }
        }
    }

    /// Another descriptor of a file.
    pub(crate) fn copy_of(&self, id: u16) -> Option<OwnedFd> {
        match &self.files.borrow().get(&id)?.io {
            Io::File(file) => file.as_fd().try_clone_to_owned().ok(),
            Io::Stream(_) => None,
        }
    }

    /// The regular files, for a guest at home. Those that nobody shares are opened anew: the locks of the guest's description must end as soon as it closes that.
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
            // The kernel will open it so, too.
            let anew = OpenOptions::new().read(true).write(true).open(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
            Some((id, Shared::new(anew)))
        };
        tokio::task::spawn_blocking(move || regular.into_iter().filter_map(own).collect()).await.unwrap_or_default()
    }

    /// Lets go of all: who waits at home for the end of a pipe, or for a lock, must not wait for us.
    pub(crate) fn close(&self) {
        self.files.borrow_mut().clear();
        self.originals.borrow_mut().take();
        self.trees.close();
    }

    /// Answers until the other end closes.
    pub(crate) async fn serve(self: Rc<Self>, stream: Box<dyn Connection>) {
        let (mut reader, writer) = tokio::io::split(stream);
        let (answers, queue) = mpsc::channel(MAX_OPEN);
        let writing = tokio::task::spawn_local(speak(writer, queue));
        let open = Arc::new(Semaphore::new(MAX_OPEN));
        let trees = self.trees.connected();
        while let Ok(Ask { id, file, what }) = frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await {
            let Ok(permit) = open.clone().acquire_owned().await else { break };
            if keeps_waiting(&what) {
                self.calls.note(file);
            }
            let (served, answers, trees) = (self.clone(), answers.clone(), trees.clone());
            tokio::task::spawn_local(async move {
                let result = served.answer(&trees, file, what).await;
                let _ = answers.send(Answer { id, result }).await;
                drop(permit);
            });
        }
        drop(answers);
        let _ = writing.await;
    }

    async fn answer(self: &Rc<Self>, trees: &Rc<Connected>, file: u16, what: What) -> Result<Done, i32> {
        match what {
            What::Tree(user, call) => match *call {
                Call::Lock { handle, lock } => trees.turns.lock(&LockedFile::InTree(trees.clone(), user, handle), lock).await,
                Call::LockAndCheck { handle, lock, after } => {
                    trees.turns.lock(&LockedFile::InTree(trees.clone(), user, handle), lock).await?;
                    trees.answer(user, Call::Check(after)).await
                }
                call => trees.answer(user, call).await,
            },
            What::Check => self.versions(None).await,
            What::AwaitChange { newest } => self.change_after(newest).await,
            What::Lock(lock) => self.turns.lock(&LockedFile::Served(self.clone(), file), lock).await,
            What::LockAndCheck(lock) => {
                let result = self.turns.lock(&LockedFile::Served(self.clone(), file), lock).await?;
                // Only now: who had it before has written all.
                if result == Done::Nothing { self.versions(Some(file)).await } else { Ok(result) }
            }
            what => self.answer_about(file, what).await,
        }
    }

    /// Of all cached files, with the state of this one.
    async fn versions(&self, of: Option<u16>) -> Result<Done, i32> {
        let file = of.and_then(|id| match &self.files.borrow().get(&id)?.io {
            Io::File(file) => Some(file.clone()),
            Io::Stream(_) => None,
        });
        let originals = self.originals.borrow().clone();
        let look = move || {
            let versions = originals.map(|originals| originals.versions()).unwrap_or_default();
            let stat = file.and_then(|file| match execute(&file, &What::Stat) {
                Ok(Done::Stat(stat)) => Some(stat),
                _ => None,
            });
            Done::Versions(Versions { stat, ..versions })
        };
        tokio::task::spawn_blocking(look).await.map_err(|_| libc::EIO)
    }

    /// The versions when somebody has changed a file since, or after a while.
    async fn change_after(&self, newest: u64) -> Result<Done, i32> {
        let until = Instant::now() + LONGEST_WAIT;
        loop {
            let now = self.versions(None).await?;
            let is_new = matches!(&now, Done::Versions(versions) if versions.newest() > newest);
            if is_new || Instant::now() >= until {
                return Ok(now);
            }
            let events = self.originals.borrow().as_ref().ok_or(libc::EBADF)?.events().map(|events| events.try_clone_to_owned());
            let events = events.and_then(|events| sys::watch(File::from(events.ok()?)).ok());
            let told = async {
                match &events {
                    Some(events) => drop(events.readable().await),
                    None => std::future::pending().await,
                }
            };
            let _ = tokio::time::timeout_at(until.into(), told).await;
            tokio::time::sleep(GATHERING).await;
        }
    }

    pub(super) async fn answer_about(&self, file: u16, what: What) -> Result<Done, i32> {
        let description = self.files.borrow().get(&file).cloned().ok_or(libc::EBADF)?;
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
            (what, Io::Stream(stream)) => execute(stream, &what),
            (what @ (What::Write { .. } | What::Truncate { .. }), Io::File(io)) => {
                let (io, originals) = (io.clone(), self.originals.borrow().clone());
                let write = move || match originals {
                    Some(originals) => originals.write(file, io, what),
                    None => execute(&io, &what),
                };
                let result = tokio::task::spawn_blocking(write).await.unwrap_or(Err(libc::EIO));
                if let (Err(error), false) = (&result, description.is_lost.replace(result.is_err())) {
                    self.tell_loss(&description, file, *error).await;
                }
                result
            }
            (what, Io::File(file)) => beside(file.clone(), what).await,
        }
    }

    async fn tell_loss(&self, description: &Description, file: u16, error: i32) {
        if description.write_behind {
            let _ = self.events.send(Event::Unwritten(file, std::io::Error::from_raw_os_error(error).to_string())).await;
        }
    }

    /// The guest has closed it: so do we, and its stubs.
    async fn end(&self, file: u16) {
        self.files.borrow_mut().remove(&file);
        let (done, closed) = oneshot::channel();
        if self.events.send(Event::ServedClosed(file, done)).await.is_ok() {
            let _ = closed.await;
        }
    }

    /// Locks of a process are its stub's.
    async fn lock(&self, description: &Description, file: &Shared<File>, pid: i32, lock: Lock, test: bool) -> Result<Done, i32> {
        let fd = description.ends.borrow().iter().find(|end| end.pid == pid).map(|end| end.fd);
        let Some(fd) = fd else { return lock_by_proxy(description, file, pid, lock, test).await };
        let record = RecordLock { kind: lock.kind, start: lock.start, length: lock.length, holder: 0 };
        let started = Instant::now();
        loop {
            let watcher = self.watcher.clone();
            let call = move || {
                if test { watcher.test_lock(pid, fd, record) } else { watcher.lock(pid, fd, record).map(|taken| taken.map(|()| record)) }
            };
            match tokio::task::spawn_blocking(call).await {
                Ok(Ok(Ok(found))) if test && i32::from(found.kind) != libc::F_UNLCK => {
                    let holder = Lock { kind: found.kind, start: found.start, length: found.length, ..lock };
                    return Ok(Done::Holder(Some((holder, found.holder))));
                }
                Ok(Ok(Ok(_))) => return Ok(if test { Done::Holder(None) } else { Done::Nothing }),
                Ok(Ok(Err(error))) => return Err(error.raw_os_error().unwrap_or(libc::ENOLCK)),
                // It was killed, and its locks have ended with it.
                Ok(Err(StubError::Unknown { .. })) if has_ended(pid) => return Err(libc::ENOLCK),
                Ok(Err(StubError::Unknown { .. } | StubError::Stopped { .. } | StubError::Busy)) if started.elapsed() < PATIENCE => {
                    tokio::time::sleep(PAUSE).await;
                }
                // Just then, and the watcher tells nobody else.
                Ok(Err(StubError::Gone { .. })) => {
                    let _ = self.events.send(Event::Killed(pid)).await;
                    return Err(libc::ENOLCK);
                }
                _ => return Err(libc::ENOLCK),
            }
        }
    }
}

/// Whether the guest stands still until this is answered.
fn keeps_waiting(what: &What) -> bool {
    match what {
        What::Await { .. } | What::AwaitChange { .. } => false,
        What::Tree(_, call) => !matches!(**call, Call::Await(_) | Call::Close(_)),
        _ => true,
    }
}

async fn beside(file: Shared<File>, what: What) -> Result<Done, i32> {
    tokio::task::spawn_blocking(move || execute(&file, &what)).await.unwrap_or(Err(libc::EIO))
}

/// A stub without files cannot have locks: a description that is only this process's stands for it. Others see a lock of nobody's, but see it.
async fn lock_by_proxy(description: &Description, file: &Shared<File>, pid: i32, lock: Lock, test: bool) -> Result<Done, i32> {
    let known = description.proxies.borrow().get(&pid).cloned();
    let is_end = lock == Lock::none_of(pid);
    let proxy = match known {
        Some(proxy) => proxy,
        None if is_end => return Ok(Done::Nothing),
        None => {
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            let open = OpenOptions::new().read(true).write(true).open(&path).or_else(|_| File::open(&path));
            let proxy = Shared::awaited(open.map_err(|error| error.raw_os_error().unwrap_or(libc::ENOLCK))?, CLOSING);
            description.proxies.borrow_mut().insert(pid, proxy.clone());
            proxy
        }
    };
    if is_end {
        description.proxies.borrow_mut().remove(&pid);
    }
    let lock = Lock { owner: Owner::Description, ..lock };
    beside(proxy, if test { What::TestLock(lock) } else { What::Lock(lock) }).await
}

fn take(channel: &Channel) -> Result<Io> {
    let take = |end: Descriptor| sys::take_descriptor(end.pid, end.fd).context("cannot share a file with the process");
    Ok(Io::File(Shared::awaited(File::from(any_of(&channel.fds, take)?), CLOSING)))
}

fn open_stream(channel: &Channel, access: i32) -> Result<Io> {
    let (reads, writes) = (access != libc::O_WRONLY, access != libc::O_RDONLY);
    let open = |end: Descriptor| {
        // An end to write to cannot be opened while nobody reads: so we do, for that moment.
        let _reader = if reads { None } else { Some(reopen(end, OpenOptions::new().read(true).write(true))?) };
        reopen(end, OpenOptions::new().read(reads).write(writes))
    };
    Ok(Io::Stream(any_of(&channel.fds, open)?))
}

/// What has come of `events`; none if nothing comes for long.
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
            // Watched anew each time: a named pipe that all have closed may be opened again, but to the event loop it is closed for ever.
            let Ok(stream) = stream.try_clone().and_then(sys::watch) else { return libc::POLLERR };
            let ready = if events & libc::POLLIN != 0 { stream.readable().await } else { stream.writable().await };
            if ready.is_err() {
                return libc::POLLERR;
            }
        }
    };
    tokio::time::timeout(LONGEST_WAIT, come).await.unwrap_or(0)
}

async fn speak(mut writer: WriteHalf<Box<dyn Connection>>, mut queue: mpsc::Receiver<Answer>) {
    while let Some(answer) = queue.recv().await {
        if frame::write_frame(&mut writer, &answer).await.is_err() {
            return;
        }
    }
    let _ = writer.shutdown().await;
}
