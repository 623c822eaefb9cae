//! The supplementary groups of root's processes that have become another user. FUSE requests name only the user and the primary group, so the
//! guest's end reads the others from `/proc`, and tells home when they have changed.

use fuser::Request;
use mosix_sys::procfs;

use super::guest::{Guest, user_of};
use crate::protocol::{NO_FILE, What};
use crate::trees::groups::MAX_GROUPS;
use crate::trees::protocol::{Call, REOPENS, User};

impl Guest {
    /// The user who makes a request. Home knows the caller's groups when this returns.
    pub(super) fn user(&self, request: &Request) -> User {
        let user = user_of(request);
        if !self.trusts(user)
            && self.home_can(REOPENS)
            && let Some(groups) = groups_of(request.pid()).filter(|groups| *groups != self.groups.of(user))
            && self.shared().home.ask(NO_FILE, &What::Tree(user, Box::new(Call::Groups(groups.clone())))).is_ok()
        {
            self.groups.set(user, groups);
        }
        user
    }
}

fn groups_of(tid: u32) -> Option<Vec<u32>> {
    let status = procfs::text(tid, "status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("Groups:"))?;
    line.split_ascii_whitespace().take(MAX_GROUPS).map(|id| id.parse().ok()).collect()
}
