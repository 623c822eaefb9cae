//! Descriptors by which home finds the inodes that the guest has used last. Without I/O.

use std::collections::{HashMap, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::trees::protocol::Inode;

/// Maximum number of descriptors for inodes of each kind.
const MAX_KEPT: usize = 1024;
/// Maximum number of descriptors that are kept for the repetition of a call, and for how long.
const MAX_PINNED: usize = 64;
const RETRY: Duration = Duration::from_secs(1);

/// Descriptors of the inodes that were used last (O_PATH), each with the time of its last use. A deleted file keeps its space as long as it has one: so they go
/// with its name. Those of folders stay: the guest may work in one that was renamed. So do those of named pipes and symbolic links, which the guest's kernel
/// opens without telling.
#[derive(Debug, Default)]
pub(super) struct Kept {
    files: Recent,
    folders: Recent,
    others: Recent,
    now: u64,
    /// When a call last failed with `ESTALE`, and the inodes that were looked up since.
    stale: Option<(Instant, LookedUp)>,
    /// Those whose names the guest has removed since.
    unlinked: LookedUp,
}

type LookedUp = VecDeque<(Inode, Arc<OwnedFd>)>;
type Recent = HashMap<Inode, (Arc<OwnedFd>, u64)>;

impl Kept {
    pub(super) fn get(&mut self, inode: &Inode) -> Option<Arc<OwnedFd>> {
        if let Some((_, fd)) = self.stale.iter().flat_map(|(_, pinned)| pinned).chain(&self.unlinked).find(|(pinned, _)| pinned == inode) {
            return Some(fd.clone());
        }
        self.now += 1;
        let (fd, used) = [&mut self.files, &mut self.folders, &mut self.others].into_iter().find_map(|recent| recent.get_mut(inode))?;
        *used = self.now;
        Some(fd.clone())
    }

    pub(super) fn keep(&mut self, inode: Inode, mode: u32, fd: Arc<OwnedFd>) {
        if let Some((_, pinned)) = &mut self.stale {
            pinned.push_front((inode, fd.clone()));
            pinned.truncate(MAX_PINNED);
        }
        let recent = match mode & libc::S_IFMT {
            libc::S_IFDIR => &mut self.folders,
            libc::S_IFIFO | libc::S_IFLNK => &mut self.others,
            _ => &mut self.files,
        };
        if recent.len() >= MAX_KEPT {
            let mut times: Vec<u64> = recent.values().map(|(_, used)| *used).collect();
            let (_, median, _) = times.select_nth_unstable(MAX_KEPT / 2);
            let oldest = *median;
            recent.retain(|_, (_, used)| *used > oldest);
        }
        self.now += 1;
        recent.insert(inode, (fd, self.now));
    }

    /// A call has failed with `ESTALE`. The guest's kernel looks the name up and repeats the call, but only once: what it finds must stay reachable.
    pub(super) fn expect_retry(&mut self, now: Instant) {
        self.stale.get_or_insert((now, VecDeque::new())).0 = now;
    }

    /// Ends that after a while. `has_lost_names`: others have deleted or renamed something.
    pub(super) fn expire(&mut self, has_lost_names: bool, now: Instant) {
        if self.stale.take_if(|(since, _)| now.duration_since(*since) > RETRY).is_some() {
            self.unlinked.clear();
        }
        if has_lost_names {
            self.files.clear();
        }
    }

    pub(super) fn expects_retry(&self) -> bool {
        self.stale.is_some()
    }

    /// The guest has removed a name of this inode.
    pub(super) fn remove(&mut self, inode: &Inode) {
        self.files.remove(inode);
        self.stale.iter_mut().for_each(|(_, pinned)| pinned.retain(|(other, _)| other != inode));
    }

    /// Keeps an inode that is about to lose a name for as long as a retry is expected.
    pub(super) fn pin_unlinked(&mut self, inode: Inode, fd: Arc<OwnedFd>) {
        if self.expects_retry() {
            self.unlinked.push_front((inode, fd));
            self.unlinked.truncate(MAX_PINNED);
        }
    }

    /// Closes the descriptors on other devices.
    pub(super) fn keep_only(&mut self, devices: &[u64]) {
        for recent in [&mut self.files, &mut self.folders, &mut self.others] {
            recent.retain(|inode, _| devices.contains(&inode.device));
        }
    }

    /// Each with its device.
    pub(super) fn folders<T: FromIterator<(u64, Arc<OwnedFd>)>>(&self) -> T {
        self.folders.iter().map(|(inode, (folder, _))| (inode.device, folder.clone())).collect()
    }
}
