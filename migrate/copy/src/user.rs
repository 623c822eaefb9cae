//! File access with the permissions of a job, so that links in its directories give its user no further access.

use std::ffi::CString;

use anyhow::{Context, Result};
use rustix::process::geteuid;
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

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
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                self.assume().with_context(|| format!("cannot act as user {}", self.uid))?;
                work()
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// The real and saved IDs stay root's, or the user could send signals to the process.
    fn assume(&self) -> rustix::io::Result<()> {
        set_thread_groups(&self.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_res_gid(None::<Gid>, Gid::from_raw(self.gid), None::<Gid>)?;
        set_thread_res_uid(None::<Uid>, Uid::from_raw(self.uid), None::<Uid>)
    }
}

fn listed_groups(uid: u32) -> Option<Vec<u32>> {
    let user = nix::unistd::User::from_uid(uid.into()).ok()??;
    let groups = nix::unistd::getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()?;
    Some(groups.into_iter().map(nix::unistd::Gid::as_raw).collect())
}
