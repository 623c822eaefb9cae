//! The guest's end of a move with locks on files in home's trees: tells home which descriptor has which lock ([`homecoming`](crate::home::directories::homecoming)).
//!
//! A deleted file that another process has open counts as locked: CRIU would give the guest a copy, so it can only go home, where it gets home's description.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use mosix_protocol::local::MoveError;
use mosix_sys::procfs;
use serde::{Deserialize, Serialize};

use super::attributes::LOCKED;
use super::guest::Guest;
use super::job::Caller;
use super::mappings::{is_open_elsewhere, refusal};
use crate::environment::JobId;
use crate::holder::mapped_locks::{ONLY_MAPPED, mapped_files};
use crate::lock;
use crate::lock_ranges::Ranges;
use crate::protocol::{Lock, Owner};
use crate::sys;
use crate::trees::protocol::{Call, LockedDescriptor, MAX_HANDED_LOCKS, Value};

/// A descriptor of a file on which the guest has a lock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Descriptor {
    pid: i32,
    fd: i32,
    handle: u64,
}

/// The processes and numbers of all such descriptors.
fn locked(pids: &[i32]) -> impl Iterator<Item = (i32, i32)> {
    let all = pids.iter().flat_map(|pid| procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| (*pid, fd)));
    all.filter(|(pid, fd)| has_lock(&link(*pid, *fd)) || is_deleted_and_shared(&link(*pid, *fd)))
}

fn has_lock(link: &str) -> bool {
    // The kernel says of a handle on a process that each attribute is there, and empty.
    rustix::fs::getxattr(link, LOCKED, &mut [0u8; 1]).is_ok_and(|length| length > 0)
}

fn is_deleted_and_shared(link: &str) -> bool {
    std::fs::metadata(link).is_ok_and(|found| found.is_file() && found.nlink() == 0) && is_open_elsewhere(link)
}

fn link(pid: i32, fd: i32) -> String {
    format!("/proc/{pid}/fd/{fd}")
}

/// A file of a served tree on which one of these processes has a lock, or which is deleted and shared, in words. The lock would end if they moved on: home has
/// it for this node.
pub fn locked_file(pids: &[i32]) -> Option<String> {
    let file = locked(pids).map(|(pid, fd)| link(pid, fd)).next().or_else(|| locked_mapping(pids))?;
    Some(std::fs::read_link(&file).map_or(file, |path| path.display().to_string()))
}

/// A link to a locked file of a served tree that one of these processes has mapped.
pub(crate) fn locked_mapping(pids: &[i32]) -> Option<String> {
    pids.iter().flat_map(|pid| mapped_files(*pid)).map(|(_, link)| link).find(|link| has_lock(link))
}

/// The descriptors of locked files in these frozen processes. The caller must not be the server.
pub(crate) fn locked_descriptors(pids: &[i32]) -> io::Result<Vec<Descriptor>> {
    let mut found = Vec::new();
    for (pid, fd) in locked(pids) {
        match sys::handle_at_home(mosix_sys::sys::fd_of(pid, fd)?.as_fd()) {
            Ok(handle) => found.push(Descriptor { pid, fd, handle }),
            // A mere path has no locks.
            Err(error) if error.raw_os_error() == Some(libc::EBADF) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

impl Guest {
    /// Asks home to give the locks of these descriptors to the guest's copy. `is_mapped`: a mapping could hold a further lock.
    pub(crate) fn hand_over_then(
        self: &Arc<Self>,
        job: JobId,
        descriptors: &[Descriptor],
        is_mapped: bool,
        then: impl FnOnce(Result<(), MoveError>) + Send + 'static,
    ) {
        if is_mapped && self.has_lock_without(job, descriptors) {
            return then(Err(MoveError::failed(ONLY_MAPPED)));
        }
        if descriptors.is_empty() {
            return then(Ok(()));
        }
        let all: Option<Vec<LockedDescriptor>> = descriptors.iter().map(|descriptor| self.with_locks(job, *descriptor)).collect();
        let fits = |all: &Vec<LockedDescriptor>| all.iter().map(|one| one.locks.len() + 1).sum::<usize>() <= MAX_HANDED_LOCKS;
        let Some(all) = all.filter(fits) else {
            return then(Err(MoveError::transient("the process has too many locks to migrate; try again")));
        };
        self.call(Caller::nobody(job), Call::HandOver(all), |_, _, result| {
            then(match result {
                Ok(Value::Nothing) => Ok(()),
                Ok(Value::Unmovable(error)) => Err(error),
                result => Err(MoveError::failed(refusal(result))),
            });
        });
    }

    /// Whether a description has a lock, but none of these descriptors.
    fn has_lock_without(&self, job: JobId, descriptors: &[Descriptor]) -> bool {
        let is_missing = |handle: u64| descriptors.iter().all(|descriptor| descriptor.handle != handle);
        let is_held = |ranges: &Option<Ranges>| !ranges.as_ref().is_some_and(Ranges::is_empty);
        lock(&self.locks).iter().any(|((own, _, handle, owner), ranges)| {
            *own == job && !matches!(owner, Owner::Process(_)) && is_held(ranges) && is_missing(*handle)
        })
    }

    /// `None`: they are not all known.
    fn with_locks(&self, job: JobId, Descriptor { pid, fd, handle }: Descriptor) -> Option<LockedDescriptor> {
        let node = lock(&self.files).get(&handle)?.node;
        let (held, mut locks) = (lock(&self.locks), Vec::<Lock>::new());
        for (handle, owner) in [(0, Owner::Process(pid)), (handle, Owner::Description), (handle, Owner::Flock)] {
            if let Some(ranges) = held.get(&(job, node, handle, owner)) {
                locks.extend(ranges.as_ref()?.locks(owner));
            }
        }
        Some(LockedDescriptor { pid, fd, handle, locks })
    }
}
