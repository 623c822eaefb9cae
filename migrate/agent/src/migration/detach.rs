//! Keeps restored processes frozen while CRIU detaches from their threads one by one.
//!
//! A running thread may kill one that CRIU still traces, as exit(3) does. CRIU then kills the whole guest, unless it has patch 0029. A child of
//! init also waits for the exit of its temporary parent, which getppid(2) would show.

use std::io;
use std::path::Path;

use mosix_criu::freezer::{Freezer, WAITING_ROOM, enter_or_gone};
use mosix_criu::images::processes_in;
use mosix_protocol::agent::{Setup, Supply};
use mosix_sys::procfs;

/// The processes that wait only for CRIU to detach.
pub(crate) struct Detach {
    guest: Freezer,
    room: Freezer,
    held: Vec<i32>,
}

impl Detach {
    pub(crate) fn new(setup: &Setup) -> Self {
        let guest = Freezer::known(&setup.freezer);
        Self { room: Freezer::known(guest.dir().join(WAITING_ROOM)), guest, held: Vec::new() }
    }

    /// CRIU is about to detach, and cannot be stopped any more. Processes that wait for locks or semaphores are in the waiting room already.
    pub(crate) fn begin(&mut self, setup: &Setup) {
        // Only the patched CRIU waits for its memory.
        if (setup.ppid <= 1 || !matches!(setup.supply, Supply::Waiting { .. }))
            && let Err(error) = self.hold(setup)
        {
            eprintln!("mosix-agent: cannot freeze the guest until CRIU has detached: {error:#}");
        }
        // The room exists only if a process waits.
        let _ = self.room.freeze();
    }

    fn hold(&mut self, setup: &Setup) -> anyhow::Result<()> {
        let restored = processes_in(Path::new(&setup.images_dir))?;
        if setup.ppid > 1 && restored.len() == 1 && procfs::threads(setup.pid)?.len() == 1 {
            return Ok(());
        }
        Freezer::create_child(self.room.dir())?;
        for pid in self.guest.read_members()?.into_iter().filter(|pid| restored.contains(pid)) {
            self.room.enter(pid)?;
            self.held.push(pid);
        }
        Ok(())
    }

    /// CRIU has detached.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.held.iter().try_for_each(|pid| enter_or_gone(self.guest.dir(), *pid))?;
        if !self.held.is_empty() && !self.room.holds_anybody() {
            self.room.remove();
        }
        Ok(())
    }
}
