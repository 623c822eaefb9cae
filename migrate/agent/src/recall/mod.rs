//! Recall: a call that cannot be made on this node is held, the guest goes home, and the call runs there.
//!
//! ```text
//! guest's thread      supervisor or file server          init                       shim and home
//! system call  ---->  holds it, decides    (examine)
//! stands still <----  suspends the thread  (register) -> Recall  ---------------->  move the guest home
//!                                                        edits the images  <-----   Dump
//! fails with an error  <-------------------------------  or ends the call  <------   Stays
//! ```
//!
//! [`supervisor`] traces the guest, and gets the calls that its seccomp filter holds ([`program`]). [`special`] gets those that open a FIFO or device in
//! a served directory. Signals to processes outside the guest are held, too, but served by home ([`kills`]). [`starts`] and [`positions`]
//! prepare calls that then run here, [`forks`] gets new IDs from home, [`status`] corrects results, and [`cpuid`] hides features. Some [`endings`] are recalls, too.
//! A guest that is at home is never recalled;
//! [`anchors`] keeps it there while it holds something that only home has.
//!
//! A held call is cancelled before it takes effect, and the copy makes it again ([`departure`]). The rest of the group runs
//! until the freeze. If the group has lost its first process, an orphan of that session replaces it; an orphan of another session, or a caller
//! whose group contains a process that cannot move, moves with only its descendants. The filter is removed at the next move.

pub(crate) mod anchors;
mod backlog;
mod births;
mod cpuid;
pub(crate) mod departure;
mod descriptors;
mod endings;
pub(crate) mod examine;
mod fifos;
pub(crate) mod forks;
mod kernel_files;
pub(crate) mod kills;
mod listening;
mod messages;
mod node_sockets;
pub(crate) mod notifier;
mod polled_ring;
mod positions;
pub(crate) mod program;
pub(crate) mod register;
mod served_pipes;
pub(crate) mod special;
mod starts;
mod status;
pub(crate) mod supervisor;
mod terms;
mod tracing;
pub(crate) mod training;

use std::fs::File;
use std::io::{PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mosix_attributes::cpu::breakpoints;
use mosix_model::Features;
use mosix_protocol::agent::{Carried, HeldCall, Setup, Site, Trees};
use mosix_sys::guest_tracer::{RECORD, Request};
use mosix_sys::seccomp;

use crate::home_memory::HomeMemory;
use crate::processes::family::Reporter;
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
}

impl Surroundings {
    pub(crate) fn is_home(&self) -> bool {
        self.site.is_some_and(|site| site.is_home)
    }
}

/// Where the guest's files are.
#[derive(Default)]
pub(crate) struct FileLayout {
    /// The guest is away, and home serves its root directory. Its paths in `/proc` and `/sys` are then examined.
    checks_paths: bool,
    /// Home does not serve all directories.
    has_direct: bool,
    /// It has a served pipe, which looks like a regular file to the kernel.
    has_pipes: bool,
    /// It has a served file whose position others can change.
    shares_positions: bool,
}

impl FileLayout {
    pub(crate) fn of(setup: &Setup, trees: &Trees, is_home: bool) -> Self {
        let is_root_served = trees.folders.iter().any(|tree| tree.is_served && tree.path == "/");
        Self {
            checks_paths: is_root_served && !is_home,
            has_pipes: setup.served.iter().any(|file| file.stream),
            has_direct: !is_root_served || trees.folders.iter().any(|tree| !tree.is_served),
            shares_positions: setup.served.iter().any(|file| !file.stream && !file.cached),
        }
    }
}

/// Init's part.
#[derive(Default)]
pub(crate) struct Recalls {
    is_home: bool,
    /// The CPU of this node.
    cpu: Features,
    /// Readable when a thread was suspended. `None`: the guest has no supervisor.
    bell: Option<File>,
    /// Home has been asked, and has not refused yet.
    is_asked: bool,
    /// The process for which it was asked.
    caller: Option<i32>,
    backlog: Backlog,
    /// Number of recalls that home has found overdue.
    overdue: u32,
    /// Open until the supervisor has started.
    starting: Option<PipeReader>,
    files: FileLayout,
    /// The processes that the tracer is to get. It leaves placeholders to the shim.
    arriving: Vec<i32>,
    kills: Option<Rc<kills::Requests>>,
    /// Set for a guest that is away, and uses directories that home does not serve.
    fifos: Option<fifos::Watch>,
    /// Its accesses go to the supervisor, too.
    pub(crate) memory: HomeMemory,
}

impl Recalls {
    /// Starts the supervisor if the guest needs one. The caller must have one thread.
    pub(crate) fn start(
        setup: &Setup,
        surroundings: &Surroundings,
        files: FileLayout,
        memory_link: Option<UnixStream>,
        family: Reporter,
    ) -> Result<Self> {
        let is_home = surroundings.is_home();
        // The way home must stay open. A filter that CRIU inherits from the shim can fail the restore, so only a network justifies another.
        let is_harmless = |site: &Site| site.wants_filter && seccomp::own_filters("self") == 0;
        if !surroundings.site.is_some_and(|site| !is_home || setup.network.is_some() || is_harmless(&site)) {
            return Ok(Self { is_home, ..Self::default() });
        }
        if seccomp::own_filters("self") > 0 {
            bail!(
                "mosix-shim runs under a seccomp filter, so it could not move a guest to another node: remove the filter from its service"
            );
        }
        let fifos = (!is_home && files.has_direct).then(fifos::Watch::new);
        let bell = register::create().context("cannot create the register of held calls")?;
        let (backlog, waiting) = backlog::pair(is_home).context("cannot create a socket to the supervisor of system calls")?;
        let (kills, forwarder) = kills::pair().context("cannot create a socket to the supervisor of system calls")?;
        let (memory, server) = memory_link.filter(|_| !is_home).map(HomeMemory::with_server).transpose()?.unzip();
        let starting =
            supervisor::start(setup, surroundings, Helpers { waiting, kills: forwarder, family, memory: server }, files.checks_paths)
                .context("cannot start the supervisor of system calls")?;
        let (bell, kills, memory) = (Some(bell), Some(Rc::new(kills)), memory.unwrap_or_default());
        let cpu = surroundings.site.map(|site| site.cpu).unwrap_or_default();
        Ok(Self { is_home, cpu, starting: Some(starting), bell, backlog, files, fifos, kills, memory, ..Self::default() })
    }

    /// Whether the guest is recalled before it reads home's files in `/proc`.
    pub(crate) fn checks_paths(&self) -> bool {
        self.files.checks_paths
    }

    pub(crate) fn is_home(&self) -> bool {
        self.is_home
    }

    pub(crate) fn bell(&self) -> Option<BorrowedFd<'_>> {
        self.bell.as_ref().map(AsFd::as_fd)
    }

    /// The held calls that send signals.
    pub(crate) fn kills(&self) -> Option<Rc<kills::Requests>> {
        self.kills.clone()
    }

    /// Readable when there is such a call.
    pub(crate) fn kill_interest(&self) -> Option<BorrowedFd<'_>> {
        self.kills.as_deref().map(kills::Requests::as_fd)
    }

    /// The images are complete, and CRIU has not begun: adds the filter.
    pub(crate) fn prepare(&mut self, setup: &Setup, carried: &Carried) -> Result<()> {
        let terms = terms::publish(Path::new(&setup.images_dir))?;
        terms.terminals.map_or(Ok(()), crate::channels::devpts::remount)?;
        let checks_code = terms.withheld.instructions != 0 && !self.is_home;
        ensure!(self.checks_paths() || !checks_code, "a baseline needs the default of files.home_trees");
        let Some(mut starting) = self.starting.take() else {
            ensure!(!self.memory.has_stand_ins(), "the process shares semaphores with its home, which needs a seccomp filter on this node");
            return Ok(());
        };
        let has_breakpoints = terms.hidden_on(self.cpu).is_some();
        ensure!(
            !has_breakpoints || breakpoints::are_supported(),
            "this node cannot hide the CPU features that the process's home lacks: boot it with ia32_emulation=on"
        );
        starting.read_to_end(&mut Vec::new())?;
        let (pids, Self { is_home, files, memory, .. }) = (crate::migration::arriving(setup.pid, &setup.images_dir)?, &*self);
        program::add_to_images(
            setup,
            program::Needs { is_home: *is_home, files, pids: &pids, placed: &carried.served, memory, checks_code, has_breakpoints },
        )?;
        self.arriving = pids.into_iter().filter(|pid| !carried.placeholders.contains(pid)).collect();
        Ok(())
    }

    /// The guest is restored, and does not run yet: takes its [`backlog`].
    pub(crate) fn arrive(&mut self, setup: &Setup) -> Result<()> {
        self.backlog.restore(Path::new(&setup.images_dir)).context("cannot restore the connections that wait to be accepted")
    }

    /// The guest is frozen, and its restorer has detached: gives it to its tracer.
    pub(crate) fn trace(&mut self, setup: &Setup) -> Result<()> {
        let request = Request::Seize { processes: std::mem::take(&mut self.arriving), record: Path::new(&setup.images_dir).join(RECORD) };
        departure::connect()?.map_or(Ok(()), |tracer| tracer.ask(&request).map(drop).context("cannot trace the restored process"))
    }

    /// A dump is about to begin: recalled processes among `members` accept their [`backlog`]. If a recall is overdue all do: they may be waiting
    /// for the process that needs it.
    pub(crate) fn accept_backlog(&mut self, members: &[i32]) {
        let recalled = || register::all().into_values().filter_map(|entry| entry.call.caller).collect();
        let pids: Vec<i32> = if self.is_overdue() { members.to_vec() } else { recalled() };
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

    /// Call this from time to time, too: suspends the threads of `members` that wait for the other end of a FIFO.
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
    pub(crate) fn have_left(&self, pids: &[i32]) -> Result<()> {
        for (tid, _) in register::all().iter().filter(|(_, entry)| entry.call.caller.is_some_and(|pid| pids.contains(&pid))) {
            register::remove(*tid);
        }
        departure::connect()?.map_or(Ok(()), |tracer| Ok(tracer.ask(&Request::Forget(pids.to_vec())).map(drop)?))
    }

    /// The guest cannot go home: all held calls fail.
    pub(crate) fn fail(&mut self) -> Result<()> {
        self.is_asked = false;
        let Some(tracer) = departure::connect()? else { return Ok(()) };
        for (tid, entry) in register::all() {
            // First, because the thread may be suspended in its next call before the tracer has replied.
            register::remove(tid);
            tracer.ask(&Request::Fail(tid, entry.errno)).context("cannot end a held call")?;
        }
        Ok(())
    }
}

/// Whether a thread of the guest waits to go home.
pub(crate) fn is_wanted() -> bool {
    !register::all().is_empty()
}
