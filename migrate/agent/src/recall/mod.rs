//! Recall: a call that cannot be made on this node is held, the guest goes home, and the call runs there.
//!
//! ```text
//! guest's thread      supervisor or file server          init                       shim and home
//! system call  ---->  holds it, decides    (examine)
//! pause(2)     <----  parks the thread     (register) -> Recall  ---------------->  move the guest home
//!                                                        edits the images  <-----   Dump
//! fails with an error  <-------------------------------  or unparks it  <--------   Stays
//! ```
//!
//! [`supervisor`] gets the calls that the seccomp filter holds (`mosix_eligibility::calls`), [`special`] those that open a FIFO or device in a served
//! directory. Signals to processes outside the guest are held, too, but served by home ([`kills`]). [`starts`] and [`positions`]
//! prepare calls that then run here. A guest that is at home is never recalled;
//! [`anchors`] keeps it there while it holds something that only home has.
//!
//! A held call is cancelled before it takes effect, and the call and the signal mask are written back into the images. The rest of the group runs
//! until the freeze. If the group has lost its first process, an orphan of that session replaces it; an orphan of another session, or a caller
//! whose group contains a process that cannot move, moves with only its descendants. The filter is removed at the next move.

pub(crate) mod anchors;
mod backlog;
mod direct_stat;
pub(crate) mod examine;
mod fifos;
mod handover;
mod kernel_files;
pub(crate) mod kills;
mod listening;
mod messages;
mod node_sockets;
pub(crate) mod notifier;
mod polled_ring;
mod positions;
pub(crate) mod register;
mod relocation;
mod served_pipes;
pub(crate) mod special;
mod starts;
pub(crate) mod supervisor;
mod terms;
pub(crate) mod training;

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mosix_attributes::file_identity::direct;
use mosix_attributes::file_identity::started::Patcher;
use mosix_criu::images::supervised;
use mosix_eligibility::calls::filter;
use mosix_protocol::agent::{HeldCall, Placed, Setup, Site, Trees};
use mosix_sys::park;

use crate::files::Replacements;
use crate::home_memory::HomeMemory;
use backlog::Backlog;
use supervisor::Helpers;

/// Time limit for stopping one thread.
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// Where the guest is, with what the supervisor needs there.
pub(crate) struct Surroundings {
    /// `None`: nothing recalls the guest.
    pub(crate) site: Option<Site>,
    /// This node's network namespace.
    pub(crate) network: File,
    /// Each supervisor inherits it, with the libraries that it has decoded.
    pub(crate) patcher: Patcher,
}

impl Surroundings {
    pub(crate) fn is_home(&self) -> bool {
        self.site.is_some_and(|site| site.is_home)
    }
}

/// Where the guest's files are.
pub(crate) struct FileLayout {
    /// Files have other device numbers than at home.
    is_root_served: bool,
    /// Home does not serve all directories.
    has_direct: bool,
    /// The served pipes, each with its access mode. They look like regular files to the kernel, and to a program that is not patched.
    pipes: Vec<(u16, i32)>,
    /// The served files whose position others can change, each with its access mode.
    shared: Vec<(u16, i32)>,
}

impl FileLayout {
    pub(crate) fn of(setup: &Setup, trees: &Trees) -> Self {
        let is_root_served = trees.folders.iter().any(|tree| tree.is_served && tree.path == "/");
        let shared = setup.served.iter().filter(|file| !file.stream && !file.cached).map(|file| (file.id, file.access)).collect();
        Self {
            is_root_served,
            pipes: setup.served.iter().filter(|file| file.stream).map(|file| (file.id, file.access)).collect(),
            has_direct: !is_root_served || trees.folders.iter().any(|tree| !tree.is_served),
            shared,
        }
    }
}

/// Init's part.
#[derive(Default)]
pub(crate) struct Recalls {
    is_home: bool,
    /// Readable when a thread was parked. `None`: the guest has no supervisor.
    bell: Option<File>,
    /// Home has been asked, and has not refused yet.
    is_asked: bool,
    /// The process for which it was asked.
    caller: Option<i32>,
    backlog: Backlog,
    /// Number of recalls that home has found overdue.
    overdue: u32,
    /// Until the images are complete.
    program: Option<supervisor::PendingProgram>,
    kills: Option<kills::Requests>,
    /// Set for a guest that is away, and uses directories that home does not serve.
    fifos: Option<fifos::Watch>,
    /// The guest's programs ask before they read in `/proc`.
    pub(crate) checks_paths: bool,
    /// Its accesses go to the supervisor, too.
    pub(crate) memory: HomeMemory,
}

impl Recalls {
    /// Starts the supervisor if the guest needs one. The caller must have one thread. Also returns the socket by which the filter is installed.
    pub(crate) fn start(
        setup: &Setup,
        surroundings: &mut Surroundings,
        files: FileLayout,
        memory_link: Option<UnixStream>,
    ) -> Result<(Self, Replacements)> {
        let is_home = surroundings.is_home();
        // The way home must stay open. A filter that CRIU inherits from the shim can fail the restore, so signals alone do not justify another.
        let is_harmless = |site: &Site| site.wants_filter && park::own_filters("self") == 0;
        let Some(site) = surroundings.site.filter(|site| !is_home || setup.network.is_some() || is_harmless(site)) else {
            return Ok((Self { is_home, ..Self::default() }, Vec::new()));
        };
        if park::own_filters("self") > 0 {
            bail!(
                "mosix-shim runs under a seccomp filter, so it could not move a guest to another node: remove the filter from its service"
            );
        }
        let fifos = (!is_home && files.has_direct).then(fifos::Watch::new);
        let bell = register::create().context("cannot create the register of held calls")?;
        let (backlog, waiting) = backlog::pair(is_home).context("cannot create a socket to the supervisor of system calls")?;
        let (kills, forwarder) = kills::pair(setup.ppid).context("cannot create a socket to the supervisor of system calls")?;
        let (memory, server) = memory_link.filter(|_| !is_home).map(HomeMemory::with_server).transpose()?.unzip();
        let (socket, program) = supervisor::start(setup, site, surroundings, Helpers { waiting, kills: forwarder, memory: server }, files)
            .context("cannot start the supervisor of system calls")?;
        Ok((
            Self {
                is_home,
                bell: Some(bell),
                backlog,
                program: Some(program),
                fifos,
                kills: Some(kills),
                memory: memory.unwrap_or_default(),
                ..Self::default()
            },
            vec![socket],
        ))
    }

    pub(crate) fn is_home(&self) -> bool {
        self.is_home
    }

    pub(crate) fn bell(&self) -> Option<BorrowedFd<'_>> {
        self.bell.as_ref().map(AsFd::as_fd)
    }

    /// The held calls that send signals.
    pub(crate) fn kills(&self) -> Option<&kills::Requests> {
        self.kills.as_ref()
    }

    /// The images are complete, and CRIU has not begun: gives it the filter's program.
    pub(crate) fn prepare(&mut self, setup: &Setup, placed: &[Placed]) -> Result<()> {
        let images = Path::new(&setup.images_dir);
        self.checks_paths = self.program.as_ref().is_some_and(|program| program.checks_paths(images));
        let terms = terms::publish(images)?;
        terms.terminals.map_or(Ok(()), crate::channels::devpts::remount)?;
        let checks_code = terms.withheld.instructions != 0 && !self.is_home;
        ensure!(self.checks_paths || !checks_code, "a baseline needs the defaults of moving.cpu_clocks and files.home_trees");
        let Some(mut program) = self.program.take() else {
            ensure!(!self.memory.has_stand_ins(), "the process shares semaphores with its home, which needs a seccomp filter on this node");
            return Ok(());
        };
        let code = direct::code_in(images).context("cannot read the addresses of direct stat calls")?;
        program.checks_code = checks_code;
        program.send(setup, &crate::migration::arriving(setup.pid, &setup.images_dir)?, &code, placed, &self.memory)
    }

    /// The guest is restored, and does not run yet: checks that it has its filter, and takes its [`backlog`].
    pub(crate) fn arrive(&mut self, setup: &Setup) -> Result<()> {
        if self.bell.is_some() && !mosix_sys::procfs::status(setup.pid)?.seccomp {
            bail!("CRIU has not installed the seccomp filter");
        }
        self.backlog.restore(Path::new(&setup.images_dir)).context("cannot restore the connections that wait to be accepted")
    }

    /// A dump is about to begin: parked processes among `members` accept their [`backlog`]. If a recall is overdue all do: they may be waiting
    /// for the process that needs it.
    pub(crate) fn accept_backlog(&mut self, members: &[i32]) {
        let parked = || register::all().into_values().filter_map(|entry| entry.call.caller).collect();
        let pids: Vec<i32> = if self.is_overdue() { members.to_vec() } else { parked() };
        pids.into_iter().for_each(|pid| self.backlog.accept(pid, members));
    }

    pub(crate) fn count_overdue(&mut self, begins: bool) {
        self.overdue = self.overdue.saturating_add_signed(if begins { 1 } else { -1 });
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue > 0
    }

    /// The guest has been stopped for that dump.
    pub(crate) fn store_backlog(&mut self, images_dir: &Path) -> Result<()> {
        self.backlog.store(images_dir).context("cannot store the connections that wait to be accepted")
    }

    /// Call this from time to time while the guest runs: closes the descriptors of a backlog that no recall needs any more.
    pub(crate) fn close_backlog(&mut self) {
        if !self.is_asked && !self.is_overdue() {
            self.backlog.close();
        }
    }

    /// Call this from time to time, too: parks the threads of `members` that wait for the other end of a FIFO.
    pub(crate) fn check_fifos(&mut self, members: impl FnOnce() -> Vec<i32>) {
        if let Some(fifos) = &mut self.fifos {
            fifos.check(members);
        }
    }

    /// The call for which home must be asked now, if any.
    pub(crate) fn next(&mut self) -> Option<HeldCall> {
        let mut rings = [0; 256];
        while self.bell.as_ref().is_some_and(|mut bell| bell.read(&mut rings).is_ok_and(|count| count > 0)) {}
        // A request for a process that has left or ended does nothing for the others.
        let all = register::all();
        self.is_asked &= all.values().any(|entry| entry.call.caller == self.caller);
        let call = all.into_values().next().filter(|_| !self.is_asked)?.call;
        (self.is_asked, self.caller) = (true, call.caller);
        Some(call)
    }

    /// Whether home has been asked for a process that may end or leave meanwhile.
    pub(crate) fn is_asked(&self) -> bool {
        self.is_asked
    }

    /// Home has refused at a moment when the calls cannot be ended.
    pub(crate) fn ask_again(&mut self) {
        self.is_asked = false;
    }

    /// These processes have left by themselves, with their calls.
    pub(crate) fn have_left(&self, pids: &[i32]) {
        for (tid, _) in register::all().iter().filter(|(_, entry)| entry.call.caller.is_some_and(|pid| pids.contains(&pid))) {
            register::remove(*tid);
        }
    }

    /// The guest cannot go home: all held calls fail. A thread that cannot be stopped at present remains parked, and home is asked again.
    pub(crate) fn fail(&mut self) {
        self.is_asked = false;
        for (tid, entry) in register::all() {
            // First, because the thread may be parked for its next call before `park::fail` has returned.
            register::remove(tid);
            if let Err(error) = park::fail(tid, entry.parked(), entry.errno, STOP_LIMIT)
                && Path::new(&format!("/proc/{tid}")).exists()
            {
                eprintln!("mosix-agent: a held call cannot be ended: {error}");
                register::write(tid, &entry).unwrap_or_else(|error| eprintln!("mosix-agent: thread {tid} stays parked: {error}"));
            }
        }
    }
}

/// Whether a thread of the guest is parked.
pub(crate) fn is_wanted() -> bool {
    !register::all().is_empty()
}

/// Makes complete images those of a guest without a supervisor, whose parked threads repeat their calls.
pub(crate) fn release(images_dir: &str) -> Result<()> {
    if !Path::new(park::REGISTER).exists() {
        return Ok(());
    }
    let parked = register::all().into_iter().map(|(tid, entry)| (tid, entry.parked())).collect();
    Ok(supervised::release(Path::new(images_dir), filter::is_ours, &parked)?)
}
