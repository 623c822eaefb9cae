//! Home's end of the directory trees that are served to a remote process: [`mosix_files::trees`].
//!
//! Each present or future holder has its own connection, with its own open files. The former holder's files are closed when it releases the group.
//! A job of an [environment](super::environment) has two: that of its seat for its descriptions, and one for the directories.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosix_api::stored::layout::Descriptor;
use mosix_commit::MigrationId;
use mosix_eligibility::eligible::Plan;
use mosix_files::protocol::{Done, UserCall};
use mosix_files::trees::protocol::{Call, Changes, EXECUTES, Outcome, User};
use mosix_files::trees::{Held, Homecoming, OpenFiles, Rights, ServedFile, Trees, has_news, mounts_version};
use mosix_files::{Answer, Originals};
use mosix_protocol::agent::paths::{Class, class_of};
use mosix_protocol::agent::{HeldCall, Stamp};
use mosix_runtime::deferred_drop::Shared;
use mosix_runtime::sys;
use tokio::sync::{Notify, OnceCell, mpsc, oneshot, watch};

use super::lock_turns::Turns;
use super::seats::Seats;
use super::served::Served;
use super::used_files::Activity;
use crate::Event;
use crate::migration::recall::recall;
use crate::order::Collector;

/// Long-poll timeout: the holder is then told that nothing has changed, and asks again.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// Delay between a change and its report, to batch changes. It doubles while the changes turn out to be the guest's own.
const BATCH_DELAY: Duration = Duration::from_millis(2);
pub(super) const MAX_BATCH_DELAY: Duration = Duration::from_millis(16);
/// Maximum delay of changes that are not [urgent](Trees::has_urgent_news).
const REPEAT_DELAY: Duration = Duration::from_secs(1);
/// Poll interval while deleted files wait to be closed, or files can change without an event.
const LINGER_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval without change notifications from the kernel: then nothing is cached, and there is nothing to report.
const PAUSE: Duration = LONGEST_WAIT;

/// Maximum wait for a stub to release its program.
const STUB_EXIT_LIMIT: Duration = Duration::from_secs(2);

/// The trees served to one group.
pub(crate) struct HomeTrees {
    folders: Vec<PathBuf>,
    group: Rc<Group>,
    is_closed: Cell<bool>,
}

/// What all connections of a group share.
struct Group {
    /// The group's processes, whose permissions apply.
    pids: Vec<i32>,
    /// The [`mounts_version`] before the group's first move. A new mount can change which directories are served.
    mounts: u64,
    /// Read once: by a later connection these processes may have exited, and others may have their PIDs.
    rights: OnceCell<Rights>,
    deputy: mpsc::Sender<Event>,
    collector: Rc<Collector>,
    held: OnceCell<Arc<Held>>,
    open_files: OpenFiles,
    /// See [`Activity::opens`].
    opens: Arc<Notify>,
    connected: RefCell<Vec<Weak<Connected>>>,
}

impl Group {
    fn all(&self) -> Vec<Rc<Connected>> {
        self.connected.borrow().iter().filter_map(Weak::upgrade).collect()
    }

    /// The connection for the directories of the holder with this `epoch`, if the group is in an environment there.
    fn in_environment(&self, epoch: u32) -> Option<Rc<Connected>> {
        self.all().into_iter().find(|one| one.environment.is_some() && one.epoch.get() == epoch)
    }

    async fn rights(&self) -> Result<&Rights, i32> {
        let pids = self.pids.clone();
        self.rights.get_or_try_init(|| blocking(move || Rights::of(&pids))).await
    }

    /// `earlier` is that of the seat's last job.
    async fn held(&self, earlier: Option<Arc<Held>>) -> Result<Arc<Held>, i32> {
        let (pids, deputy, runtime) = (self.pids.clone(), self.deputy.clone(), tokio::runtime::Handle::current());
        let fetch = move |text| {
            let deputy = deputy.clone();
            runtime.spawn(async move {
                recall(&deputy, HeldCall { text, stay: mosix_protocol::agent::Stay::ForAWhile, caller: None, excludes_tracer: false })
                    .await
                    .is_ok()
            });
        };
        let open_files = self.open_files.clone();
        let new = move || {
            let held = earlier.unwrap_or_default();
            held.pass_to(&pids, open_files);
            held.on_opener(fetch);
            Ok(held)
        };
        self.held.get_or_try_init(|| blocking(new)).await.cloned()
    }
}

/// The trees as served on one holder's connection.
pub(super) struct Connected {
    folders: Vec<PathBuf>,
    /// The holder, and the group number of the first job that this connection has served.
    node: String,
    pub(super) seat: u64,
    /// Set for the directories of a job in an environment: that of the environment itself, which has the watch.
    environment: Option<Rc<Connected>>,
    is_closed: watch::Sender<bool>,
    /// What this connection has last announced.
    announced: Cell<(Option<u64>, Option<Stamp>)>,
    /// That of the present or next job.
    pub(super) epoch: Cell<u32>,
    group: RefCell<Rc<Group>>,
    /// The job to which the idle seat has been offered.
    pub(super) next_job: Cell<Weak<Served>>,
    /// A job has used locks or shared mappings, which must end with it.
    is_entangled: Cell<bool>,
    /// Opened on first use.
    trees: OnceCell<Arc<Trees>>,
    /// Ends the wait for events when a file must be polled, or when another call has read them.
    polls: Notify,
    /// [`Trees::logged`] after the last call.
    logged: Cell<u64>,
    /// The cached served descriptors, from the first request until the group has ended.
    originals: RefCell<Option<Shared<Originals>>>,
    /// As `polls` and `logged`, for these.
    changed_originals: Notify,
    newest_version: Cell<u64>,
    pub(super) turns: Turns,
}

impl HomeTrees {
    pub(super) fn new(plan: &Plan, deputy: mpsc::Sender<Event>, collector: Rc<Collector>, folders: Vec<PathBuf>) -> Self {
        let pids = plan.members().map(|member| member.pid).collect();
        let mounts = mounts_version();
        Self {
            folders,
            group: Rc::new(Group {
                pids,
                mounts,
                rights: OnceCell::new(),
                deputy,
                collector,
                held: OnceCell::new(),
                open_files: OpenFiles::default(),
                opens: Arc::default(),
                connected: RefCell::default(),
            }),
            is_closed: Cell::default(),
        }
    }

    pub(super) fn contain(&self, path: &Path) -> bool {
        contain(&self.folders, path)
    }

    pub(super) fn activity(&self) -> Activity {
        Activity { served: self.folders.clone(), opens: self.group.opens.clone() }
    }

    /// CRIU may open these as root at the destination.
    pub(crate) fn open_files(&self) -> OpenFiles {
        self.group.open_files.clone()
    }

    /// See [`Held::has_exclusive_mappings`].
    pub(crate) fn has_exclusive_mappings(&self) -> bool {
        self.group.held.get().is_some_and(|held| held.has_exclusive_mappings())
    }

    /// The agent with this PID is about to restore the group at home. Without a reply the group's locks keep it away.
    pub(crate) fn expect(&self, agent: i32, served: Vec<(u16, Descriptor, Shared<File>)>, reply: oneshot::Sender<Homecoming>) {
        let group = self.group.clone();
        tokio::task::spawn_local(async move {
            let examine = move || served.iter().map(|(id, end, file)| ServedFile::new(*id, (end.pid, end.fd), file)).collect();
            let served = blocking(examine).await.unwrap_or_default();
            if let Ok(Ok(homecoming)) = group.held(None).await.map(|held| held.expect(agent)) {
                let _ = reply.send(homecoming.with_served(served));
            }
        });
    }

    /// Creates the state for a new connection from `node`.
    pub(super) fn connected(&self, node: String, id: MigrationId) -> Rc<Connected> {
        self.add(Rc::new(self.connection(node, id)))
    }

    /// Creates the state for a new environment on `node`, which serves the groups with the [key](Self::key) of this one.
    pub(super) async fn environment(&self, node: String, id: MigrationId) -> Result<Rc<Connected>, i32> {
        let (folders, rights) = (self.folders.clone(), self.group.rights().await?.clone());
        let trees = blocking(move || Trees::open(&folders, rights, Arc::default())).await?;
        Ok(Rc::new(Connected { trees: OnceCell::from(Arc::new(trees)), ..self.connection(node, id) }))
    }

    /// Creates the state for the group in an `environment`, if that serves its kind.
    pub(super) fn join(&self, environment: &Rc<Connected>, id: MigrationId) -> Option<Rc<Connected>> {
        let new = || Connected { environment: Some(environment.clone()), ..self.connection(environment.node.clone(), id) };
        let is_served = !self.is_closed.get() && environment.serves(&environment.node, self.group.rights.get()?, self);
        is_served.then(|| self.add(Rc::new(new())))
    }

    /// Equal for the groups that may share an environment.
    pub(crate) async fn key(&self) -> Option<u64> {
        Some(BuildHasherDefault::<DefaultHasher>::new().hash_one((self.group.rights().await.ok()?, self.group.mounts)))
    }

    /// The connection whose threads make the group's calls for the holder of `stream`.
    pub(super) fn caller_for(&self, stream: &Rc<Connected>) -> Rc<Connected> {
        self.group.in_environment(stream.epoch.get()).unwrap_or_else(|| stream.clone())
    }

    fn connection(&self, node: String, MigrationId { group, epoch }: MigrationId) -> Connected {
        Connected {
            folders: self.folders.clone(),
            node,
            seat: group,
            environment: None,
            is_closed: watch::Sender::default(),
            announced: Cell::default(),
            epoch: Cell::new(epoch),
            group: RefCell::new(self.group.clone()),
            next_job: Cell::default(),
            is_entangled: Cell::default(),
            trees: OnceCell::new(),
            polls: Notify::new(),
            logged: Cell::default(),
            originals: RefCell::default(),
            changed_originals: Notify::new(),
            newest_version: Cell::default(),
            turns: Turns::default(),
        }
    }

    fn add(&self, new: Rc<Connected>) -> Rc<Connected> {
        let mut connected = self.group.connected.borrow_mut();
        connected.retain(|one| one.strong_count() > 0);
        connected.push(Rc::downgrade(&new));
        new
    }

    /// Takes over the connection of an idle seat.
    pub(super) async fn adopt(&self, connected: &Rc<Connected>) -> Result<(), i32> {
        let earlier = connected.group.replace(self.group.clone());
        // They are equal, or the environment would not have been offered.
        let _ = earlier.rights.get().map(|rights| self.group.rights.set(rights.clone()));
        connected.announced.take();
        self.add(connected.clone());
        self.group.held(earlier.held.get().cloned()).await.map(drop)
    }

    /// The holder keeps the seat of the group, which has ended. Its files stay open unless that could block other processes.
    pub(super) fn park(&self, seats: &Seats) {
        if let [only] = &self.group.all().into_iter().filter(|one| one.environment.is_none()).collect::<Vec<_>>()[..]
            && !only.is_entangled.get()
        {
            seats.park(only);
            self.group.connected.borrow_mut().retain(|one| one.as_ptr() != Rc::as_ptr(only));
        }
    }

    /// See [`Trees::stamp`]. There is none while two holders are connected.
    pub(super) fn stamp(&self) -> Option<Stamp> {
        let all = self.group.all();
        let first = all.first().filter(|first| all.iter().all(|one| one.epoch.get() == first.epoch.get()))?;
        self.caller_for(first).stamp()
    }

    /// Closes the files of all connections when the group has ended: its locks must not outlive it, whatever its holder does.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.group.all().iter().for_each(|connected| connected.close());
    }
}

impl Connected {
    /// Whether a job with these rights and trees can use this connection on `node`.
    pub(super) fn serves(&self, node: &str, rights: &Rights, job: &HomeTrees) -> bool {
        let last = self.group.borrow();
        self.node == node && last.rights.get() == Some(rights) && last.mounts == job.group.mounts
    }

    /// Opens the trees, unless the group has ended.
    pub(super) async fn start(&self) -> Result<(), i32> {
        self.trees.get_or_try_init(|| self.open()).await?;
        if *self.is_closed.borrow() {
            self.close();
            return Err(libc::ESRCH);
        }
        Ok(())
    }

    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
        self.originals.take();
        if let Some(trees) = self.trees.get().cloned() {
            let environment = self.environment.clone();
            let closing = tokio::task::spawn_blocking(move || trees.close());
            tokio::task::spawn_local(async move {
                let _ = closing.await;
                environment.into_iter().for_each(|environment| environment.wake_followers());
            });
        }
    }

    /// Resolves after [`Self::close`].
    pub(super) async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    /// See [`Trees::adopt`].
    pub(super) fn adopt(&self, handles: &[u64]) {
        self.trees.get().into_iter().for_each(|trees| trees.adopt(handles));
    }

    /// See [`Trees::keep_only`].
    pub(super) async fn keep_only(&self, devices: Vec<u64>) {
        let Some(trees) = self.trees.get().cloned() else { return };
        let _ = tokio::task::spawn_blocking(move || trees.keep_only(&devices)).await;
        self.wake_followers();
    }

    fn stamp(&self) -> Option<Stamp> {
        self.trees.get()?.stamp()
    }

    /// The connection on which the holder waits for changes.
    fn follower(&self) -> &Self {
        self.environment.as_deref().unwrap_or(self)
    }

    /// The seat must end with its present job.
    pub(super) fn entangle(&self) {
        self.is_entangled.set(true);
    }

    pub(super) async fn answer(&self, user: User, call: Call) -> Result<Done, i32> {
        let trees = self.trees.get_or_try_init(|| self.open()).await?;
        let Call::Await(after) = call else {
            let opens = matches!(call, Call::Open { .. } | Call::Create { .. });
            let is_shown = match call {
                Call::Open { flags, .. } => flags & (libc::O_ACCMODE | EXECUTES) != libc::O_RDONLY,
                _ => opens,
            };
            let answer = if is_shown { run_open(trees, user, call).await } else { run_call(trees, user, call).await };
            if is_shown {
                self.group.borrow().opens.notify_one();
            }
            self.wake_followers();
            if opens && trees.polls() {
                self.follower().polls.notify_one();
            }
            return answer;
        };
        let (mut until, mut batch_delay) = (Instant::now() + LONGEST_WAIT, BATCH_DELAY);
        loop {
            // A polled file may be reported as changed each time.
            if trees.polls() {
                tokio::time::sleep(LINGER_INTERVAL).await;
            }
            let answer = run_call(trees, user, Call::Check(after)).await;
            self.wake_for_originals();
            if has_news(&answer) {
                let can_wait = answer.is_ok() && !trees.has_urgent_news(after);
                until = until.min(Instant::now() + if can_wait { REPEAT_DELAY } else { Duration::ZERO });
            }
            if Instant::now() >= until {
                return answer;
            }
            if trees.polls() {
                continue;
            }
            let wake = if trees.is_lingering() { until.min(Instant::now() + LINGER_INTERVAL) } else { until };
            match trees.events().ok().flatten().and_then(|events| sys::watch(events.into()).ok()) {
                Some(events) => tokio::select! {
                    _ = tokio::time::timeout_at(wake.into(), events.readable()) => {}
                    () = self.polls.notified() => {}
                },
                None => tokio::time::sleep(PAUSE).await,
            }
            tokio::time::sleep(batch_delay).await;
            batch_delay = (batch_delay * 2).min(MAX_BATCH_DELAY);
        }
    }

    /// Changes attributes of a served description, with the user's permissions.
    pub(super) async fn set_served(&self, user: User, file: File, changes: Changes) -> Result<Done, i32> {
        let (tell, told) = oneshot::channel();
        self.trees.get_or_try_init(|| self.open()).await?.set_served(user, file, changes, move |result| drop(tell.send(result)));
        told.await.unwrap_or(Err(libc::EIO))
    }

    /// Makes another call on a served description in the same way.
    pub(super) async fn call_served(&self, user: User, file: File, call: UserCall) -> Result<Done, i32> {
        let (tell, told) = oneshot::channel();
        self.trees.get_or_try_init(|| self.open()).await?.call_served(user, file, call, move |result| drop(tell.send(result)));
        told.await.unwrap_or(Err(libc::EIO))
    }

    /// Adds the cached served descriptors to the watch. The holder must not have read them yet.
    pub(super) async fn watch(&self, cached: Vec<(u16, Shared<File>)>) -> Result<(), i32> {
        if !cached.is_empty() {
            let trees = self.trees.get_or_try_init(|| self.open()).await?.clone();
            let watch = move || trees.originals(&cached.iter().map(|(id, file)| (*id, file.as_fd())).collect::<Vec<_>>());
            self.originals.replace(Some(Shared::new(blocking(watch).await?)));
        }
        Ok(())
    }

    pub(super) fn originals(&self) -> Option<Shared<Originals>> {
        self.originals.borrow().clone()
    }

    /// Resolves when a cached served descriptor may have changed.
    pub(super) async fn await_originals(&self) {
        let events = self.originals().and_then(|originals| sys::watch(originals.events()?.try_clone_to_owned().ok()?.into()).ok());
        match events {
            Some(events) => tokio::select! {
                _ = events.readable() => {}
                () = self.changed_originals.notified() => {}
            },
            None => tokio::time::sleep(LINGER_INTERVAL).await,
        }
    }

    /// Any call may have read the events for which the holder's long polls wait.
    pub(super) fn wake_followers(&self) {
        let follower = self.follower();
        if self.trees.get().map(|trees| trees.logged()).is_some_and(|logged| follower.logged.replace(logged) != logged) {
            follower.polls.notify_one();
        }
        self.wake_for_originals();
    }

    fn wake_for_originals(&self) {
        if self.originals().map(|originals| originals.newest()).is_some_and(|newest| self.newest_version.replace(newest) != newest) {
            self.changed_originals.notify_one();
        }
    }

    /// See [`Trees::collect`].
    pub(super) async fn collect_changes(&self) {
        let Some(trees) = self.trees.get() else { return };
        let (done, collected) = oneshot::channel::<()>();
        trees.collect(move || drop(done));
        let _ = collected.await;
        self.wake_followers();
    }

    /// What must precede the next answers. If these may `reveal` a change, that includes the signals and input before it.
    pub(super) async fn pushes(&self, reveals: bool) -> impl Iterator<Item = Answer> {
        let (group, mut order) = (self.group.borrow().clone(), [None, None]);
        if reveals {
            let mark = group.collector.collect(self.epoch.get()).await;
            let stamp = group.in_environment(self.epoch.get()).map(|directories| directories.stamp());
            let (last_mark, last_stamp) = self.announced.replace((mark, stamp.flatten()));
            let has_changed = stamp.is_some_and(|stamp| stamp.is_none() || stamp != last_stamp);
            order = [has_changed.then(Answer::refresh), mark.filter(|_| mark != last_mark).map(Answer::mark)];
        }
        [self.news(), self.originals().and_then(|originals| originals.push())].into_iter().chain(order).flatten()
    }

    /// See [`Trees::push`].
    pub(super) fn news(&self) -> Option<Answer> {
        self.trees.get()?.push()
    }

    /// See [`Collector::collect_polled`].
    pub(super) async fn collect_polled(&self) -> Option<u64> {
        let collector = self.group.borrow().collector.clone();
        collector.collect_polled(self.epoch.get()).await
    }

    /// The holder has gone.
    pub(super) fn end_claims(&self) {
        self.trees.get().into_iter().for_each(|trees| trees.end_claims());
    }

    /// The file of a handle, and the threads that make the guest's calls.
    pub(super) fn file(&self, handle: u64) -> Option<(Arc<File>, Vec<i32>)> {
        let trees = self.trees.get()?;
        Some((trees.file(handle)?, trees.threads().to_vec()))
    }

    async fn open(&self) -> Result<Arc<Trees>, i32> {
        let group = self.group.borrow().clone();
        let held = group.held(None).await?;
        if let Some(environment) = self.environment.as_ref().and_then(|environment| environment.trees.get()).cloned() {
            return blocking(move || environment.join(held).map(Arc::new)).await;
        }
        let (folders, rights) = (self.folders.clone(), group.rights().await?.clone());
        blocking(move || Ok(Arc::new(Trees::open(&folders, rights, held)?))).await
    }
}

/// Whether a regular file at `path` is in one of the served `folders`.
pub(super) fn contain(folders: &[PathBuf], path: &Path) -> bool {
    let is_served = |folder: &PathBuf| folder.parent().is_some() || class_of(path, libc::S_IFREG) == Class::Served;
    folders.iter().any(|folder| path.starts_with(folder) && is_served(folder))
}

/// A guest may overwrite a program as soon as it has reaped the process, whose stub exits a moment later.
async fn run_open(trees: &Trees, user: User, call: Call) -> Result<Done, i32> {
    let deadline = Instant::now() + STUB_EXIT_LIMIT;
    loop {
        match run_call(trees, user, call.clone()).await {
            Ok(Done::Tree(Outcome { result: Err(libc::ETXTBSY), .. })) if Instant::now() < deadline => {
                tokio::time::sleep(BATCH_DELAY).await
            }
            answer => return answer,
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> std::io::Result<T> + Send + 'static) -> Result<T, i32> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|_| libc::EIO)?;
    result.map_err(|error| {
        tracing::warn!("cannot serve this home's directories: {error}");
        error.raw_os_error().unwrap_or(libc::EIO)
    })
}

async fn run_call(trees: &Trees, user: User, call: Call) -> Result<Done, i32> {
    let (tell, told) = oneshot::channel();
    trees.call(user, call, move |result| drop(tell.send(result)));
    told.await.unwrap_or(Err(libc::EIO))
}
