//! The phases of a restore: from empty namespaces to a running guest.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_attributes::credits;
use mosix_criu::images::{numbers_in, sockets, written};
use mosix_protocol::agent::{Carried, FromAgent, MemoryOrder, Supply};
use mosix_protocol::local::MoveError;
use mosix_transfer::exec::Exec;
use mosix_transfer::failure::classify;

use super::detach::WaitingRoom;
use crate::init::Agent;
use crate::processes::{ParentOrder, ancestors, cgroups, stat_files};
use crate::workshop::WORKSHOP;

/// The events that advance a restore, in their order.
pub(crate) enum RestoreEvent {
    Started,
    CriuWaits { pid: i32 },
    MemoryOrder(MemoryOrder),
    MemoryAnswer(Result<u64, String>),
    ImagesComplete(Carried),
    Restored,
    Commit,
    Resumed,
    Abort,
    Failed { error: MoveError, never_ran: bool },
}

impl Agent {
    /// Runs the phase of the restore that `event` begins. Events come from the shim and from the parent process, which runs CRIU.
    ///
    /// 1. **Ready.** The namespaces and channels exist. If memory is sent ahead, CRIU is started and waits.
    /// 2. **Pre-copy.** CRIU takes memory while the process still runs at the source.
    /// 3. **Restore.** The images are complete. Init adapts them to this node, and CRIU restores the processes. A placed job is executed instead.
    /// 4. **Prepare.** The processes exist but have not run. Init does all remaining work that can fail.
    /// 5. **Commit.** Home has chosen this copy, and CRIU resumes it.
    /// 6. **Run.** Init gives the guest to its tracer, makes the stand-ins for semaphores fault, delivers unread input and starts to relay.
    pub(crate) fn restore(&mut self, event: RestoreEvent) -> Result<()> {
        match event {
            // 1. Ready
            RestoreEvent::Started => {
                self.reserve_pids([]);
                if self.setup.supply == Supply::Images { self.report_ready() } else { Ok(()) }
            }
            RestoreEvent::CriuWaits { pid } => {
                // CRIU's memory is charged to the guest, and the shim finds CRIU by this cgroup.
                self.freezer.enter(pid)?;
                self.report_ready()
            }
            // 2. Pre-copy
            RestoreEvent::MemoryOrder(order) => self.parent.send(&ParentOrder::Memory(order)),
            RestoreEvent::MemoryAnswer(answer) => self.send(FromAgent::Memory(answer)),
            // 3. Restore
            RestoreEvent::ImagesComplete(carried) => self.create_processes(carried),
            // 4. Prepare
            RestoreEvent::Restored => match self.prepare_to_run() {
                Ok(()) => self.send(FromAgent::Prepared),
                Err(error) => self.parent.send(&ParentOrder::Veto(self.migration.veto.keep(classify(&error)))),
            },
            // 5. Commit
            RestoreEvent::Commit => match self.prepare_commit() {
                Ok(()) => self.parent.commit(),
                Err(error) => self.parent.send(&ParentOrder::Veto(self.migration.veto.keep(classify(&error)))),
            },
            // 6. Run
            RestoreEvent::Resumed => {
                if let Err(error) = self.recalls.trace(&self.setup).and_then(|()| self.recalls.memory.arm(&self.freezer)) {
                    self.freezer.kill()?;
                    return self.restore(RestoreEvent::Failed { error: classify(&error), never_ran: true });
                }
                std::mem::take(&mut self.migration.waiting).leave(&self.freezer).context("cannot thaw the restored processes")?;
                self.start_relaying()
            }
            // After a veto CRIU kills the processes, and the parent reports the failure.
            RestoreEvent::Abort => self.parent.send(&ParentOrder::Veto("home aborted the move".into())),
            RestoreEvent::Failed { error, never_ran } => {
                let error = self.migration.veto.take(error);
                self.send(FromAgent::Failed { error, never_ran })?;
                self.migration.end();
                Ok(())
            }
        }
    }

    /// Removes the proxies that have one of `pids`, or the PID of the root or one of its ancestors.
    fn reserve_pids(&mut self, pids: impl IntoIterator<Item = i32>) {
        let setup = &self.setup;
        self.proxies.make_room(pids.into_iter().chain([setup.pid, setup.ppid, setup.pgid, setup.sid]).collect());
    }

    fn report_ready(&mut self) -> Result<()> {
        let keys = self.channels.keys().chain(self.files.keys()).chain(self.terminal.keys(&self.setup)?).collect();
        self.send(FromAgent::Ready { keys })
    }

    fn create_processes(&mut self, mut carried: Carried) -> Result<()> {
        ancestors::reserve_numbers(&self.setup, carried.max_tid).context("cannot reserve the guest's PIDs")?;
        self.migration.begin_restore(std::mem::take(&mut carried.unread), carried.served.clone());
        // Pipes are filled before anything runs, because the guest may write to them, too.
        let piped = self.migration.take_unread(|id| self.channels.is_input_pipe(id));
        self.relay().restore_unread(piped)?;
        let order = if Exec::is_in(Path::new(&self.setup.images_dir)) {
            self.recalls.prepare(&self.setup, &carried).map(|()| ParentOrder::Exec)
        } else {
            self.adapt_images(&carried).map(|()| ParentOrder::Restore)
        };
        match order {
            Ok(order) => self.parent.send(&order),
            Err(error) => self.restore(RestoreEvent::Failed { error: classify(&error), never_ran: false }),
        }
    }

    /// Makes the images refer to the files, sockets and terminals that init has created here.
    fn adapt_images(&mut self, carried: &Carried) -> Result<()> {
        let images: &Path = &PathBuf::from(&self.setup.images_dir);
        self.reserve_pids(numbers_in(images)?);
        let is_home = self.recalls.is_home();
        self.recalls.memory.provide(images, &mut self.files, is_home, self.setup.network.is_some())?;
        self.recalls.prepare(&self.setup, carried)?;
        self.files.prepare(images)?;
        self.files.open_unnamed(images)?;
        written::accept_growth(images)?;
        let replaced = sockets::replace(images, &carried.sockets)?;
        self.datagrams.settle(&replaced)?;
        self.listeners.settle(&replaced)?;
        self.channels.settle(&replaced)?;
        self.relay().restore_unaccepted(&carried.callers)?;
        self.terminal.prepare(&self.setup)
    }

    fn prepare_to_run(&mut self) -> Result<()> {
        mosix_files::trees::reopened::verify(Path::new(&self.setup.images_dir))?;
        self.recalls.arrive(&self.setup)?;
        self.terminal.release_reserved();
        self.files.close_unnamed();
        let pids = self.processes.watch_restored(&self.setup)?;
        // Otherwise the processes have inherited the cgroup from CRIU.
        if self.setup.supply == Supply::Images {
            pids.iter().try_for_each(|pid| self.freezer.enter(*pid))?;
        }
        cgroups::join_cgroups(&self.setup, &pids)?;
        cgroups::pin(&self.setup, &pids)?;
        self.files.claim_mappings(&pids, self.recalls.is_home())?;
        self.proxies.await_names()?;
        self.datagrams.arrived(self.setup.pid);
        self.processes.begin(pids);
        stat_files::cover(Path::new(&self.setup.images_dir))?;
        self.files.settle(&self.migration.take_served())?;
        self.terminal.begin(&self.setup)
    }

    /// The shim has patched the processes.
    fn prepare_commit(&mut self) -> Result<()> {
        // Home has already chosen this copy.
        if let Err(error) = credits::save(Path::new(&self.setup.images_dir), Path::new(WORKSHOP)) {
            eprintln!("mosix-agent: the guest's CPU clocks will restart in execve(2): {error}");
        }
        let restored: Vec<i32> = self.processes.with_root(self.setup.pid).collect();
        self.migration.waiting = WaitingRoom::enter(&self.freezer, &restored).context("cannot hold the process until it has its tracer")?;
        Ok(())
    }

    fn start_relaying(&mut self) -> Result<()> {
        self.migration.begin_running();
        let unread = self.migration.take_unread(|_| true);
        self.relay().restore_unread(unread)?;
        // Input must not bypass init if cached files have to be refreshed first.
        let inputs = if self.files.are_cached() { Vec::new() } else { self.channels.inputs() };
        self.send(FromAgent::Running { inputs })?;
        self.processes.early_stop.take().map_or(Ok(()), |status| self.root_status(status, Default::default()))?;
        self.proxies.guest_is_here()?;
        self.forward_ancestor_exits();
        Ok(())
    }
}
