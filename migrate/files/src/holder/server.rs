//! The guest's end: a process of the guest's namespaces that serves its files, until the namespaces end.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use fuser::{Config, Session, SessionACL};
use mosix_protocol::agent::Numbers;
use mosix_protocol::local::MoveError;
use rustix::fs::fsync;
use rustix::process::{Pid, getppid};
use serde::{Deserialize, Serialize};

use super::connection::{BeforeChange, Home, Own};
use super::directories::guest::BeforeWrite;
use super::order::fence::Fenced;
use super::order::invalidator::Invalidator;
use super::shared::Shared;
use super::shared_descriptors::delegation::wait_for;
use super::shared_descriptors::filesystem::{FileSystem, MET};
use super::shared_descriptors::handles::{Bound, Copy, Holder};
use crate::node_cache::Store;
use crate::protocol::{Placed, receive, send};
use crate::trees::nameless::Nameless;
use crate::trees::{Descriptor, Guest, OnPrivilegedProgram, OnSpecialFile, TreeSystem, locked_descriptors, locked_file, locked_mapping};

/// Requests of the guest that are worked on at a time, but for those that wait for somebody.
const THREADS: usize = 4;
const FOREVER: Duration = Duration::MAX;

/// A description that is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown {
    /// Its number in the group.
    pub file: u16,
    /// The first of the numbers that are the same file.
    pub node: u16,
    /// It is the end of a pipe, and has no position.
    pub stream: bool,
    /// O_RDONLY, O_WRONLY or O_RDWR.
    pub access: i32,
    /// The guest's kernel may cache its contents; the same for all descriptions of a file.
    pub cached: bool,
    /// Its writes are acknowledged before home has done them.
    pub write_behind: bool,
    /// The guest is at home, and would find the file by its name on every node.
    pub in_home_tree: bool,
    /// Inode number that programs see, and the kernel's name of the file: the same for all descriptions of a file, and for no other.
    pub inode: u64,
}

/// From the agent.
#[derive(Debug, Serialize, Deserialize)]
enum Order {
    /// All is restored and nothing has run. The next fsync(2) will be on this description, by a copy with this number in the agent.
    Expect(Placed, i32),
    /// The guest begins to run.
    Run,
    /// The guest is frozen: what has it open?
    List,
    /// It is about to hear from others, and must see what they have changed before.
    Refresh,
    /// It is frozen, and its copy needs the locks of these descriptors.
    HandOver { descriptors: Vec<Descriptor>, is_mapped: bool },
    /// Home is to keep these objects of shared memory, and the supervisor will use them.
    Attach(Vec<Nameless>),
    /// The next job of the environment has these files, on the agent's FUSE `devices`.
    BeginJob { files: Vec<Shown>, devices: Vec<i32>, numbers: Numbers },
    /// The guest has got the signals and input up to this mark. There is no report.
    Mark(u64),
}

/// To the agent.
#[derive(Debug, Serialize, Deserialize)]
enum Report {
    Done,
    Open(Vec<Placed>),
    Refused(String),
}

/// The agent's way to its server. Readable when that has ended.
#[derive(Debug)]
pub struct Orders {
    socket: UnixStream,
    /// Of the guest's descriptions. They must not be in the server: see `handles::Copy`.
    copies: Vec<OwnedFd>,
    /// [`Self::refresh`] has not been answered.
    refreshes: bool,
}

impl AsFd for Orders {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Orders {
    /// See [`Server::run`].
    pub fn new(socket: UnixStream) -> Self {
        Self { socket, copies: Vec::new(), refreshes: false }
    }

    /// Tells which descriptor is which description. Nothing of the guest may run before this, nor after [`Self::list`] before it has been called again.
    ///
    /// # Errors
    /// One of them is not there, or the server has ended.
    pub fn settle(&mut self, placed: &[Placed]) -> io::Result<()> {
        for placed in placed {
            let (pid, fd) = (placed.pid, placed.fd);
            let taken = mosix_sys::sys::fd_of(pid, fd);
            let copy = taken.map_err(|error| io::Error::other(format!("descriptor {fd} of process {pid} was not restored: {error}")))?;
            self.order(&Order::Expect(*placed, copy.as_raw_fd()))?;
            if fsync(&copy).err().map(rustix::io::Errno::raw_os_error) != Some(MET) {
                return Err(io::Error::other(format!("descriptor {fd} of process {pid} is not a served file")));
            }
            // The kernel asks for the size, and keeps it if the file is cached.
            rustix::fs::fstat(&copy)?;
            self.copies.push(copy);
        }
        self.order(&Order::Run).map(drop)
    }

    /// The guest has ended: closes the agent's copies of its descriptions.
    pub fn end_job(&mut self) {
        self.copies.clear();
    }

    /// Serves another job in the same trees, with its own `files` on new `devices`. Its processes get their PIDs from `numbers`. It sees all
    /// changes that were made before this call.
    ///
    /// # Errors
    /// The server has ended, or home has not answered within `patience`.
    pub fn begin_job(&mut self, files: Vec<Shown>, devices: &[OwnedFd], numbers: Numbers, patience: Duration) -> io::Result<()> {
        self.is_refreshed(patience)?;
        self.socket.set_read_timeout(Some(patience))?;
        self.order(&Order::BeginJob { files, devices: devices.iter().map(AsRawFd::as_raw_fd).collect(), numbers })?;
        self.socket.set_read_timeout(None)
    }

    /// What the frozen guest has open, for the next [`Orders::settle`]. Home knows its positions when this returns.
    ///
    /// # Errors
    /// The server has ended.
    pub fn list(&mut self) -> io::Result<Vec<Placed>> {
        match self.order(&Order::List)? {
            Report::Open(placed) => Ok(placed),
            Report::Done | Report::Refused(_) => Err(io::Error::other("the server of home's files is out of sync")),
        }
    }

    /// Asks home to give the locks that these frozen processes have in its trees to their copies. That is possible on a move home only.
    ///
    /// # Errors
    /// They must not move now: the error wraps a [`MoveError`] that names a file and the reason.
    pub fn hand_over_locks(&mut self, pids: &[i32]) -> io::Result<()> {
        let order = Order::HandOver { descriptors: locked_descriptors(pids)?, is_mapped: locked_mapping(pids).is_some() };
        let Report::Refused(why) = self.order(&order)? else { return Ok(()) };
        let path = locked_file(pids).unwrap_or_default();
        let context = format!("cannot move {path}, which is locked, or deleted and shared");
        Err(io::Error::other(MoveError::decode(&why).context(context)))
    }

    /// Makes home keep these objects of [shared memory](crate::memory), and serves the calls on them that come by [`Hooks::with_memory`].
    ///
    /// # Errors
    /// Home refuses one, or has not answered within `patience`.
    pub fn attach(&mut self, objects: Vec<Nameless>, patience: Duration) -> io::Result<()> {
        self.socket.set_read_timeout(Some(patience))?;
        let report = self.order(&Order::Attach(objects));
        self.socket.set_read_timeout(None)?;
        if let Report::Refused(why) = report? { Err(io::Error::other(why)) } else { Ok(()) }
    }

    /// Has the guest see all changes that others have made until now. Does not wait: the answer makes this readable, and [`Self::is_refreshed`] takes it.
    ///
    /// # Errors
    /// The server has ended.
    pub fn refresh(&mut self) -> io::Result<()> {
        self.is_refreshed(FOREVER)?;
        self.refreshes = true;
        send(&mut self.socket, &Order::Refresh)
    }

    /// Tells that the guest has got the signals and input up to a [mark](mosix_protocol::agent::extension::Extension::Mark). Does not wait.
    ///
    /// # Errors
    /// The server has ended.
    pub fn reach_mark(&mut self, mark: u64) -> io::Result<()> {
        send(&mut self.socket, &Order::Mark(mark))
    }

    /// Waits so long for the answer to [`Self::refresh`], if there is one to come.
    ///
    /// # Errors
    /// It has not come, or the server has ended.
    pub fn is_refreshed(&mut self, patience: Duration) -> io::Result<()> {
        if !self.refreshes {
            return Ok(());
        }
        self.socket.set_read_timeout((patience != FOREVER).then_some(patience))?;
        let answer = receive::<Report>(&mut self.socket);
        self.socket.set_read_timeout(None)?;
        // A late answer is still to come.
        answer.map(|_| self.refreshes = false)
    }

    /// An answer to [`Self::refresh`] is to come. If not, this is readable only when the server has ended.
    pub fn is_refreshing(&self) -> bool {
        self.refreshes
    }

    fn order(&mut self, order: &Order) -> io::Result<Report> {
        self.is_refreshed(FOREVER)?;
        send(&mut self.socket, order)?;
        receive(&mut self.socket)
    }
}

/// Folder trees of home, for [`Server::run_with_trees`].
#[derive(Debug)]
pub struct ServedTrees {
    /// Of a [`Mount::make_for_trees`](crate::Mount::make_for_trees).
    pub device: OwnedFd,
    /// [`Mount::system`](crate::Mount::system) of the same.
    pub system: OwnedFd,
    /// Absolute paths. In the file system each is a folder with its place in this list as its name.
    pub folders: Vec<String>,
    /// The guest's first process is root's.
    pub is_root: bool,
    /// By which the agent has home catch up.
    pub fence: Fenced,
}

/// Callbacks for [`Server::run_with_hooks`].
#[derive(Clone, Default)]
pub struct Hooks {
    on_special_file: Option<OnSpecialFile>,
    on_privileged_program: Option<OnPrivilegedProgram>,
    before_write: Option<BeforeWrite>,
    before_change: Option<BeforeChange>,
    on_job: Option<Arc<dyn Fn(Numbers) + Send + Sync>>,
    direct: Vec<String>,
    memory: Option<Arc<UnixStream>>,
    more_devices: Arc<[OwnedFd]>,
    node_cache: Option<Arc<Store>>,
    is_at_home: bool,
}

impl Hooks {
    /// Says whether the guest is at home, where its locks and its other files do not pass through this server.
    #[must_use]
    pub fn at_home(mut self, is_at_home: bool) -> Self {
        self.is_at_home = is_at_home;
        self
    }

    /// Shares the contents of files in served trees with the other guests of this node.
    #[must_use]
    pub fn with_node_cache(mut self, store: Option<Store>) -> Self {
        self.node_cache = store.map(Arc::new);
        self
    }

    /// Serves the same files through further [`Mount`](crate::Mount)s, so that they can have different device numbers. Each file must be opened through one only.
    #[must_use]
    pub fn with_more_devices(mut self, devices: Vec<OwnedFd>) -> Self {
        self.more_devices = devices.into();
        self
    }

    /// Names directories of this node that stand for home's, and may have another device number there: see [`super::identity`].
    #[must_use]
    pub fn with_direct(mut self, directories: Vec<String>) -> Self {
        self.direct = directories;
        self
    }

    /// Gives the server the stream on which [`Ask`](crate::Ask)s about shared memory come, after [`Orders::attach`].
    #[must_use]
    pub fn with_memory(mut self, link: UnixStream) -> Self {
        self.memory = Some(Arc::new(link));
        self
    }

    /// Passes thread and data of each write(2) in a served tree to `callback`, if home [echoes](crate::trees::protocol::ECHOES). The write waits for it.
    #[must_use]
    pub fn before_write(mut self, callback: impl Fn(i32, &[u8]) + Send + Sync + 'static) -> Self {
        self.before_write = Some(Arc::new(callback));
        self
    }

    /// Calls `callback` before each change of a file or a lock, if home [echoes](crate::trees::protocol::ECHOES). It gets the calling thread, or
    /// `None` if home has recalled a delegation. The change waits for it.
    #[must_use]
    pub fn before_change(mut self, callback: impl Fn(Option<i32>) + Send + Sync + 'static) -> Self {
        self.before_change = Some(Arc::new(callback));
        self
    }

    /// The same as [`Self::before_change`], which includes the release of a lock.
    #[must_use]
    #[deprecated = "use `before_change`"]
    pub fn before_unlock(self, callback: impl Fn(Option<i32>) + Send + Sync + 'static) -> Self {
        self.before_change(callback)
    }

    /// Passes the PID range of each [further job](Orders::begin_job) to `callback`.
    #[must_use]
    pub fn on_job(mut self, callback: impl Fn(Numbers) + Send + Sync + 'static) -> Self {
        self.on_job = Some(Arc::new(callback));
        self
    }

    /// Passes each lookup of a FIFO, socket or device file in a served tree to `callback`.
    #[must_use]
    pub fn on_special_file(mut self, callback: OnSpecialFile) -> Self {
        self.on_special_file = Some(callback);
        self
    }

    /// Passes each execve(2) of a set-ID or execute-only program in a served tree to `callback`. Without one they fail with `EACCES`.
    #[must_use]
    pub fn on_privileged_program(mut self, callback: OnPrivilegedProgram) -> Self {
        self.on_privileged_program = Some(callback);
        self
    }
}

impl std::fmt::Debug for Hooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hooks").finish_non_exhaustive()
    }
}

/// See the module.
#[derive(Debug)]
pub struct Server;

impl Server {
    /// Serves the files of a [`Mount`](crate::Mount) by its `device`. Asks `home`, and obeys [`Orders`] that come by `agent`, from the parent process. Returns when
    /// that closes. `own` are home's regular files if the guest is there, by their numbers: the guest's own descriptions, but for cached files others, of which
    /// locks are no matter.
    ///
    /// # Errors
    /// The device cannot be served.
    pub fn run(device: OwnedFd, home: UnixStream, agent: UnixStream, files: Vec<Shown>, own: BTreeMap<u16, File>) -> io::Result<()> {
        Self::run_with_trees(Some(device), None, home, agent, files, own)
    }

    /// The same with folder trees. Without files no `device` is needed.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn run_with_trees(
        device: Option<OwnedFd>,
        trees: Option<ServedTrees>,
        home: UnixStream,
        agent: UnixStream,
        files: Vec<Shown>,
        own: BTreeMap<u16, File>,
    ) -> io::Result<()> {
        Self::run_with_hooks(device, trees, home, agent, files, own, Hooks::default())
    }

    /// The same with callbacks.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn run_with_hooks(
        device: Option<OwnedFd>,
        trees: Option<ServedTrees>,
        home: UnixStream,
        mut agent: UnixStream,
        mut files: Vec<Shown>,
        mut own: BTreeMap<u16, File>,
        hooks: Hooks,
    ) -> io::Result<()> {
        let is_at_home = hooks.is_at_home || !own.is_empty();
        // Nothing that is written waits for home.
        files.iter_mut().for_each(|file| file.write_behind &= !own.contains_key(&file.file));
        let take = |shown: &Shown| Some((shown.file, Own { file: Arc::new(own.remove(&shown.file)?), is_description: !shown.cached }));
        let own = files.iter().filter_map(take).collect();
        let mut home = Home::new(home, own)?;
        home.before_change = hooks.before_change.clone();
        let devices: Vec<OwnedFd> =
            device.into_iter().map(Ok).chain(hooks.more_devices.iter().map(OwnedFd::try_clone)).collect::<Result<_, _>>()?;
        let invalidator = start_invalidator(trees.as_ref(), if files.iter().any(|file| file.cached) { &devices } else { &[] })?;
        let mut shared = Arc::new(Shared::new(files, home, invalidator, is_at_home));
        let parent = getppid().map_or(0, Pid::as_raw_pid);
        shared.accept_pushes();
        serve_files(devices, &shared)?;
        let (memory, node_cache, on_job) = (hooks.memory.clone(), hooks.node_cache.clone(), hooks.on_job.clone());
        let trees = trees.map(|trees| serve_trees(trees, hooks, &shared)).transpose()?;
        while let Ok(order) = receive(&mut agent) {
            let report = match order {
                Order::Expect(Placed { file, pid, anew, locks, .. }, copy) => {
                    shared.expect(Bound::new(file, anew, (!anew).then_some(Copy { pid: parent, fd: copy })));
                    if locks {
                        shared.locks(file, pid);
                    }
                    Report::Done
                }
                Order::Run => {
                    shared.run(true);
                    Report::Done
                }
                Order::Mark(mark) => {
                    shared.invalidator.reach_mark(Some(mark));
                    continue;
                }
                Order::Refresh => {
                    shared.home.expire_arrays();
                    wait_for(|done| shared.refresh_then(done));
                    Report::Done
                }
                Order::HandOver { descriptors, is_mapped } => {
                    let (tell, told) = channel();
                    if let Some(trees) = &trees {
                        trees.hand_over_then(&descriptors, is_mapped, move |result| drop(tell.send(result)));
                    } else {
                        drop(tell);
                    }
                    told.recv().unwrap_or_else(|_| Err("its home does not answer".into())).map_or_else(Report::Refused, |()| Report::Done)
                }
                Order::Attach(objects) => super::memory::attach(&shared, objects, memory.clone(), node_cache.clone())
                    .map_or_else(|error| Report::Refused(error.to_string()), |()| Report::Done),
                Order::BeginJob { files, devices, numbers } => {
                    let trees = trees.as_ref().ok_or(io::ErrorKind::Unsupported)?;
                    shared = Arc::new(shared.for_next_job(files));
                    on_job.iter().for_each(|callback| callback(numbers));
                    join(&shared, trees)?;
                    serve_files(devices.into_iter().map(|fd| mosix_sys::sys::fd_of(parent, fd)).collect::<Result<_, _>>()?, &shared)?;
                    wait_for(|done| trees.begin_job(shared.clone(), done));
                    shared.invalidator.reset_marks();
                    Report::Done
                }
                Order::List => {
                    shared.write_back();
                    shared.delegations.return_all();
                    let open = list(&shared);
                    shared.run(false);
                    Report::Open(open)
                }
            };
            send(&mut agent, &report)?;
        }
        Ok(())
    }
}

/// `cached` are the devices of the file systems with cached descriptors. Later jobs of an environment have none.
fn start_invalidator(trees: Option<&ServedTrees>, cached: &[OwnedFd]) -> io::Result<Arc<Invalidator>> {
    let trees = trees.map(|trees| io::Result::Ok((trees.device.try_clone()?, trees.system.try_clone()?))).transpose()?;
    Invalidator::start(trees, cached.iter().map(OwnedFd::try_clone).collect::<Result<_, _>>()?)
}

fn serve_files(devices: Vec<OwnedFd>, shared: &Arc<Shared>) -> io::Result<()> {
    for device in devices {
        let session = Session::from_fd(FileSystem(shared.clone()), device, SessionACL::All, config())?;
        std::thread::Builder::new().name("files".into()).spawn(move || session.run())?;
    }
    Ok(())
}

fn serve_trees(
    ServedTrees { device, folders, is_root, fence, .. }: ServedTrees,
    hooks: Hooks,
    shared: &Arc<Shared>,
) -> io::Result<Arc<Guest>> {
    let trees = Arc::new(Guest::new(shared.clone(), folders, is_root, fence.behind));
    join(shared, &trees)?;
    if let Some(store) = hooks.node_cache {
        let _ = trees.node_cache.set(store);
    }
    if let Some(callback) = hooks.before_write {
        let _ = trees.before_write.set(callback);
    }
    if let Some(callback) = hooks.on_special_file {
        let _ = trees.on_special_file.set(callback);
    }
    if let Some(callback) = hooks.on_privileged_program {
        let _ = trees.on_privileged_program.set(callback);
    }
    let session = Session::from_fd(TreeSystem(trees.clone()), device, SessionACL::All, config())?;
    std::thread::Builder::new().name("trees".into()).spawn(move || session.run())?;
    let (worker, socket) = (trees.clone(), fence.socket);
    std::thread::Builder::new().name("behind".into()).spawn(move || worker.keep_up(socket))?;
    trees.follow();
    trees.ask_abilities();
    trees.ask_devices(hooks.direct);
    Ok(trees)
}

/// Orders the writes to a job's served descriptions against those in the trees.
fn join(shared: &Shared, trees: &Arc<Guest>) -> io::Result<()> {
    shared.outputs.count_in(trees.is_behind.as_fd().try_clone_to_owned()?);
    shared.outputs.follow(shared.trees.get_or_init(|| trees.clone()));
    Ok(())
}

fn config() -> Config {
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    config
}

fn list(shared: &Shared) -> Vec<Placed> {
    for handle in shared.handles.all() {
        shared.catch_up(&handle);
    }
    let placed = |holder: Holder| {
        let Holder { node, pid, fd, .. } = holder;
        let known = shared.description_of(holder);
        Placed { file: known.unwrap_or(node), pid, fd, anew: known.is_none(), locks: shared.may_lock(node, pid) }
    };
    shared.holders().into_iter().map(placed).collect()
}
