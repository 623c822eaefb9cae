//! Keeps restored processes frozen while CRIU detaches from their threads one by one.
//!
//! A child of init waits for the exit of its temporary parent, which getppid(2) would show. Other processes wait for locks or semaphores.

use std::io;
use std::path::Path;

use mosix_criu::freezer::{Freezer, WAITING_ROOM, enter_or_gone};
use mosix_criu::images::processes_in;
use mosix_protocol::agent::Setup;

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
        if setup.ppid <= 1
            && let Err(error) = self.hold(setup)
        {
            eprintln!("mosix-agent: cannot freeze the guest until CRIU has detached: {error:#}");
        }
        // The room exists only if a process waits.
        let _ = self.room.freeze();
    }

    fn hold(&mut self, setup: &Setup) -> anyhow::Result<()> {
        let restored = processes_in(Path::new(&setup.images_dir))?;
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
