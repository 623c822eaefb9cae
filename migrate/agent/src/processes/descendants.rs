//! The guest's processes but for its root: those that came with it, and those started here of which home has been told. Which they are, and which have ended.
//!
//! They are no children of init, so their ends are seen by a descriptor of each.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use anyhow::{Context, Result};
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::pidfd_open;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// By pid.
#[derive(Default)]
pub(crate) struct Tree(BTreeMap<i32, OwnedFd>);

impl Tree {
    /// All that were restored with the process `root`, and do not run yet.
    pub(crate) fn restored(root: i32, images_dir: &str) -> Result<Self> {
        let open = |pid| Ok((pid, pidfd_open(pid).with_context(|| format!("cannot watch process {pid}"))?));
        Ok(Self(restored_with(root, images_dir)?.into_iter().map(open).collect::<Result<_>>()?))
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = i32> {
        self.0.keys().copied()
    }

    /// One that was started here. False if it has ended, or cannot be watched.
    pub(crate) fn add(&mut self, pid: i32) -> bool {
        let handle = pidfd_open(pid);
        handle.map(|handle| drop(self.0.insert(pid, handle))).is_ok()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn has(&self, pid: i32) -> bool {
        self.0.contains_key(&pid)
    }

    /// Become readable when their process ends.
    pub(crate) fn handles(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.0.values().map(AsFd::as_fd)
    }

    pub(crate) fn ended(&self) -> Vec<i32> {
        self.0.iter().filter(|(_, handle)| has_ended(handle)).map(|(pid, _)| *pid).collect()
    }

    pub(crate) fn forget(&mut self, pid: i32) {
        self.0.remove(&pid);
    }
}

fn has_ended(handle: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(handle.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok_and(|count| count > 0)
}

/// Those of `members` whose parent is init, but for `root`.
pub(crate) fn orphans(root: i32, members: &[i32]) -> Vec<i32> {
    // Init's own list of children is covered by a mount.
    let is_orphan = |pid: &i32| *pid != root && procfs::status(*pid).is_ok_and(|status| status.ppid == 1) && !is_dead(*pid);
    members.iter().copied().filter(is_orphan).collect()
}

/// The living processes of a restored guest, but for `root`.
pub(crate) fn restored_with(root: i32, images_dir: &str) -> std::io::Result<Vec<i32>> {
    let orphans = orphans(root, &crate::migration::arriving(root, images_dir)?);
    let trees = orphans.into_iter().flat_map(|orphan| std::iter::once(orphan).chain(below(orphan)));
    Ok(below(root).into_iter().chain(trees).collect())
}

/// All that descend from a process and live.
fn below(root: i32) -> Vec<i32> {
    let mut pids = children(root);
    let mut next = 0;
    while let Some(&pid) = pids.get(next) {
        pids.extend(children(pid));
        next += 1;
    }
    pids
}

/// Living children of all threads of a process.
fn children(pid: i32) -> Vec<i32> {
    let pids = procfs::threads(pid).into_iter().flatten().flat_map(|tid| procfs::children(pid, tid).unwrap_or_default());
    pids.filter(|pid| !is_dead(*pid)).collect()
}

fn is_dead(pid: i32) -> bool {
    Stat::of_thread(pid, pid).ok().is_none_or(|stat| stat.has_exited())
}
