//! Home's files: the file systems with them, and the process that serves these.
//!
//! That process must have threads, and init forks; so it is a child of init, made while there is one thread. It ends with init's end of its socket, or with the
//! namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_criu::images::{external, renamed, unnamed};
use mosix_files::environment::Seat;
use mosix_files::node_cache::Store;
use mosix_files::trees::{Misnamed, nameless};
use mosix_files::{Fence, Hooks, Mount, Orders, Placed, ServedTrees, Server, Shown};
use mosix_model::MigrationId;
use mosix_protocol::agent::container::Container;
use mosix_protocol::agent::{ServedSpec, Setup, ToAgent, Trees};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::setsid;

use super::node_files;
use super::trees::{self, SystemMounts};
use crate::control::Control;
use crate::order::pending_output::{Absence, PendingOutput, Probe};
use crate::order::{changes, outbound};
use crate::processes::ancestors::{ignore_terminal_signals, reserve_numbers};
use crate::sys::{self, Fork};

pub(super) const READ_AHEAD_KIB: u32 = 1024;
/// No file system has so many files.
const FIRST_FREE_INODE: u64 = 1 << 62;
const CANNOT_MOUNT: &str = "cannot create a file system for home's files";

/// Files for CRIU, each with the key of the dumped one that it replaces.
pub(crate) type Replacements = Vec<(String, OwnedFd)>;

/// The way to the files that stay at home.
pub(crate) struct Home {
    pub(crate) stream: Option<UnixStream>,
    /// Some of them, if the guest is at home.
    pub(crate) files: BTreeMap<u16, File>,
    /// A duplicate of the control socket: the shim closes it when it gives the guest up.
    pub(crate) shim: UnixStream,
    /// Set if an environment serves the directories: its socket, and the move of the first job.
    pub(crate) environment: Option<(UnixStream, MigrationId)>,
}

/// The files of one guest.
#[derive(Default)]
pub(crate) struct Files {
    /// The guest's unlinked files, until CRIU has opened them.
    unnamed: Vec<File>,
    served: Vec<ServedSpec>,
    /// If folders are served.
    fence: Option<Fence>,
    /// Device number of their file system.
    trees_device: Option<u64>,
    /// `None` if no file stays at home.
    server: Option<Orders>,
    system_mounts: SystemMounts,
    /// CRIU's names of them at the next dump, by number.
    keys: Vec<(u16, String)>,
    /// Maximum wait for home. After that the guest has no home, and must not run on.
    timeout: Duration,
    /// Leads to the server, until the supervisor takes it.
    memory_link: Option<UnixStream>,
    /// The server's requests for [`changes`].
    pub(crate) server_fence: Option<outbound::Requests>,
    pub(crate) pending_output: Option<PendingOutput>,
    /// The move of the present or next job, if an environment serves the directories.
    job: Option<MigrationId>,
}

/// How the server gets home's directories.
enum Directories {
    None,
    Own(ServedTrees),
    Shared(Seat),
}

impl Files {
    /// Forks the server if any file stays at home, and mounts home's directories. The caller must have one thread.
    pub(crate) fn start(setup: &mut Setup, trees: Trees, home: Home, is_home: bool) -> Result<(Self, Replacements)> {
        let has_trees = !trees.folders.is_empty();
        if setup.served.is_empty() && !has_trees {
            return Ok(Default::default());
        }
        reserve_numbers(setup, setup.pid).context("cannot reserve the guest's PIDs")?;
        let Home { stream, files: own, shim, environment } = home;
        let (environment, job) = environment.unzip();
        let home = stream.context("the guest has files that stay at home, and there is no connection to home")?;
        let cache = if has_trees && job.is_none() { open_cache(node_files::state_dir(setup)?) } else { None };
        if has_trees {
            node_files::keep(setup)?;
        }
        let served = std::mem::take(&mut setup.served);
        let (mounts, devices) = make_mounts(&served)?;
        let container = Container::among(&setup.names)?;
        let (shown, layout) = (shown(&served), trees::layout(&trees, container.as_ref()));
        let (fence, fenced) = if has_trees { Fence::new().map(|(ours, theirs)| (Some(ours), Some(theirs)))? } else { (None, None) };
        let ((ours, theirs), (memory_link, memory)) = (UnixStream::pair()?, UnixStream::pair()?);
        let ((requests, server_fence), (mut pending_output, probe)) = (outbound::pair()?, PendingOutput::new()?);
        let (directories, tree_mount) = match (fenced, environment) {
            (None, _) => (Directories::None, None),
            (Some(fence), None) => {
                let (mount, device) = Mount::make_for_trees().context(CANNOT_MOUNT)?;
                let (system, folders) = (mount.system()?, layout.served());
                (Directories::Own(ServedTrees { device, system, folders, is_root: trees.is_root, fence }), Some(mount))
            }
            (Some(fence), Some(socket)) => {
                let seat = Seat::connect(socket, fence, &pending_output.add_probe()?, &layout.served());
                seat.map(|(seat, mount)| (Directories::Shared(seat), Some(mount))).context("cannot join the guest's environment")?
            }
        };
        if let Fork::Child = sys::fork().context("cannot create the server for home's files")? {
            drop((ours, mounts, tree_mount, fence));
            let direct = if job.is_none() { trees::direct(&layout) } else { Vec::new() };
            let hooks = (Hooks::default().with_direct(direct).at_home(is_home), cache);
            let served = serve(devices, directories, [home, theirs, shim, memory], shown, own, hooks, (server_fence, probe));
            std::process::exit(i32::from(served.inspect_err(|error| eprintln!("mosix-agent: {error:#}")).is_err()))
        }
        drop((devices, directories, home, theirs, own, memory, cache));
        let (mut server, timeout) = (Orders::new(ours), Duration::from_millis(setup.silence_ms));
        job.map_or(Ok(()), |job| server.join(job, timeout)).context("home's files")?;
        let trees_device = tree_mount.as_ref().map(Mount::device).transpose()?;
        let system_mounts = tree_mount.map(|mount| trees::show(&mount, &layout)).transpose()?.unwrap_or_default();
        container.as_ref().filter(|_| has_trees).map(trees::guard).transpose()?;
        let (keys, guest_ends) = open_all(&mounts, &served, &shown)?;
        let files = Self {
            unnamed: Vec::new(),
            served,
            fence,
            trees_device,
            server: Some(server),
            system_mounts,
            keys,
            timeout,
            memory_link: Some(memory_link),
            server_fence: Some(requests),
            pending_output: Some(pending_output),
            job,
        };
        Ok((files, guest_ends))
    }

    /// The job has ended after so many messages with output, and the seat is kept.
    pub(crate) fn end_job(&mut self, outputs: u64) {
        // Home has all output, and the answer to an echo may have been dropped.
        self.server_fence.iter_mut().for_each(|fence| fence.reach(outputs));
        self.pending_output.iter_mut().for_each(|pending| pending.update(&[], true));
        self.server.iter_mut().for_each(Orders::end_job);
    }

    /// Must see the orders that precede the set-up of a further job.
    pub(crate) fn note_job(&mut self, order: &ToAgent) {
        if let ToAgent::Joins(id) = order {
            self.job = Some(*id);
        }
    }

    /// Whether other jobs use the same cache of home's directories.
    pub(crate) fn is_in_environment(&self) -> bool {
        self.job.is_some()
    }

    /// As [`Self::start`], for a further job in the same directories.
    pub(crate) fn begin_job(&mut self, setup: &mut Setup) -> Result<Replacements> {
        reserve_numbers(setup, setup.pid).context("cannot reserve the guest's PIDs")?;
        node_files::relocate_setup(setup);
        (self.served, self.timeout) = (std::mem::take(&mut setup.served), Duration::from_millis(setup.silence_ms));
        let ((mounts, devices), shown) = (make_mounts(&self.served)?, shown(&self.served));
        let server = self.server.as_mut().context("no files of home are served")?;
        server.begin_job(shown.clone(), &devices, self.timeout).context("home's files")?;
        self.job.map_or(Ok(()), |job| server.join(job, self.timeout)).context("home's files")?;
        let (keys, guest_ends) = open_all(&mounts, &self.served, &shown)?;
        self.keys = keys;
        Ok(guest_ends)
    }

    /// The stream for calls on home's shared memory. `None`: the guest has no server.
    pub(crate) fn take_memory_link(&mut self) -> Option<UnixStream> {
        self.memory_link.take()
    }

    /// Whether the descriptors of the file with this key in the images are served.
    pub(crate) fn serves(&self, key: &str) -> bool {
        self.served.iter().any(|spec| spec.key == key)
    }

    /// See [`Orders::attach`].
    pub(crate) fn attach(&mut self, objects: Vec<nameless::Nameless>) -> Result<()> {
        Ok(self.server.as_mut().context("no files of home are served")?.attach(objects, self.timeout)?)
    }

    /// Readable when a refresh is complete, or when the server has exited.
    pub(crate) fn interest(&self) -> Option<BorrowedFd<'_>> {
        self.server.as_ref().map(AsFd::as_fd)
    }

    /// Opens or creates the files without a name that the images refer to.
    pub(crate) fn open_unnamed(&mut self, images_dir: &Path) -> Result<()> {
        let (recorded, trees) = (nameless::recorded(images_dir).context("cannot read the list of deleted files")?, self.trees_device);
        let original = |inode, path: &[u8]| recorded.iter().find(|file| file.inode == inode && file.path == path)?.open(trees).ok();
        self.unnamed = unnamed::open_or_make_all(images_dir, 1, original)?;
        let mut paths = BTreeMap::new();
        for (file, key) in recorded.iter().filter_map(|file| Some((file, file.key.clone()?))) {
            let opened = file.open(trees).with_context(|| format!("cannot open the former {}", String::from_utf8_lossy(&file.path)))?;
            paths.insert(key, format!("/proc/1/fd/{}", opened.as_raw_fd()).into());
            self.unnamed.push(opened);
        }
        Ok(renamed::give_names(images_dir, &paths)?)
    }

    pub(crate) fn close_unnamed(&mut self) {
        self.unnamed.clear();
    }

    /// For [`mosix_protocol::agent::FromAgent::Ready`].
    pub(crate) fn keys(&self) -> impl Iterator<Item = (u16, String)> + '_ {
        self.keys.iter().cloned()
    }

    /// What a dump must know.
    pub(crate) fn external(&self) -> Vec<String> {
        let mut names: Vec<String> = self.keys.iter().map(|(_, key)| key.clone()).collect();
        names.dedup();
        names
    }

    /// The images are complete.
    pub(crate) fn prepare(&self, images_dir: &Path) -> Result<()> {
        if self.served.is_empty() {
            return Ok(());
        }
        let streams: Vec<String> = self.served.iter().filter(|spec| spec.stream).map(|spec| spec.key.clone()).collect();
        Ok(external::prepare(images_dir, &streams)?)
    }

    /// The guest is restored, and still.
    pub(crate) fn settle(&mut self, placed: &[Placed]) -> Result<()> {
        self.system_mounts.protect()?;
        self.server.as_mut().map_or(Ok(()), |server| server.settle(placed)).context("home's files")
    }

    /// The guest is restored, and still: it may run only if home guards all files that it has mapped shared.
    pub(crate) fn claim_mappings(&self, pids: &[i32], is_home: bool) -> Result<()> {
        if let Some(name) = pids.iter().filter(|_| !is_home).find_map(|pid| self.unserved_memory(*pid)) {
            bail!("the process has {name} mapped, and its home does not serve /dev/shm to this node: add that to `files.home_trees`");
        }
        Ok(self.trees_device.map_or(Ok(()), |device| mosix_files::trees::claim_mappings_of(pids, device))?)
    }

    /// The name of a mapped file in this node's own `/dev/shm`, which merely has the name of home's.
    fn unserved_memory(&self, pid: i32) -> Option<String> {
        let maps = mosix_sys::procfs::text(pid, "maps").ok()?;
        let mut shared = mosix_sys::procfs::maps(&maps).filter(|entry| entry.is_shared() && entry.device() != self.trees_device);
        shared.find(|entry| entry.name.starts_with("/dev/shm/") && !entry.name.ends_with(" (deleted)")).map(|entry| entry.name.to_owned())
    }

    /// See [`mosix_files::trees::pin_misnamed_files`].
    pub(crate) fn misnamed(&self, pids: impl FnOnce() -> Vec<i32>) -> (Misnamed, Vec<OwnedFd>) {
        self.trees_device.map(|device| mosix_files::trees::pin_misnamed_files(&pids(), device)).unwrap_or_default()
    }

    /// See [`Orders::hand_over_locks`].
    pub(crate) fn hand_over_locks(&mut self, pids: impl FnOnce() -> Vec<i32>) -> Result<()> {
        Ok(self.server.as_mut().filter(|_| self.fence.is_some()).map_or(Ok(()), |server| server.hand_over_locks(&pids()))?)
    }

    /// The frozen guest goes on here.
    pub(crate) fn resume(&mut self) -> Result<()> {
        self.server.as_mut().map_or(Ok(()), |server| server.settle(&[])).context("home's files")
    }

    /// The guest's kernel has cached some of them.
    pub(crate) fn are_cached(&self) -> bool {
        self.fence.is_some() || self.served.iter().any(|spec| spec.cached)
    }

    /// Home has all that the guest has written when this returns. Whoever tells others of the guest calls it before.
    pub(crate) fn store(&mut self, control: &mut Control) -> Result<()> {
        let Some(fence) = &mut self.fence else { return Ok(()) };
        let mut is_stored = !fence.begin().context("home's files")?;
        while !is_stored {
            control.wait_until_readable(fence.as_fd(), self.timeout)?;
            is_stored = fence.finish().context("home's files")?;
        }
        Ok(())
    }

    /// The same before the guest goes on elsewhere, where nobody would tell it of an error.
    pub(crate) fn store_all(&mut self) -> Result<()> {
        let is_whole = self.fence.as_mut().map_or(Ok(true), |fence| fence.is_whole(self.timeout));
        if is_whole.context("cannot flush the guest's writes to home")? {
            return Ok(());
        }
        bail!("a write to a file failed at home, and the process has not received the error yet: it can move when it has closed the file")
    }

    /// See [`Orders::refresh`].
    pub(crate) fn begin_refresh(&mut self) -> Result<()> {
        self.server.as_mut().map_or(Ok(()), Orders::refresh).context("home's files")
    }

    /// See [`Orders::reach_mark`].
    pub(crate) fn reach_mark(&mut self, mark: u64) -> Result<()> {
        self.server.as_mut().map_or(Ok(()), |server| server.reach_mark(mark)).context("home's files")
    }

    /// See [`Orders::is_refreshed`].
    pub(crate) fn await_refresh(&mut self, control: &mut Control) -> Result<()> {
        let Some(server) = self.server.as_mut().filter(|server| server.is_refreshing()) else { return Ok(()) };
        control.wait_until_readable(server.as_fd(), self.timeout)?;
        server.is_refreshed(self.timeout).context("home's files")
    }

    /// See [`Orders::is_refreshing`].
    pub(crate) fn is_refreshing(&self) -> bool {
        self.server.as_ref().is_some_and(Orders::is_refreshing)
    }

    /// Waits until the guest sees all changes that other processes have made so far.
    pub(crate) fn refresh(&mut self, control: &mut Control) -> Result<()> {
        if !self.are_cached() {
            return Ok(());
        }
        let _absence = self.begin_absence();
        self.await_refresh(control)?;
        self.begin_refresh()?;
        self.await_refresh(control)
    }

    pub(crate) fn begin_absence(&self) -> Option<Absence> {
        self.pending_output.as_ref()?.begin_absence()
    }

    /// What the frozen guest has open.
    pub(crate) fn list(&mut self) -> Result<Vec<Placed>> {
        self.server.as_mut().map_or(Ok(Vec::new()), Orders::list).context("home's files")
    }
}

/// The file systems for these files, and their FUSE devices.
fn make_mounts(served: &[ServedSpec]) -> Result<(Vec<Mount>, Vec<OwnedFd>)> {
    let count = places(served).iter().max().map_or(0, |last| last + 1);
    (0..count).map(|_| Mount::make_by(Path::new(&node_files::relocated(Mount::DEVICE)))).collect::<Result<_, _>>().context(CANNOT_MOUNT)
}

/// For each file, the index of its mount. Files that were on different mounts stay so, and can keep their device numbers.
fn places(served: &[ServedSpec]) -> Vec<usize> {
    let mut known = BTreeMap::new();
    let mut place = |mount| {
        let next = known.len().min(mosix_eligibility::judging::MAX_SERVED_MOUNTS - 1);
        *known.entry(mount).or_insert(next)
    };
    let mounts = served.iter().map(|spec| spec.key.strip_prefix("file[").filter(|_| !spec.stream)?.split(':').next());
    mounts.map(|mount| mount.map_or(0, &mut place)).collect()
}

/// Opens each served file on its mount. Also returns their names for the next dump.
fn open_all(mounts: &[Mount], served: &[ServedSpec], shown: &[Shown]) -> Result<(Vec<(u16, String)>, Replacements)> {
    let (mut keys, mut guest_ends) = (Vec::new(), BTreeMap::new());
    for ((spec, shown), mount) in served.iter().zip(shown).zip(places(served).into_iter().map(|place| &mounts[place])) {
        if shown.cached {
            // Without it more questions go home.
            let _ = mount.read_ahead(READ_AHEAD_KIB);
        }
        let id = mount.id()?;
        let file = mount.open(shown.node).context("home's files are not served")?;
        keys.push((spec.id, format!("file[{id:x}:{:x}]", nix::sys::stat::fstat(&file)?.st_ino)));
        guest_ends.entry(spec.key.clone()).or_insert(file);
    }
    Ok((keys, guest_ends.into_iter().collect()))
}

/// Descriptions of one file share its node.
fn shown(served: &[ServedSpec]) -> Vec<Shown> {
    // 1 is the file system's folder.
    let (mut taken, mut files) = (BTreeSet::from([0, 1]), BTreeMap::new());
    for spec in served {
        files.entry(&spec.key).or_insert_with(|| {
            // Two file systems of home may use the same number.
            let inode = inode_of(&spec.key).filter(|inode| !taken.contains(inode)).unwrap_or(FIRST_FREE_INODE | u64::from(spec.id));
            taken.insert(inode);
            (spec.id, inode)
        });
    }
    let shown = |spec: &ServedSpec| {
        let (node, inode) = files[&spec.key];
        let ServedSpec { id, stream, access, cached, write_behind, in_home_tree, .. } = *spec;
        Shown { file: id, node, stream, access, cached, write_behind, in_home_tree, inode }
    };
    served.iter().map(shown).collect()
}

/// The inode number in CRIU's name of a file or pipe: home's, since each node shows its guests those.
fn inode_of(key: &str) -> Option<u64> {
    match key.strip_suffix(']')?.split_once('[')? {
        ("pipe:", number) => number.parse().ok(),
        ("file", name) => u64::from_str_radix(name.split_once(':')?.1, 16).ok(),
        _ => None,
    }
}

pub(super) fn open_cache(state_dir: &Path) -> Option<Store> {
    let report = |error: &std::io::Error| eprintln!("mosix-agent: cannot open the file cache, so all contents come from home: {error}");
    Store::open(state_dir).inspect_err(report).ok()
}

/// Ends the server when the shim has given the guest up and init has not ended by itself. Init then waits for a file of a home that is gone, and
/// not even SIGKILL ends that wait; the end of the server does.
fn end_after(shim: &UnixStream) {
    const GRACE: Duration = Duration::from_secs(2);
    let mut fds = [PollFd::new(shim.as_fd(), PollFlags::from_bits_retain(libc::POLLRDHUP))];
    loop {
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) => break,
            Err(Errno::EINTR) => {}
            Err(_) => return,
        }
    }
    std::thread::sleep(GRACE);
    std::process::exit(1);
}

fn serve(
    mut devices: Vec<OwnedFd>,
    directories: Directories,
    [home, agent, shim, memory]: [UnixStream; 4],
    shown: Vec<Shown>,
    own: BTreeMap<u16, File>,
    (hooks, cache): (Hooks, Option<Store>),
    (server_fence, probe): (outbound::Fence, Arc<Probe>),
) -> Result<()> {
    // Each FUSE thread has a buffer of 16 MiB, and uses little of it.
    mosix_sys::allocator::map_large_blocks();
    // Held open here, the guest's ends of its pipes would never be seen closed.
    let systems = devices.iter().map(AsRawFd::as_raw_fd).chain(match &directories {
        Directories::None => Vec::new(),
        Directories::Own(trees) => [[trees.device.as_raw_fd(), trees.system.as_raw_fd()], trees.fence.descriptors()].concat(),
        Directories::Shared(seat) => seat.descriptors().collect(),
    });
    let files = own.values().map(AsRawFd::as_raw_fd);
    let files = files.chain(cache.iter().map(|cache| cache.as_fd().as_raw_fd()));
    let sockets = [home.as_fd(), agent.as_fd(), shim.as_fd(), memory.as_fd(), server_fence.as_fd()].map(|socket| socket.as_raw_fd());
    sys::close_all_but(&systems.chain(files).chain(sockets).chain(probe.descriptors()).collect::<Vec<_>>())?;
    // What the guest sends to its own group or session is not for us.
    setsid()?;
    ignore_terminal_signals()?;
    std::thread::Builder::new().name("shim".into()).spawn(move || end_after(&shim))?;
    let hooks = hooks.with_memory(memory).with_node_cache(cache);
    let hooks = crate::recall::special::with_callbacks(hooks);
    let hooks = changes::with_callback(hooks, Arc::new(server_fence), probe);
    let (device, hooks) = (devices.pop(), hooks.with_more_devices(devices));
    Ok(match directories {
        Directories::None => Server::run(device, None, home, agent, shown, own, hooks),
        Directories::Own(trees) => Server::run(device, Some(trees), home, agent, shown, own, hooks),
        Directories::Shared(seat) => Server::run_in_environment(device, seat, home, agent, shown, hooks),
    }?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_has_the_number_that_it_has_at_home() {
        let spec = |id, key: &str| ServedSpec {
            id,
            key: key.into(),
            stream: false,
            access: 0,
            cached: false,
            write_behind: false,
            in_home_tree: false,
        };
        let specs = [spec(2, "file[1d:2a]"), spec(5, "pipe:[70]"), spec(6, "file[1d:2a]"), spec(7, "file[1e:2a]"), spec(8, "file[1e:1]")];
        let files: Vec<_> = shown(&specs).iter().map(|shown| (shown.node, shown.inode)).collect();
        assert_eq!(places(&specs), [0, 0, 0, 1, 1]);
        let other = |id: u64| FIRST_FREE_INODE | id;
        assert_eq!(files, [(2, 42), (5, 70), (2, 42), (7, other(7)), (8, other(8))]);
    }
}
