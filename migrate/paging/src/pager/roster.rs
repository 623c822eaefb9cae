//! The processes that may borrow memory. The pager and its [tracer](super::tracer) share this.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result, ensure};
use mosix_eligibility::judging::{is_ours, parent_of};
use mosix_sys::procfs::{self, Stat};

/// Maximum number of jobs of one user.
const MAX_JOBS: usize = 256;

#[derive(Debug, Clone, Default)]
pub(super) struct Roster(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
pub(super) struct Entries {
    /// By the PID of the first process.
    pub(super) jobs: BTreeMap<i32, Job>,
    /// The processes that have a twin, also while it is created or removed.
    pub(super) attached: BTreeSet<i32>,
    /// These processes and their descendants must have no twin. Each hold has an entry.
    pub(super) held: Vec<i32>,
    /// The processes that must pause because of an [obstacle](super::obstacle).
    pub(super) obstructing: BTreeSet<i32>,
    /// No page can be evicted, so stopping the processes would not help.
    pub(super) is_stuck: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Job {
    start_ticks: u64,
    pub(super) is_temporary: bool,
}

impl Roster {
    pub(super) fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock()
    }
}

impl Entries {
    pub(super) fn add(&mut self, pid: i32, is_temporary: bool) -> Result<()> {
        self.forget_ended();
        ensure!(self.jobs.len() < MAX_JOBS, "the limit of {MAX_JOBS} jobs of one user is reached");
        let start_ticks = start_ticks(pid).context("the process has ended")?;
        self.jobs.entry(pid).or_insert(Job { start_ticks, is_temporary }).is_temporary &= is_temporary;
        Ok(())
    }

    pub(super) fn forget_ended(&mut self) {
        self.jobs.retain(|pid, job| start_ticks(*pid) == Some(job.start_ticks));
    }

    pub(super) fn is_held(&self, pid: i32) -> bool {
        self.held.iter().any(|root| descends_from(pid, *root))
    }
}

fn start_ticks(pid: i32) -> Option<u64> {
    Stat::of_thread(pid, pid).ok().filter(|stat| !stat.has_exited())?.start_ticks()
}

/// Whether a process is `root` or one of its descendants.
pub(super) fn descends_from(pid: i32, root: i32) -> bool {
    std::iter::successors(Some(pid), |pid| parent_of(*pid)).any(|above| above == root)
}

/// Fails if the pager of the user `uid` cannot give this process a twin.
pub(super) fn check(pid: i32, uid: u32) -> Result<()> {
    let status = procfs::leader_text(pid, "status").context("the process has ended")?;
    let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default());
    ensure!(ids("Uid").all(|id| id == uid) && std::fs::metadata(format!("/proc/{pid}/mem"))?.uid() == uid, "it has changed its privileges");
    ensure!(ids("NSpid").count() <= 1, "it has its own PID namespace");
    ensure!(ids("Seccomp").all(|mode| mode == 0), "it has a seccomp filter");
    Ok(())
}

/// Whether a process should get a twin now. It cannot be stopped during a long read(2), so this does not wait for a shortage.
pub(super) fn needs_twin(pid: i32) -> bool {
    /// Private writable mappings, in KiB.
    const MIN_DATA_KIB: u64 = 4 << 10;
    let status = procfs::leader_text(pid, "status").unwrap_or_default();
    let is_in_vfork = || procfs::number(&status, "PPid").is_some_and(|parent| mosix_sys::sys::is_same_memory(pid, parent));
    procfs::number(&status, "VmData") >= Some(MIN_DATA_KIB)
        && procfs::number(&status, "TracerPid") == Some(0)
        && !procfs::field(&status, "Name").is_some_and(is_ours)
        && !is_in_vfork()
}
