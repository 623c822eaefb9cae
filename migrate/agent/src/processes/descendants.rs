//! The guest's processes but for its root. They are no children of init, so a pidfd of each shows its exit, and when its parent has reaped it.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use anyhow::{Context, Result};
use mosix_protocol::agent::End;
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::pidfd_open;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// The pidfd is `None` if the process was reaped before it could be opened.
#[derive(Default)]
pub(crate) struct Tree {
    /// Those whose exits home does not know.
    living: BTreeMap<i32, Option<OwnedFd>>,
    /// Those that have zombies at home.
    zombies: BTreeMap<i32, Option<OwnedFd>>,
}

impl Tree {
    /// All that were restored with the process `root`, and do not run yet.
    pub(crate) fn restored(root: i32, images_dir: &str) -> Result<Self> {
        let living = restored_with(root, images_dir)?;
        let zombies = living.iter().chain([&root]).flat_map(|pid| all_children(*pid)).filter(|pid| is_dead(*pid));
        let zombies = zombies.map(open).collect::<Result<_>>()?;
        Ok(Self { living: living.into_iter().map(open).collect::<Result<_>>()?, zombies })
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = i32> {
        self.living.keys().copied()
    }

    /// Adds one that was started here.
    pub(crate) fn add(&mut self, pid: i32) -> Result<()> {
        open(pid).map(|entry| self.living.extend([entry]))
    }

    pub(crate) fn has(&self, pid: i32) -> bool {
        self.living.contains_key(&pid)
    }

    pub(crate) fn has_zombie(&self, pid: i32) -> bool {
        self.zombies.contains_key(&pid)
    }

    /// Become readable when their process ends.
    pub(crate) fn handles(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.living.values().flatten().map(AsFd::as_fd)
    }

    pub(crate) fn ended(&self) -> Vec<i32> {
        let mut fds: Vec<_> = self.handles().map(|handle| PollFd::new(handle, PollFlags::POLLIN)).collect();
        if !fds.is_empty() {
            let _ = poll(&mut fds, PollTimeout::ZERO);
        }
        let mut events = fds.iter().map(|fd| fd.any() == Some(true));
        self.living.iter().filter(|(_, handle)| handle.is_none() || events.next() == Some(true)).map(|(pid, _)| *pid).collect()
    }

    /// Makes an ended process a zombie, and returns its status. Nobody can ask for that any more if it has been reaped.
    pub(crate) fn bury(&mut self, pid: i32) -> End {
        self.zombies.extend(self.living.remove_entry(&pid));
        End::of_status(Stat::read(pid).ok().filter(Stat::has_exited).and_then(|stat| stat.exit_code()).unwrap_or(0))
    }

    /// Forgets the zombies that have been reaped, and returns them.
    pub(crate) fn take_reaped(&mut self) -> Vec<i32> {
        self.zombies.extract_if(.., |_, handle| handle.as_ref().is_none_or(mosix_sys::sys::is_reaped)).map(|(pid, _)| pid).collect()
    }

    pub(crate) fn forget(&mut self, pid: i32) {
        self.living.remove(&pid);
    }
}

fn open(pid: i32) -> Result<(i32, Option<OwnedFd>)> {
    match pidfd_open(pid) {
        // Kernels differ in the error for a process that is just being reaped, or whose PID lives on as that of a process group.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ESRCH | libc::ENOENT | libc::EINVAL)) => Ok((pid, None)),
        handle => Ok((pid, Some(handle.with_context(|| format!("cannot watch process {pid}"))?))),
    }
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

/// The living ones of [`all_children`].
fn children(pid: i32) -> Vec<i32> {
    all_children(pid).filter(|pid| !is_dead(*pid)).collect()
}

/// The children of all threads of a process.
fn all_children(pid: i32) -> impl Iterator<Item = i32> {
    procfs::threads(pid).into_iter().flatten().flat_map(move |tid| procfs::children(pid, tid).unwrap_or_default())
}

fn is_dead(pid: i32) -> bool {
    Stat::of_thread(pid, pid).ok().is_none_or(|stat| stat.has_exited())
}
