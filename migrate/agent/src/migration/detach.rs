//! Keeps restored processes frozen from the moment at which their restorer detaches until all is ready for them.
//!
//! They must have their tracer first. A child of init also waits for the exit of its temporary parent, which getppid(2) would show.

use std::io;

use mosix_criu::freezer::{Freezer, WAITING_ROOM, enter_or_gone};

/// The processes that init has put into the waiting room. The shim puts those there that wait for locks.
#[derive(Default)]
pub(super) struct WaitingRoom(Vec<i32>);

fn room(guest: &Freezer) -> Freezer {
    Freezer::known(guest.dir().join(WAITING_ROOM))
}

impl WaitingRoom {
    /// Home has chosen the `restored` processes. CRIU is in their cgroup, and must not be frozen.
    pub(super) fn enter(guest: &Freezer, restored: &[i32]) -> io::Result<Self> {
        let room = Freezer::create_child(room(guest).dir())?;
        let pids: Vec<i32> = guest.read_members()?.into_iter().filter(|pid| restored.contains(pid)).collect();
        pids.iter().try_for_each(|pid| enter_or_gone(room.dir(), *pid)).map(|()| Self(pids))
    }

    /// Lets them run.
    pub(super) fn leave(self, guest: &Freezer) -> io::Result<()> {
        self.0.iter().try_for_each(|pid| enter_or_gone(guest.dir(), *pid))?;
        if !room(guest).holds_anybody() {
            room(guest).remove();
        }
        Ok(())
    }
}

/// For the restorer, which needs the processes to run no more, and is about to detach.
pub(crate) fn freeze(guest: &str) -> io::Result<()> {
    room(&Freezer::known(guest)).freeze()
}
