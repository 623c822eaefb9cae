//! As whom home makes the guest's calls: with the rights that its processes have at home.
//!
//! The guest's node says which user makes a call, and home believes it only as far as the processes that left home had these rights. What runs there as
//! somebody else (CRIU while it restores the guest, or a program with the set-user-ID bit) acts with the rights of the group's first process.
//!
//! Root's processes can change their user, so the guest's kernel caches no names for them. That costs some µs per lookup.

use std::cell::RefCell;
use std::hash::{Hash, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::process::{Gid, Uid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::trees::protocol::User;

/// User and groups for one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Identity {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl Identity {
    /// Whether it may change the permissions of a file with this owner.
    pub(super) fn owns(&self, owner: u32) -> bool {
        self.uid == 0 || self.uid == owner
    }
}

/// The users and groups that a process may act as.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Credentials {
    uids: Vec<u32>,
    gids: Vec<u32>,
    groups: Vec<u32>,
}

/// What the processes of a group may do at home.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rights(Vec<Credentials>, Option<Root>);

/// The root directory of a container.
#[derive(Debug, Clone)]
struct Root(Arc<OwnedFd>);

impl PartialEq for Root {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Root {}

impl Hash for Root {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

impl Rights {
    /// Of these processes, or of their stubs, which keep them.
    ///
    /// # Errors
    /// None of them is there any more.
    pub fn of(pids: &[i32]) -> io::Result<Self> {
        let mut all: Vec<Credentials> = Vec::new();
        for pid in pids {
            let status = mosix_sys::procfs::text(pid.cast_unsigned(), "status").unwrap_or_default();
            all.extend(credentials(&status).filter(|found| !all.contains(found)));
        }
        // Without the root directory of a living member, a container would get home's.
        let with_root = |pid: &i32| {
            let is_in_container = mosix_sys::container::differs(*pid, "mnt");
            let root = rustix::fs::open(format!("/proc/{pid}/root"), DIRECTORY, Mode::empty()).ok()?;
            Some(is_in_container.then(|| Root(Arc::new(root))))
        };
        let root = pids.iter().find_map(with_root).filter(|_| !all.is_empty());
        root.map(|root| Self(all, root)).ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
    }

    /// Opens the top of a served tree.
    pub(super) fn open_directory(&self, path: &Path) -> rustix::io::Result<OwnedFd> {
        match &self.1 {
            None => rustix::fs::open(path, DIRECTORY, Mode::empty()),
            Some(Root(root)) => rustix::fs::openat2(root, path, DIRECTORY, Mode::empty(), ResolveFlags::IN_ROOT),
        }
    }

    /// As whom to act for this user, who claims these supplementary groups.
    pub(super) fn identity(&self, user: User, groups: Vec<u32>) -> Identity {
        let has = |ids: &[u32], id: u32| ids.contains(&id);
        let known = self.0.iter().find(|known| has(&known.uids, user.uid));
        if known.is_none() && self.0.iter().any(|known| has(&known.uids, 0)) {
            // Root may become anybody.
            return Identity { uid: user.uid, gid: user.gid, groups };
        }
        let Some(own) = known.or(self.0.first()) else { return Identity { uid: NOBODY, gid: NOBODY, groups: Vec::new() } };
        let (uid, is_root) = if known.is_some() { (user.uid, user.uid == 0) } else { (first(&own.uids), false) };
        let may_have_group = is_root || has(&own.gids, user.gid) || has(&own.groups, user.gid);
        let gid = if known.is_some() && may_have_group { user.gid } else { first(&own.gids) };
        Identity { uid, gid, groups: own.groups.clone() }
    }
}

const NOBODY: u32 = 65534;
const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The effective one.
fn first(ids: &[u32]) -> u32 {
    ids.get(1).or(ids.first()).copied().unwrap_or(NOBODY)
}

/// From `/proc/PID/status`.
fn credentials(status: &str) -> Option<Credentials> {
    let ids = |name: &str| -> Option<Vec<u32>> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_ascii_whitespace().map(|id| id.parse().ok()).collect()
    };
    Some(Credentials { uids: ids("Uid:")?, gids: ids("Gid:")?, groups: ids("Groups:")? })
}

thread_local! {
    static ACTS_AS: RefCell<Option<Identity>> = const { RefCell::new(None) };
}

/// Has the calling thread act as this user from now on. Its real and saved user stay root, so that it can change again, and nobody else can signal it.
///
/// # Errors
/// The thread is not root's.
pub(super) fn assume(identity: &Identity) -> io::Result<()> {
    if ACTS_AS.with_borrow(|now| now.as_ref() == Some(identity)) {
        return Ok(());
    }
    ACTS_AS.set(None);
    let groups: Vec<Gid> = identity.groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_res_uid(None::<Uid>, Uid::ROOT, None::<Uid>)?;
    set_thread_groups(&groups)?;
    set_thread_res_gid(None::<Gid>, Gid::from_raw(identity.gid), None::<Gid>)?;
    // Without user 0 the kernel takes all capabilities away, those over quotas and reserved space, too.
    set_thread_res_uid(None::<Uid>, Uid::from_raw(identity.uid), None::<Uid>)?;
    // No call of a guest takes a lease. Home does, to find the writers of other users' files.
    let mut sets = capabilities(None)?;
    sets.effective |= sets.permitted & CapabilitySet::LEASE;
    set_capabilities(None, sets)?;
    ACTS_AS.set(Some(identity.clone()));
    Ok(())
}

/// The same as root, for files that the group has open already.
pub(super) fn assume_root() -> io::Result<()> {
    assume(&Identity { uid: 0, gid: 0, groups: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(uids: [u32; 4], gids: [u32; 4], groups: &str) -> Rights {
        let four = |ids: [u32; 4]| ids.map(|id| id.to_string()).join("\t");
        Rights(vec![credentials(&format!("Name:\tx\nUid:\t{}\nGid:\t{}\nGroups:\t{groups} \n", four(uids), four(gids))).unwrap()], None)
    }

    #[test]
    fn nobody_gets_more_than_at_home() {
        let anna = rights([1000; 4], [100; 4], "100 27");
        let as_anna = |gid| Identity { uid: 1000, gid, groups: vec![100, 27] };
        assert_eq!(anna.identity(User { uid: 1000, gid: 100 }, Vec::new()), as_anna(100));
        assert_eq!(anna.identity(User { uid: 1000, gid: 27 }, Vec::new()), as_anna(27), "newgrp(1)");
        assert_eq!(anna.identity(User { uid: 1000, gid: 0 }, Vec::new()), as_anna(100));
        assert_eq!(anna.identity(User { uid: 0, gid: 0 }, Vec::new()), as_anna(100), "CRIU, or sudo(8)");
        assert_eq!(anna.identity(User { uid: 1001, gid: 27 }, Vec::new()), as_anna(100));
    }

    #[test]
    fn root_may_be_anybody() {
        let root = rights([0; 4], [0; 4], "0");
        assert_eq!(root.identity(User { uid: 0, gid: 5 }, Vec::new()), Identity { uid: 0, gid: 5, groups: vec![0] });
        assert_eq!(root.identity(User { uid: 7, gid: 8 }, Vec::new()), Identity { uid: 7, gid: 8, groups: vec![] });
    }
}
