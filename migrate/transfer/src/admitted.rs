//! The privileges that a process may have when its images come from a node whose role is restricted.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::path::Path;

use anyhow::{Result, ensure};
use mosix_api::stored::cluster::Ids;
use mosix_criu::images::credentials::{Credentials, of_all_threads};
use mosix_protocol::local::{Cause, MoveError};
use mosix_sys::procfs;
use nix::unistd::{Gid, Uid, User, getgrouplist};

/// What was admitted. Its constructors may wait for a name service.
#[derive(Debug, Clone)]
pub struct Admitted {
    uids: BTreeSet<u32>,
    gids: BTreeSet<u32>,
    /// A group that is in all of these is admitted, too.
    ranges: Vec<Ids>,
    capabilities: u64,
}

impl Admitted {
    /// A process of this user without capabilities. It may have the groups that the user has on this node, and those within all `roles`.
    pub fn user(uid: u32, roles: Vec<Ids>) -> Self {
        let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
        let groups = user.and_then(|user| getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()).unwrap_or_default();
        Self { uids: [uid].into(), gids: groups.into_iter().map(Gid::as_raw).collect(), ranges: roles, capabilities: 0 }
    }

    /// A process that returns with no more than these stubs have kept since it left.
    pub fn stubs(pids: impl IntoIterator<Item = i32>) -> Self {
        let mut all = Self { uids: BTreeSet::new(), gids: BTreeSet::new(), ranges: Vec::new(), capabilities: 0 };
        for status in pids.into_iter().filter_map(|pid| procfs::leader_text(pid, "status").ok()) {
            let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default());
            all.uids.extend(ids("Uid"));
            all.gids.extend(ids("Gid").chain(ids("Groups")));
            all.capabilities |= procfs::hex(&status, "CapPrm").unwrap_or(0);
        }
        all
    }

    /// Whether root is admitted, who may become anybody.
    pub fn is_root(&self) -> bool {
        self.uids.contains(&0)
    }

    /// Checks CRIU's images before CRIU reads them.
    ///
    /// # Errors
    /// A thread has more, or the images cannot be read.
    pub fn check_images(&self, dir: &Path) -> Result<()> {
        of_all_threads(dir)?.iter().try_for_each(|thread| self.check(thread))
    }

    /// Checks one thread.
    ///
    /// # Errors
    /// It has more.
    pub fn check(&self, thread: &Credentials) -> Result<()> {
        let has_group = |gid: u32| self.gids.contains(&gid) || !self.ranges.is_empty() && self.ranges.iter().all(|ids| ids.contains(gid));
        let user = thread.uids.iter().find(|uid| !self.uids.contains(uid)).map(|uid| format!("user ID {uid}"));
        let lacks = |gid| format!("group {gid}, which its user lacks on the destination: add the user to that group there");
        let group = thread.gids.iter().find(|gid| !has_group(**gid)).map(lacks);
        let more = thread.capabilities & !self.capabilities;
        let excess = user.or(group).or((more != 0).then(|| format!("capabilities ({more:#x})"))).filter(|_| !self.is_root());
        ensure!(excess.is_none(), refusal(&format!("the process has {}", excess.unwrap_or_default())));
        Ok(())
    }
}

/// The error for something that a process has, and that the roles do not admit.
pub fn refusal(what: &str) -> MoveError {
    MoveError::new(Cause::Unfit, format!("the roles of the nodes do not admit it: {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_has_one_user_no_capabilities_and_groups_within_all_roles() {
        let admitted = Admitted::user(4242, ["1000-".parse().unwrap(), "1-5000".parse().unwrap()].into());
        let why = |uids: &[u32], gids: &[u32], capabilities| {
            admitted
                .check(&Credentials::new(uids.into(), gids.into(), capabilities))
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        assert_eq!(why(&[4242; 4], &[4242, 1000], 0), "");
        assert!(why(&[4242, 0], &[4242], 0).contains("user ID 0") && why(&[4243], &[4242], 0).contains("user ID 4243"));
        assert!(why(&[4242], &[4242, 6], 0).contains("group 6") && why(&[4242], &[5001], 0).contains("group 5001"));
        assert!(why(&[4242], &[4242], 1).contains("capabilities"));
    }
}
