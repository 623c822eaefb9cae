//! Home's check that a group is alone with a file, before it is [guarded](super::guards).

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mosix_sys::{fd_table, procfs};
use rustix::fs::OFlags;

use super::calls::Calls;
use super::guards::{Claimant, Excludes};
use super::rights::assume_root;
use super::rivals::is_shim;
use super::service::Held;
use crate::lock;
use crate::sys;
use crate::trees::openers::{FileId, Opener, id_of, openers};

/// The waits for other guests to give up their deferred closes, which a new writer has revoked.
const REVOCATION_PAUSES_MS: &[u64] = &[10, 30, 100];

impl Held {
    /// Sets what is called, with that call in words, when another process waits to open a file that the group has mapped: the group must then come home. It is called
    /// again from time to time, and must not block.
    pub fn on_opener(&self, callback: impl Fn(String) + Send + Sync + 'static) {
        self.guards.on_opener(Arc::new(callback));
    }

    /// Whether the group has a file mapped that no other group may open, not even one that is split off from it.
    pub fn has_exclusive_mappings(&self) -> bool {
        self.guards.excludes_all()
    }

    pub(super) fn connections(&self) -> Vec<Arc<Calls>> {
        lock(&self.connections).iter().filter_map(Weak::upgrade).collect()
    }

    /// Guards a file, unless others have it open. The error says who has.
    pub(super) fn claim(&self, file: &File, claimant: Claimant, excludes: Excludes) -> Result<(), String> {
        let failed = |error| format!("its home cannot keep others from opening it: {error}");
        let id = assume_root().and_then(|()| id_of(file)).map_err(failed)?;
        if self.guards.close(file.as_fd(), claimant, excludes).map_err(failed)? {
            return Ok(());
        }
        let writes = rustix::fs::fcntl_getfl(file).is_ok_and(|flags| flags & OFlags::ACCMODE != OFlags::RDONLY);
        let result = self.check_alone(file, id, excludes, if writes { REVOCATION_PAUSES_MS } else { &[] });
        self.guards.settle(id, claimant, excludes, result.is_ok());
        result
    }

    /// A lease is the kernel's own count, but fails for the group's other descriptions, too. Only then are all processes searched.
    fn check_alone(&self, file: &File, id: FileId, excludes: Excludes, pauses_ms: &[u64]) -> Result<(), String> {
        let Err(error) = try_lease(file, excludes) else { return Ok(()) };
        let conflicts: Vec<Opener> = openers(id).into_iter().filter(|opener| opener.writes || excludes == Excludes::All).collect();
        let mut descriptors = self.guards.descriptors(id);
        descriptors.extend(self.connections().iter().flat_map(|calls| calls.descriptors()));
        let this = std::process::id().cast_signed();
        let is_own = |opener: &Opener| match opener.fd {
            // It may have been closed since.
            Some(fd) if opener.pid == this => descriptors.contains(&fd) || procfs::inode_of(fd_table::own(), fd) != Some(id.1),
            _ => self.guards.is_own(opener.pid),
        };
        if let Some(other) = conflicts.iter().find(|opener| !is_own(opener)) {
            if let [pause, rest @ ..] = pauses_ms
                && conflicts.iter().all(|opener| is_own(opener) || !opener.writes && is_shim(opener.pid))
            {
                std::thread::sleep(Duration::from_millis(*pause));
                return self.check_alone(file, id, excludes, rest);
            }
            let name = procfs::text(other.pid, "comm").unwrap_or_default();
            return Err(format!("PID {} ({}) has it open{}", other.pid, name.trim_end(), if other.writes { " for writing" } else { "" }));
        }
        // The count may include a description that no visible process has: one in a message, of a loop device, or of another PID namespace.
        let is_explained = conflicts.len() > usize::from(excludes == Excludes::All) || error.raw_os_error() != Some(libc::EAGAIN);
        // Or what made the lease fail was closed during the search.
        if is_explained || try_lease(file, excludes).is_ok() { Ok(()) } else { Err("another process has it open".into()) }
    }
}

fn try_lease(file: &File, excludes: Excludes) -> std::io::Result<()> {
    if excludes == Excludes::All { sys::try_write_lease(file.as_fd()) } else { sys::try_read_lease(file.as_fd()) }
}
