//! Builds the processes inside their stubs, on the thread that traces these. [`Prepared::build`] lists the phases.

mod calls;
mod descriptors;
mod memory;
mod registers;
mod signals;
mod state;
mod vdso;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
pub(crate) use calls::RESERVED;
use calls::{Thread, syscall};
use descriptors::Table;
use mosix_protocol::local::MoveError;
use mosix_stub::Lender;
use mosix_sys::fail_point::FailPoint;
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::{self, SigInfo};

use crate::images::{Process, Tree};
use crate::{Prepared, check};

/// For each phase. The stubs need CPU time for their calls.
const TIMEOUT: Duration = Duration::from_secs(30);
/// After the point of no return, giving up on a starved or frozen stub could only lose the process.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Why a group was not rebuilt.
#[derive(Debug)]
pub enum BuildError {
    /// The stubs are as before, except for those that were killed.
    Refused(anyhow::Error),
    /// The stubs had already closed their files, and have been killed.
    Lost(anyhow::Error),
}

/// The caller's part in a build.
pub trait Hooks {
    /// Called once, when nothing else can fail. An error refuses the build.
    fn point_of_no_return(&mut self) -> Result<()>;
    /// Called when the processes are complete and held. Returns the signals that their stubs have reported, and that the guest has not got.
    fn before_resume(&mut self) -> Vec<(i32, SigInfo)>;
}

/// A held stub, and the process that it becomes.
struct Site<'a> {
    process: &'a Process,
    leader: Thread,
    others: Vec<Thread>,
    table: Table,
}

impl Prepared {
    /// Turns the stubs into the processes, and lets them run.
    ///
    /// 1. **Hold.** The stubs are compared with the images, and stopped.
    /// 2. **Construct.** They get memory and spare descriptors. A failure strips them again.
    /// 3. **Commit.** Descriptors take their numbers, and locks change their owner.
    /// 4. **Resume.** Signals are queued, timers armed and registers set. Then all threads are detached.
    ///
    /// # Errors
    /// No process has run.
    pub fn build(mut self, lender: &mut Lender<'_>, hooks: &mut dyn Hooks) -> Result<(), BuildError> {
        let (files, mut sites) = (std::mem::take(&mut self.files), Vec::new());
        let constructed = hold(&self.tree, lender, &mut sites)
            .and_then(|()| sites.iter_mut().try_for_each(|site| site.construct(&self, &files)))
            .inspect(|()| FailPoint::Restored.reach())
            .and_then(|()| sites.iter().try_for_each(|site| sys::registers(site.process.pid).map(drop).context("it was killed")))
            .and_then(|()| hooks.point_of_no_return());
        if let Err(error) = constructed {
            sites.into_iter().for_each(|site| site.undo(lender));
            return Err(BuildError::Refused(error));
        }
        files.commit();
        let completed = self.commit(&mut sites).and_then(|()| {
            let signals = hooks.before_resume();
            for_living(&mut sites, |site| site.prepare_to_resume(&signals, lender.is_stopped(site.process.pid)))
        });
        // A parent may wait for its children, or trace them, as soon as it runs.
        for site in sites.iter().rev() {
            match completed {
                Ok(()) => site.others.iter().chain([&site.leader]).for_each(|thread| drop(sys::detach(thread.tid(), 0))),
                Err(_) => drop(sys::kill(site.process.pid, libc::SIGKILL)),
            }
        }
        self.tree.processes.iter().for_each(|process| lender.forget(process.pid));
        completed.map_err(BuildError::Lost)
    }

    fn commit(&self, sites: &mut Vec<Site<'_>>) -> Result<()> {
        for_living(sites, |site| {
            site.threads().for_each(|thread| thread.reset(Instant::now() + COMMIT_TIMEOUT));
            // This also discards the SIGCHLD of its zombies, which the guest has already got.
            signals::reset_action(&mut site.leader, libc::SIGCHLD)?;
            site.table.install(&mut site.leader, &self.tree, site.process)
        })?;
        if let Some(locks) = &self.locks {
            locks.pass_record_locks(|pid, fd, lock| {
                for_living(sites, |site| if site.process.pid == pid { descriptors::lock(&mut site.leader, fd, lock) } else { Ok(()) })
            })?;
        }
        for_living(sites, |site| {
            // The guest has already heard of children whose stubs have been continued.
            let relatives = self.tree.processes.iter().map(|process| &process.item).chain(&self.tree.placeholders);
            for child in relatives.filter(|item| item.ppid == site.process.item.pid) {
                let _ = site.leader.try_call(syscall!(SYS_waitid, libc::P_PID, child.pid, 0, libc::WCONTINUED | libc::WNOHANG, 0))?;
            }
            state::set_last(&mut site.leader, site.process)?;
            signals::set_actions(&mut site.leader, site.process)
        })
    }
}

/// A process that is killed after the point of no return is left out, and the others continue, as at any other time.
fn for_living(sites: &mut Vec<Site<'_>>, mut work: impl FnMut(&mut Site<'_>) -> Result<()>) -> Result<()> {
    let is_killed = |pid: i32| {
        procfs::leader_text(pid, "status").map_or(true, |status| {
            let is_pending = procfs::hex(&status, "ShdPnd").is_some_and(|pending| pending >> (libc::SIGKILL - 1) & 1 == 1);
            is_pending || procfs::field(&status, "VmSize").is_none()
        })
    };
    let mut result = Ok(());
    sites.retain_mut(|site| match work(site) {
        Err(_) if is_killed(site.process.pid) => false,
        done => {
            result = std::mem::replace(&mut result, Ok(())).and(done);
            true
        }
    });
    result
}

fn hold<'a>(tree: &'a Tree, lender: &mut Lender<'_>, sites: &mut Vec<Site<'a>>) -> Result<()> {
    for item in tree.processes.iter().map(|process| &process.item).chain(&tree.placeholders) {
        ensure!(lender.has(item.pid.cast_signed()), MoveError::transient(format!("process {} has no stub", item.pid)));
    }
    tree.placeholders.iter().try_for_each(|item| check::family(tree, item))?;
    tree.processes.iter().try_for_each(|process| settle(tree, process, lender))?;
    tree.processes.iter().try_for_each(|process| check::stub(tree, process))?;
    for item in tree.zombies.iter().filter(|item| tree.process(item.ppid.cast_signed()).is_some()) {
        let has_exited = !lender.has(item.pid.cast_signed()) && Stat::read(item.pid).is_ok_and(|stat| stat.has_exited());
        ensure!(has_exited, MoveError::transient(format!("its zombie child {} is none at home", item.pid)));
        check::family(tree, item)?;
    }
    let deadline = Instant::now() + TIMEOUT;
    for process in &tree.processes {
        let leader = Thread::new(lender.take(process.pid, deadline)?);
        let mut site = Site { process, leader, others: Vec::new(), table: Table::default() };
        let mut threads = process.other_threads.iter().map(|(tid, _)| lender.take_thread(*tid, deadline));
        let taken = threads.try_for_each(|thread| thread.map(|thread| site.others.push(Thread::new(thread))));
        sites.push(site);
        taken?;
    }
    Ok(())
}

/// Gives a stub exactly the threads and children of the stopped process. The reports of their exits may still be on their way.
fn settle(tree: &Tree, process: &Process, lender: &mut Lender<'_>) -> Result<()> {
    let (pid, mut surplus) = (process.pid, BTreeSet::from_iter(lender.threads(process.pid)));
    for (tid, _) in &process.other_threads {
        ensure!(surplus.remove(tid), "the stub of process {pid} lacks its thread {tid}");
    }
    lender.end_threads(pid, &Vec::from_iter(surplus))?;
    let children = procfs::threads(pid)?.into_iter().flat_map(|tid| procfs::children(pid, tid).unwrap_or_default());
    for child in children.filter(|child| !tree.contains(*child)) {
        ensure!(!lender.has(child), MoveError::transient(format!("its child {child} has exited, and the stub has not")));
        lender.reap(pid, child)?;
    }
    Ok(())
}

impl Site<'_> {
    /// In the order of [`Process::cores`].
    fn threads(&mut self) -> impl Iterator<Item = &mut Thread> {
        std::iter::once(&mut self.leader).chain(&mut self.others)
    }

    fn construct(&mut self, prepared: &Prepared, files: &crate::files::Opened) -> Result<()> {
        let process = self.process;
        let memory = self.leader.install_loop()?;
        state::set_first(&mut self.leader, process)?;
        signals::create_timers(&mut self.leader, process)?;
        self.table.receive(&mut self.leader, &prepared.tree, process, files)?;
        memory::Builder { leader: &mut self.leader, memory, prepared, process, table: &self.table, files }.build()?;
        state::set_process(&mut self.leader, process, &self.table)?;
        self.threads().zip(process.cores()).try_for_each(|(thread, core)| state::set_thread(thread, process, core))
    }

    fn undo(mut self, lender: &mut Lender<'_>) {
        self.threads().for_each(|thread| thread.reset(Instant::now() + TIMEOUT));
        self.table.discard(&mut self.leader);
        let (mut stub, held) = (self.leader.tracee, self.others.iter().map(Thread::tid).collect::<Vec<_>>());
        stub.kept.extend(self.others.into_iter().flat_map(|thread| thread.tracee.kept));
        lender.strip(&mut stub, &held);
        lender.give_back(stub);
    }

    fn prepare_to_resume(&mut self, reported: &[(i32, SigInfo)], is_stub_stopped: bool) -> Result<()> {
        let (process, pid) = (self.process, self.process.pid);
        self.threads().zip(process.cores()).try_for_each(|(thread, core)| signals::queue_for_thread(thread, pid, core))?;
        let mut later: Vec<SigInfo> = reported.iter().filter(|(to, _)| *to == pid).map(|(_, info)| *info).collect();
        later.extend(self.threads().flat_map(|thread| std::mem::take(&mut thread.tracee.kept)));
        let must_stop = signals::queue_for_process(&mut self.leader, process, &later, is_stub_stopped)?;
        signals::arm_timers(&mut self.leader, process)?;
        self.leader.call(syscall!(SYS_munmap, RESERVED.start, RESERVED.end - RESERVED.start))?;
        for (thread, core) in self.threads().zip(process.cores()) {
            let blocked = if thread.tid() == pid { core.task.blk_sigset } else { core.thread.blk_sigset() };
            registers::set_general(thread.tid(), &core.cpu.gpregs, blocked)?;
            sys::set_blocked(thread.tid(), blocked)?;
        }
        // SIGSTOP is the only signal that a held stub takes.
        if must_stop || !self.leader.tracee.kept.is_empty() {
            sys::kill(pid, libc::SIGSTOP)?;
        }
        Ok(())
    }
}
