//! The supplementary groups of a guest's users, as both ends know them.

use std::collections::HashMap;
use std::sync::Mutex;

use super::protocol::User;
use crate::lock;

/// Maximum number of users with groups, and of the groups of one. Others have none.
const MAX_USERS: usize = 1024;
pub(crate) const MAX_GROUPS: usize = 1024;

/// By user and primary group.
#[derive(Debug, Default)]
pub(crate) struct Groups(Mutex<HashMap<(u32, u32), Vec<u32>>>);

impl Groups {
    pub(crate) fn of(&self, user: User) -> Vec<u32> {
        lock(&self.0).get(&(user.uid, user.gid)).cloned().unwrap_or_default()
    }

    pub(crate) fn set(&self, user: User, mut groups: Vec<u32>) {
        let mut all = lock(&self.0);
        if all.len() < MAX_USERS || all.contains_key(&(user.uid, user.gid)) {
            groups.truncate(MAX_GROUPS);
            all.insert((user.uid, user.gid), groups);
        }
    }
}
