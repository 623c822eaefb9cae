//! The supplementary groups of root's processes that have become another user. FUSE requests name only the user and the primary group, so the
//! guest's end reads the others from `/proc`, and tells home when they have changed.

use std::collections::HashMap;
use std::sync::Mutex;

use fuser::Request;
use mosix_sys::procfs;

use super::guest::{Guest, user_of};
use super::protocol::{Call, REOPENS, User};
use crate::home::lock;
use crate::protocol::{NO_FILE, What};

/// Maximum number of users with groups, and of the groups of one. Others have none.
const MAX_USERS: usize = 1024;
const MAX_GROUPS: usize = 1024;

/// By user and primary group.
#[derive(Debug, Default)]
pub(super) struct Groups(Mutex<HashMap<(u32, u32), Vec<u32>>>);

impl Groups {
    pub(super) fn of(&self, user: User) -> Vec<u32> {
        lock(&self.0).get(&(user.uid, user.gid)).cloned().unwrap_or_default()
    }

    pub(super) fn set(&self, user: User, mut groups: Vec<u32>) {
        let mut all = lock(&self.0);
        if all.len() < MAX_USERS || all.contains_key(&(user.uid, user.gid)) {
            groups.truncate(MAX_GROUPS);
            all.insert((user.uid, user.gid), groups);
        }
    }
}

impl Guest {
    /// The user who makes a request. Home knows the caller's groups when this returns.
    pub(super) fn user(&self, request: &Request) -> User {
        let user = user_of(request);
        if !self.trusts(user)
            && self.home_can(REOPENS)
            && let Some(groups) = groups_of(request.pid()).filter(|groups| *groups != self.groups.of(user))
            && self.shared.home.ask(NO_FILE, &What::Tree(user, Box::new(Call::Groups(groups.clone())))).is_ok()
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
