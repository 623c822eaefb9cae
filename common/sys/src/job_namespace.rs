//! The PID and mount namespaces in which a job resumes if one of its PIDs is in use.
//!
//! A process there has an *inner* PID, by which it knows itself, and an *outer* one, by which the node knows it. [`JobNamespace`] is the view from
//! the node, and [`outsiders`] that from inside.

pub mod outsiders;

use std::path::PathBuf;

use crate::procfs;

/// Name of PID 1 in such a namespace, which belongs to root.
pub const INIT_NAME: &str = "mosix-keeper";
/// An empty file in each checkpoint whose PIDs are inner ones.
pub const CHECKPOINT_MARK: &str = "inner-pids";
/// Maximum number of ancestors that are followed.
const MAX_DEPTH: usize = 1024;

/// The namespaces of one or more resumed jobs, directly below the caller's PID namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobNamespace {
    init: i32,
    /// Target of `/proc/PID/ns/pid`.
    link: PathBuf,
}

impl JobNamespace {
    /// The namespace of a process; `None` for processes of the node, of guests and of containers.
    #[must_use]
    pub fn of(pid: i32) -> Option<Self> {
        Status::read(pid).filter(|status| status.pids.len() == 2)?;
        let link = link_of(pid)?;
        let is_init = |other: &Status| matches!(other.pids[..], [outer, 1] if link_of(outer).as_ref() == Some(&link));
        // A process that has joined the namespace does not descend from its PID 1.
        let init = lineage(pid).find(is_init).or_else(|| all().find(is_init))?;
        init.is_keeper.then(|| Self { init: init.pids[0], link })
    }

    /// The outer PID of its PID 1.
    #[must_use]
    pub fn init(&self) -> i32 {
        self.init
    }

    /// Whether its PID 1 has begun to exit, upon which the kernel kills all its other processes.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let runs = procfs::Stat::read(self.init).is_ok_and(|stat| !stat.has_exited() && !stat.is_exiting());
        !runs || link_of(self.init).as_ref() != Some(&self.link)
    }

    /// The PID in this namespace of one of its processes, or of a process in a namespace below it.
    #[must_use]
    pub fn inner(&self, outer: i32) -> Option<i32> {
        let inner = *Status::read(outer)?.pids.get(1)?;
        let member = lineage(outer).find(|status| status.pids.len() == 2)?;
        (link_of(member.pids[0])? == self.link).then_some(inner)
    }

    /// The inverse of [`Self::inner`]. Searches `/proc`, the highest PID first.
    #[must_use]
    pub fn outer(&self, inner: i32) -> Option<i32> {
        std::fs::metadata(format!("/proc/{}/root/proc/{inner}", self.init)).ok()?;
        let mut candidates = all().filter(|status| status.pids.get(1) == Some(&inner)).map(|status| status.pids[0]);
        candidates.find(|outer| self.inner(*outer) == Some(inner))
    }
}

struct Status {
    /// One for each namespace from the caller's down; never empty.
    pids: Vec<i32>,
    parent: i32,
    is_keeper: bool,
}

impl Status {
    fn read(pid: i32) -> Option<Self> {
        let text = procfs::leader_text(pid, "status").ok()?;
        let pids: Vec<i32> = procfs::list(procfs::field(&text, "NSpid")?).collect();
        let parent = procfs::number(&text, "PPid")?;
        let is_keeper = procfs::field(&text, "Name") == Some(INIT_NAME) && procfs::number(&text, "Uid") == Some(0);
        (!pids.is_empty()).then_some(Self { pids, parent, is_keeper })
    }
}

/// A process and its ancestors.
fn lineage(pid: i32) -> impl Iterator<Item = Status> {
    std::iter::successors(Status::read(pid), |status| Status::read(status.parent)).take(MAX_DEPTH)
}

fn all() -> impl Iterator<Item = Status> {
    procfs::pids().unwrap_or_default().into_iter().rev().filter_map(Status::read)
}

fn link_of(pid: i32) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok()
}
