//! The fanotify groups of a [`Watch`](super::watch::Watch). A group can mark a btrfs subvolume, if it marks nothing else.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};

use super::rights::assume_root;
use crate::{lock, sys};

/// The files in further subvolumes are not cached.
const MAX_SUBVOLUMES: usize = 16;

#[derive(Debug)]
pub(super) struct EventQueues {
    /// Has all groups.
    epoll: Epoll,
    shared: Arc<OwnedFd>,
    /// By the ID of the file system.
    subvolumes: Mutex<BTreeMap<[u8; 8], Arc<OwnedFd>>>,
}

impl EventQueues {
    pub(super) fn new() -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        Ok(Self { shared: add_group(&epoll)?, epoll, subvolumes: Mutex::default() })
    }

    /// Makes sure that there is a group for `object`, which is in the file system with the ID `system`.
    pub(super) fn prepare(&self, system: [u8; 8], object: BorrowedFd<'_>) -> Option<()> {
        let mut subvolumes = lock(&self.subvolumes);
        if !subvolumes.contains_key(&system) && rustix::fs::fstatfs(object).ok()?.f_type == libc::BTRFS_SUPER_MAGIC {
            let group = (subvolumes.len() < MAX_SUBVOLUMES).then(|| self.add_group_as_root())?.ok()?;
            subvolumes.insert(system, group);
        }
        Some(())
    }

    /// The calling thread acts as the guest's user.
    fn add_group_as_root(&self) -> io::Result<Arc<OwnedFd>> {
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || assume_root().and_then(|()| add_group(&self.epoll)))?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// The group for a prepared file system.
    pub(super) fn group(&self, system: &[u8; 8]) -> Arc<OwnedFd> {
        lock(&self.subvolumes).get(system).unwrap_or(&self.shared).clone()
    }

    /// Reads events of one group. `None` if no group has any.
    pub(super) fn read(&self, buffer: &mut [u8]) -> Option<usize> {
        let read = |group| rustix::io::read(group, &mut *buffer).ok().filter(|count| *count > 0);
        lock(&self.subvolumes).values().chain([&self.shared]).cloned().find_map(read)
    }

    /// Whether it is certain that no group has events.
    pub(super) fn is_empty(&self) -> bool {
        self.epoll.wait(&mut [EpollEvent::empty()], 0_u8) == Ok(0)
    }

    /// A descriptor that is readable while there are events.
    pub(super) fn pollable(&self) -> BorrowedFd<'_> {
        self.epoll.0.as_fd()
    }
}

fn add_group(epoll: &Epoll) -> io::Result<Arc<OwnedFd>> {
    let group = sys::fanotify_with_names()?;
    epoll.add(&group, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
    Ok(Arc::new(group))
}
