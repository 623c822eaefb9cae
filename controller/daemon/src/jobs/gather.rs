//! Finds the processes of a job, and brings those that have moved home: only ordinary processes can be saved.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use mosix_keeper::Place;
use mosix_keeper::scope::{Table, command};
use mosix_protocol::local::MoveError;
use mosix_scheduler::{Migrator as _, Recorder as _, moves};
use mosix_sys::procfs::{Stat, innermost_pid};

use super::{Caller, Jobs, blocking};

/// Attempts to bring a process home that may fail, and the pause after each.
const MAX_FAILURES: u32 = 25;
const PAUSE: Duration = Duration::from_millis(200);

/// A process by which a job can be found.
#[derive(Debug, Clone, Copy)]
pub(super) enum Anchor {
    Member(i32),
    /// Its first process, which may be an interactive shell.
    Root(i32),
    Keeper(i32),
}

/// The processes of a job.
#[derive(Debug, Clone)]
pub(super) struct Processes {
    pub(super) roots: Vec<i32>,
    /// Parents first.
    pub(super) members: Vec<i32>,
    pub(super) uid: u32,
    pub(super) command: String,
    anchor: Anchor,
}

impl Processes {
    pub(super) async fn find(caller: Caller, anchor: Anchor) -> Result<Self> {
        blocking(&anchor, move |anchor| {
            let mut table = Table::read(caller.pid)?;
            let keeper = match anchor {
                Anchor::Keeper(keeper) => Ok(keeper),
                Anchor::Member(pid) => table.keeper_of(pid).ok_or(pid),
                Anchor::Root(pid) => {
                    table.include_shell(pid);
                    Err(pid)
                }
            };
            let roots = keeper.map(|keeper| table.children(keeper)).or_else(|pid| table.job_of(pid))?;
            let (first, uid) =
                roots.first().and_then(|first| Some((*first, table.owner(*first)?))).ok_or_else(|| anyhow!("the job has ended"))?;
            caller.expect_owner(uid)?;
            let anchor = keeper.map_or(Anchor::Root(first), Anchor::Keeper);
            Ok(Self { members: table.trees(&roots), uid, command: command(&roots), roots, anchor })
        })
        .await
    }

    pub(super) fn keeper(&self) -> Option<i32> {
        if let Anchor::Keeper(keeper) = self.anchor { Some(keeper) } else { None }
    }

    /// Where tasks on the job run, and the PIDs of its roots there.
    pub(super) fn inside(&self) -> (Place, Vec<i32>) {
        match self.keeper().filter(|keeper| pid_namespace(keeper) != pid_namespace("self")) {
            Some(keeper) => (Place::Beside(keeper), self.roots.iter().copied().filter_map(innermost_pid).collect()),
            None => (Place::Node, self.roots.clone()),
        }
    }

    /// The root of the first group that a shim has.
    pub(super) fn moved(&self, jobs: &Jobs) -> Option<i32> {
        self.members.iter().find_map(|pid| Some(jobs.shims.processes().get(pid)?.root))
    }

    /// Finds them again, and returns when none has a stub.
    pub(super) async fn bring_home(&mut self, jobs: &Jobs, caller: Caller) -> Result<()> {
        let mut failures = 0;
        loop {
            *self = Self::find(caller, self.anchor).await?;
            let Some(pid) = self.moved(jobs) else { return Ok(()) };
            forget_ended(jobs);
            jobs.gathered.borrow_mut().extend(start_of(pid).map(|start| (pid, start)));
            if jobs.shims.processes().get(&pid).is_none_or(|process| !process.moving) {
                let request = moves::request(&jobs.scheduler, pid);
                jobs.recorder.because(request.id, "its job is being parked or handed over".to_owned());
                let why = match moves::migrate(&jobs.scheduler, pid, jobs.node.id(), request, None).await {
                    Ok(moved) if moved.rebuilt => continue,
                    Ok(moved) => moved.not_rebuilt.unwrap_or_default(),
                    Err(error) => error.to_string(),
                };
                failures += 1;
                ensure!(failures < MAX_FAILURES, "process {pid} has moved, and cannot be rebuilt at home: {why}");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn pid_namespace(pid: impl std::fmt::Display) -> Option<std::path::PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok()
}

/// The processes that have stubs, or had them until they were to be saved.
pub(super) fn have_moved(jobs: &Jobs) -> Vec<i32> {
    forget_ended(jobs);
    jobs.shims.processes().keys().copied().chain(jobs.gathered.borrow().iter().map(|(pid, _)| *pid)).collect()
}

fn forget_ended(jobs: &Jobs) {
    jobs.gathered.borrow_mut().retain(|(pid, start)| start_of(*pid) == Some(*start));
}

/// From the kernel, not from the overlay of a stub.
fn start_of(pid: i32) -> Option<u64> {
    Stat::of_thread(pid, pid).ok()?.start_ticks()
}

/// Keeps balancing, and a second command, from a job.
pub(super) struct Pin<'a>(&'a Jobs, Vec<i32>);

impl<'a> Pin<'a> {
    pub(super) fn new(jobs: &'a Jobs, roots: &[i32]) -> Result<Self> {
        let mut pinned = jobs.shims.pinned.borrow_mut();
        ensure!(!roots.iter().any(|root| pinned.contains(root)), MoveError::transient("the job is being saved already"));
        pinned.extend(roots);
        Ok(Self(jobs, roots.to_vec()))
    }
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        self.0.shims.pinned.borrow_mut().retain(|pid| !self.1.contains(pid));
    }
}
