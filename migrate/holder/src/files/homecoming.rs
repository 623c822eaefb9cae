//! A guest that returns to its home takes over the locks that home has held for it: [`mosix_files::trees::Homecoming`].
//!
//! Its processes with such locks wait in a cgroup below the guest's, which the agent freezes just before CRIU detaches.

use std::io;

use anyhow::{Context, Result, ensure};
use mosix_commit::MigrationId;
use mosix_criu::freezer::{Freezer, WAITING_ROOM};
use mosix_files::trees::Homecoming;
use mosix_home::Home;
use mosix_runtime::cgroups::remove_in_background;
use mosix_sys::procfs::innermost_pid;
use tokio::task::spawn_blocking;

/// A move home, until the guest runs.
pub(crate) struct Return {
    homecoming: Homecoming,
    room: Option<WaitingRoom>,
}

/// The cgroup is removed when this is dropped.
struct WaitingRoom {
    cgroup: Freezer,
    /// Its processes: their PIDs at home, and on this node.
    pids: Vec<(i32, i32)>,
}

impl Drop for WaitingRoom {
    fn drop(&mut self) {
        // After a failed move its processes are still being killed.
        if !self.cgroup.remove_within(std::time::Duration::ZERO) {
            remove_in_background(vec![self.cgroup.clone()]);
        }
    }
}

impl Return {
    /// The agent has been started. `None` unless this shim has the guest's deputy.
    pub(crate) async fn begin(home: &Home, stamp: MigrationId, agent: i32) -> Option<Self> {
        Some(Self { homecoming: mosix_home::homecoming(home, stamp, agent).await?, room: None })
    }

    /// The copy is complete: keeps the processes that lack locks from running.
    pub(crate) fn hold_for_locks(&mut self, freezer: &Freezer) -> Result<()> {
        let wanted = self.homecoming.restored();
        if wanted.is_empty() {
            return Ok(());
        }
        let members = freezer.members().into_iter().filter_map(|outer| Some((innermost_pid(outer)?, outer)));
        let pids: Vec<(i32, i32)> = members.filter(|(inner, _)| wanted.contains(inner)).collect();
        ensure!(pids.len() == wanted.len(), "a process with file locks was not restored");
        let room = self.room.insert(WaitingRoom { cgroup: Freezer::create_child(freezer.dir().join(WAITING_ROOM))?, pids });
        room.pids.iter().try_for_each(|(_, outer)| room.cgroup.enter(*outer)).context("cannot hold a process until it has its file locks")
    }

    /// CRIU has detached: gives the guest its locks, and lets it run.
    pub(crate) async fn finish(self, freezer: Freezer) -> Result<()> {
        let Self { homecoming, room } = self;
        let take_over = move || -> io::Result<()> {
            let pids = room.as_ref().map_or(&[][..], |room| &room.pids);
            homecoming.take_over(pids, || pids.iter().try_for_each(|(_, outer)| freezer.enter(*outer)))
        };
        spawn_blocking(take_over).await?.context("cannot give the process its file locks")
    }
}
