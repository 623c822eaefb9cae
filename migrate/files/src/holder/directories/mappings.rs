//! The guest's end of shared mappings of files in home's trees. Each needs a claim on the file, which home [guards](crate::home::directories::guards) until the guest has closed
//! and unmapped it. The agent asks for one by reading an extended attribute, whose value is [`GRANTED`] or the reason for the refusal.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use mosix_sys::procfs;
use mosix_sys::programs::{JVM_COUNTERS, SQLITE_INDEX};
use rustix::fs::OFlags;

use super::guest::Guest;
use super::job::Caller;
use crate::environment::JobId;
use crate::lock;
use crate::trees::openers::is_written;
use crate::trees::protocol::{Call, Value};

pub(super) const CLAIM_TO_READ: &str = "trusted.mosix.claim.read";
pub(super) const CLAIM_TO_WRITE: &str = "trusted.mosix.claim.write";
pub(super) const GRANTED: &str = "granted";
const MAX_REASON_BYTES: usize = 1024;

/// Asks home whether the guest may map this file of a served tree with `MAP_SHARED`. If so, home keeps others from opening it; if not, the guest must go home
/// first. Waits for home. The caller must be root, and no process of the guest: then closing `file`, a duplicate of the guest's descriptor, releases none of
/// the guest's locks.
///
/// # Errors
/// The file is in no served tree.
pub fn claim_mapping(file: BorrowedFd<'_>, is_writable: bool) -> io::Result<bool> {
    // mprotect(2) can make the mapping writable.
    let is_writable = is_writable || rustix::fs::fcntl_getfl(file)? & OFlags::ACCMODE != OFlags::RDONLY;
    let mut value = [0; MAX_REASON_BYTES];
    let length = rustix::fs::fgetxattr(file, attribute(is_writable), &mut value[..])?;
    Ok(&value[..length] == GRANTED.as_bytes())
}

/// Claims all shared mappings that these processes, which have been restored and do not run yet, have in the served trees with this device number.
///
/// # Errors
/// Home refuses one; the message names the file and the reason.
pub fn claim_mappings_of(pids: &[i32], device: u64) -> io::Result<()> {
    let mut claimed = BTreeSet::new();
    for pid in pids {
        let maps = procfs::text(pid, "maps")?;
        for mapping in procfs::maps(&maps).filter(|mapping| mapping.is_shared() && mapping.device() == Some(device)) {
            let link = mapping.link(*pid);
            let is_writable = is_written(&link).unwrap_or(true);
            if !claimed.insert((mapping.inode(), is_writable)) {
                continue;
            }
            let mut value = [0; MAX_REASON_BYTES];
            let length = rustix::fs::getxattr(&link, attribute(is_writable), &mut value[..])?;
            if &value[..length] != GRANTED.as_bytes() {
                let (path, why) = (std::fs::read_link(&link)?, String::from_utf8_lossy(&value[..length]));
                return Err(io::Error::other(format!("cannot map {} shared on another node: {why}", path.display())));
            }
        }
    }
    Ok(())
}

/// Whether the file at this path is in a served tree, and home does not confirm that only the guest has it open.
pub(super) fn is_open_elsewhere(path: &str) -> bool {
    let mut value = [0; MAX_REASON_BYTES];
    rustix::fs::getxattr(path, CLAIM_TO_WRITE, &mut value[..]).is_ok_and(|length| length > 0 && &value[..length] != GRANTED.as_bytes())
}

fn attribute(is_writable: bool) -> &'static str {
    if is_writable { CLAIM_TO_WRITE } else { CLAIM_TO_READ }
}

/// Whether a file holds a JVM's performance counters. Each JVM opens those of all others when it starts; only monitors such as `jstat` read them.
pub(crate) fn is_for_monitors(path: &[u8]) -> bool {
    let mut parts = path.rsplit(|byte| *byte == b'/');
    parts.next().is_some_and(|name| name.iter().all(u8::is_ascii_digit))
        && parts.next().is_some_and(|folder| folder.starts_with(JVM_COUNTERS.as_bytes()))
}

/// Whether a file is the index of an SQLite database in WAL mode. SQLite maps it while it has a write lock on it, which cannot come home if others have the
/// file open. So home does not grant that lock, but fetches the guest, which waits in the call meanwhile.
pub(crate) fn is_mapped_under_lock(path: &[u8]) -> bool {
    path.ends_with(SQLITE_INDEX.as_bytes())
}

impl Guest {
    /// Whether home answers a lock of this kind by fetching the guest.
    pub(super) fn is_fetched_for(&self, node: u64, kind: i32) -> bool {
        kind == libc::F_WRLCK && self.place(node, None).is_ok_and(|place| is_mapped_under_lock(&place.path))
    }

    /// Calls `then` when home has all stores through mappings of a file, which the calling request may have locked.
    pub(super) fn write_back_then(self: &Arc<Self>, node: u64, then: impl FnOnce() + Send + 'static) {
        let is_mapped = lock(&self.names).is_mapped(node);
        if is_mapped { self.forget_contents_then(node, then) } else { then() }
    }

    /// Asks home for a claim on an open file. When it is granted, the kernel has dropped what others have changed before.
    pub(super) fn claim_then(
        self: &Arc<Self>,
        job: JobId,
        node: u64,
        is_writable: bool,
        then: impl FnOnce(Result<(), String>) + Send + 'static,
    ) {
        let handles: Vec<(u64, u64)> = self.handles_of(job).into_iter().filter(|(_, other)| *other == node).collect();
        let Some((handle, path)) = handles.iter().max().and_then(|(handle, _)| Some((*handle, self.place(node, None).ok()?.path))) else {
            return then(Err("the file is not open".into()));
        };
        if is_for_monitors(&path) {
            return then(Ok(()));
        }
        self.revoke_deferral(node);
        if is_writable {
            lock(&self.names).map(node);
            self.drop_attributes(node);
        }
        let guest = self.clone();
        self.when_open(handle, move || {
            let after = lock(&guest.names).acknowledged();
            // Home takes the two in this order.
            guest.adopt_then(job, handles, || ());
            guest.call(Caller::nobody(job), Call::Claim { handle, is_writable, after }, |guest, _, result| match result {
                Ok(Value::News(news)) => guest.apply(news, Box::new(|| then(Ok(())))),
                result => then(Err(refusal(result))),
            });
        });
    }
}

/// Home's answer in words, if it is not the expected one.
pub(super) fn refusal(result: Result<Value, fuser::Errno>) -> String {
    match result {
        Ok(Value::Refused(why)) => why,
        result => io::Error::from_raw_os_error(result.err().map_or(libc::EIO, |error| error.code())).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_counters_of_a_jvm_need_no_guard() {
        assert!(is_for_monitors(b"/tmp/hsperfdata_anna/4711"));
        assert!(
            !is_for_monitors(b"/tmp/hsperfdata_anna/table") && !is_for_monitors(b"/tmp/hsperfdata_anna/a/1") && !is_for_monitors(b"/tmp/1")
        );
    }
}
