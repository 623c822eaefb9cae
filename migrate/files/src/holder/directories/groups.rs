//! The supplementary groups of root's processes that have become another user. FUSE requests name only the user and the primary group, so the
//! guest's end reads the others from `/proc`, and tells home when they have changed.

use fuser::Request;
use mosix_sys::procfs;

use super::guest::Guest;
use super::job::Caller;
use crate::protocol::{NO_FILE, What};
use crate::trees::groups::MAX_GROUPS;
use crate::trees::protocol::Call;

impl Guest {
    /// Returns `caller` when home knows its groups.
    pub(super) fn announce_groups(&self, request: &Request, caller: Caller) -> Caller {
        let user = caller.user;
        if !self.trusts(caller)
            && let job = self.job(caller.job)
            && let Some(groups) = groups_of(request.pid()).filter(|groups| *groups != job.groups.of(user))
            && job.shared().home.ask(NO_FILE, &What::Tree(user, Box::new(Call::Groups(groups.clone())))).is_ok()
        {
            job.groups.set(user, groups);
        }
        caller
    }
}

fn groups_of(tid: u32) -> Option<Vec<u32>> {
    let status = procfs::text(tid, "status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("Groups:"))?;
    line.split_ascii_whitespace().take(MAX_GROUPS).map(|id| id.parse().ok()).collect()
}
