//! The guest's end: a process of the guest's namespaces that serves its files, until the namespaces end.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use fuser::{Config, Session, SessionACL};
use mosix_protocol::local::MoveError;
use rustix::process::{Pid, getppid};
use serde::{Deserialize, Serialize};

use super::connection::{Home, Own};
use super::directories::job::Job;
use super::environment::seat::Seat;
use super::hooks::Hooks;
use super::order::counter::Counter;
use super::order::fence::{self, Fenced};
use super::order::invalidator::Invalidator;
use super::orders::{Order, Report};
use super::requests::ToTrees;
use super::shared::{FolderTrees, Present, Shared};
use super::shared_descriptors::delegation::wait_for;
use super::shared_descriptors::filesystem::FileSystem;
use super::shared_descriptors::handles::{Bound, Copy, Holder};
use crate::protocol::{Done, Placed, receive, send};
use crate::trees::{Guest, TreeSystem};

/// Requests of the guest that are worked on at a time, but for those that wait for somebody.
const THREADS: usize = 4;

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

/// Folder trees of home, for [`Server::run`].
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

/// See the module.
#[derive(Debug)]
pub struct Server;

impl Server {
    /// Serves the files of a [`Mount`](crate::Mount) by its `device`. Asks `home`, and obeys [`Orders`](crate::Orders) that come by `agent`, from the parent process. Returns when
    /// that closes. `own` are home's regular files if the guest is there, by their numbers: the guest's own descriptions, but for cached files others, of which
    /// locks are no matter. Without files no `device` is needed.
    ///
    /// # Errors
    /// The device cannot be served.
    pub fn run(
        device: Option<OwnedFd>,
        trees: Option<ServedTrees>,
        home: UnixStream,
        agent: UnixStream,
        files: Vec<Shown>,
        own: BTreeMap<u16, File>,
        hooks: Hooks,
    ) -> io::Result<()> {
        let devices = devices(device, &hooks)?;
        let invalidator = start_invalidator(trees.as_ref(), if files.iter().any(|file| file.cached) { &devices } else { &[] })?;
        let present = start(devices, (home, own), files, invalidator, &hooks)?;
        let mut directories = None;
        if let Some(ServedTrees { device, folders, is_root, fence, .. }) = trees {
            let job = Job::here(present.clone(), Some(fence.behind.clone()));
            let own = serve_trees(job, device, (folders, is_root), hooks.clone(), THREADS)?;
            directories = Some(Directories::start(&present, (own.clone(), fence.socket, vec![fence.behind]), Some(own))?);
        }
        obey(agent, &present, directories.as_ref(), &hooks)
    }

    /// The same for the jobs of a `seat`, whose environment serves the folder trees. None of the `files` may be cached.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn run_in_environment(
        device: Option<OwnedFd>,
        seat: Seat,
        home: UnixStream,
        agent: UnixStream,
        files: Vec<Shown>,
        hooks: Hooks,
    ) -> io::Result<()> {
        let present = start(devices(device, &hooks)?, (home, BTreeMap::new()), files, Invalidator::start(None, Vec::new())?, &hooks)?;
        let directories = Directories::start(&present, seat.start(present.clone())?, None)?;
        let (shared, trees) = (present.get(), directories.trees.clone());
        let _ = shared.invalidator.refresh_trees.set(Box::new(move || wait_for(|done| trees.clone().refresh(done))));
        obey(agent, &present, Some(&directories), &hooks)
    }
}

fn devices(first: Option<OwnedFd>, hooks: &Hooks) -> io::Result<Vec<OwnedFd>> {
    first.into_iter().map(Ok).chain(hooks.more_devices.iter().map(OwnedFd::try_clone)).collect()
}

/// Serves the descriptions of the first job.
fn start(
    devices: Vec<OwnedFd>,
    (home, mut own): (UnixStream, BTreeMap<u16, File>),
    mut files: Vec<Shown>,
    invalidator: Arc<Invalidator>,
    hooks: &Hooks,
) -> io::Result<Present> {
    let is_at_home = hooks.is_at_home || !own.is_empty();
    // Nothing that is written waits for home.
    files.iter_mut().for_each(|file| file.write_behind &= !own.contains_key(&file.file));
    let take = |shown: &Shown| Some((shown.file, Own { file: Arc::new(own.remove(&shown.file)?), is_description: !shown.cached }));
    let mut home = Home::new(home, files.iter().filter_map(take).collect())?;
    home.before_change = hooks.before_change.clone();
    let shared = Arc::new(Shared::new(files, home, invalidator, is_at_home, hooks.callbacks.clone()));
    shared.accept_pushes();
    serve_files(devices, &shared)?;
    Ok(Present::new(shared))
}

/// Home's directories, as the server of a job's descriptions reaches them.
struct Directories {
    trees: Arc<dyn FolderTrees>,
    /// The same, if this process serves them.
    own: Option<Arc<Guest>>,
    /// These count the descriptions with queued writes.
    counters: Vec<Counter>,
}

impl Directories {
    fn start(
        present: &Present,
        (trees, fence, counters): (Arc<dyn FolderTrees>, UnixStream, Vec<Counter>),
        own: Option<Arc<Guest>>,
    ) -> io::Result<Self> {
        let (directories, present) = (Self { trees, own, counters }, present.clone());
        directories.join(&present.get());
        std::thread::Builder::new().name("fence".into()).spawn(move || fence::serve(fence, &present))?;
        Ok(directories)
    }

    /// Orders the writes to a job's served descriptions against those in the trees.
    fn join(&self, shared: &Shared) {
        shared.outputs.count_in(&self.counters);
        shared.outputs.follow(shared.trees.get_or_init(|| self.trees.clone()));
    }
}

/// Returns when the agent has closed its socket.
fn obey(mut agent: UnixStream, present: &Present, directories: Option<&Directories>, hooks: &Hooks) -> io::Result<()> {
    let parent = getppid().map_or(0, Pid::as_raw_pid);
    while let Ok(order) = receive(&mut agent) {
        let shared = present.get();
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
                shared.trees.get().into_iter().for_each(|trees| trees.clone().ask(ToTrees::Mark(mark), Box::new(drop)));
                continue;
            }
            Order::Refresh => {
                shared.home.expire_arrays();
                wait_for(|done| shared.refresh_then(done));
                Report::Done
            }
            Order::HandOver { descriptors, is_mapped } => match shared.ask_trees(ToTrees::HandOver { descriptors, is_mapped }) {
                Ok(Done::Unmovable(error)) => Report::Unmovable(error),
                Ok(_) => Report::Done,
                Err(_) => Report::Unmovable(MoveError::failed("its home does not answer")),
            },
            Order::Attach(objects) => super::memory::attach(&shared, objects, hooks.memory.clone(), hooks.node_cache.clone())
                .map_or_else(|error| Report::Refused(error.to_string()), |()| Report::Done),
            Order::BeginJob { files, devices } => {
                let directories = directories.ok_or(io::ErrorKind::Unsupported)?;
                let shared = Arc::new(shared.with_home(files, shared.home.for_next_job()));
                directories.join(&shared);
                serve_files(devices.into_iter().map(|fd| mosix_sys::sys::fd_of(parent, fd)).collect::<Result<_, _>>()?, &shared)?;
                present.set(shared.clone());
                if let Some(trees) = &directories.own {
                    trees.update_served();
                    wait_for(|done| trees.refresh_then(done));
                }
                shared.invalidator.reset_marks();
                Report::Done
            }
            Order::Join(id) => match shared.ask_trees(ToTrees::Begin { id, served: shared.inodes() }) {
                Ok(_) => Report::Done,
                Err(errno) => Report::Refused(format!("home does not admit the job: {}", io::Error::from_raw_os_error(errno))),
            },
            Order::List => {
                shared.write_back();
                shared.delegations.return_all();
                let _ = shared.ask_trees(ToTrees::Freeze);
                let open = list(&shared);
                shared.run(false);
                Report::Open(open)
            }
        };
        send(&mut agent, &report)?;
    }
    Ok(())
}

/// `cached` are the devices of the file systems with cached descriptors. Later jobs of a seat have none.
fn start_invalidator(trees: Option<&ServedTrees>, cached: &[OwnedFd]) -> io::Result<Arc<Invalidator>> {
    let trees = trees.map(|trees| io::Result::Ok((trees.device.try_clone()?, trees.system.try_clone()?))).transpose()?;
    Invalidator::start(trees, cached.iter().map(OwnedFd::try_clone).collect::<Result<_, _>>()?)
}

fn serve_files(devices: Vec<OwnedFd>, shared: &Arc<Shared>) -> io::Result<()> {
    for device in devices {
        let session = Session::from_fd(FileSystem(shared.clone()), device, SessionACL::All, config(THREADS))?;
        std::thread::Builder::new().name("files".into()).spawn(move || session.run())?;
    }
    Ok(())
}

/// `own` is the job of this process.
pub(super) fn serve_trees(
    own: Job,
    device: OwnedFd,
    (folders, is_root): (Vec<String>, bool),
    hooks: Hooks,
    threads: usize,
) -> io::Result<Arc<Guest>> {
    let trees = Arc::new(Guest::new(own, folders, is_root, hooks.node_cache)?);
    trees.shared().trees.get_or_init(|| trees.clone());
    let session = Session::from_fd(TreeSystem(trees.clone()), device, SessionACL::All, config(threads))?;
    std::thread::Builder::new().name("trees".into()).spawn(move || session.run())?;
    let worker = trees.clone();
    std::thread::Builder::new().name("behind".into()).spawn(move || worker.keep_up())?;
    trees.follow();
    trees.ask_devices(hooks.direct);
    Ok(trees)
}

fn config(threads: usize) -> Config {
    let mut config = Config::default();
    config.n_threads = Some(threads);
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
