//! File access with the permissions of a job, so that links in its directories give its user no further access.

use std::ffi::CString;

use anyhow::{Context, Result};
use rustix::process::geteuid;

/// The credentials of a job.
#[derive(Debug, Clone)]
pub struct User {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl User {
    /// Without `groups`, the supplementary groups are those of the user database.
    pub fn new((uid, gid): (u32, u32), groups: Option<&[u32]>) -> Self {
        let groups = groups.map(<[u32]>::to_vec).or_else(|| listed_groups(uid)).unwrap_or_default();
        Self { uid, gid, groups }
    }

    /// Runs `work` on a thread with these credentials. A caller other than root keeps its own.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        if !geteuid().is_root() {
            return work();
        }
        mosix_sys::user::run_as((self.uid, self.gid), &self.groups, work).with_context(|| format!("cannot act as user {}", self.uid))?
    }
}

fn listed_groups(uid: u32) -> Option<Vec<u32>> {
    let user = nix::unistd::User::from_uid(uid.into()).ok()??;
    let groups = nix::unistd::getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()?;
    Some(groups.into_iter().map(nix::unistd::Gid::as_raw).collect())
}
