//! Which of the guest's processes have a served file in their memory.

use mosix_sys::procfs::{self, MapEntry};

use super::shared_descriptors::handles::name_of;
use crate::trees::openers::all_pids;

/// Whether a process has mapped the file so that what it writes there goes to the file.
pub(crate) fn writes_to(pid: i32, node: u16) -> bool {
    has_mapping(pid, |entry| entry.writes_to_file() && leads_to(entry.name, node))
}

/// Whether a process has mapped the file at all.
pub(crate) fn has_mapped(pid: i32, node: u16) -> bool {
    has_mapping(pid, |entry| leads_to(entry.name, node))
}

/// Whether a process has mapped the file with this inode number so that what it writes there goes to the file. One of another file system costs time only.
pub(crate) fn shares(pid: i32, inode: u64) -> bool {
    has_mapping(pid, |entry| entry.writes_to_file() && entry.inode() == Some(inode))
}

/// Whether this is so for any process.
pub(crate) fn anybody(is_so: impl Fn(i32) -> bool) -> bool {
    all_pids().any(is_so)
}

fn has_mapping(pid: i32, is_wanted: impl Fn(MapEntry<'_>) -> bool) -> bool {
    !is_in_execve(pid) && procfs::maps(&procfs::text(pid, "maps").unwrap_or_default()).any(is_wanted)
}

/// Whether execve(2) has dropped the old program of a process, and has not mapped the new one.
///
/// The process closes its `O_CLOEXEC` descriptors in this state, and so may be waiting for this server. Linux 6.18 holds a lock meanwhile that
/// kcmp(2) and most of `/proc/PID` need, but not `status` and `fdinfo`.
#[must_use]
pub fn is_in_execve(pid: i32) -> bool {
    let status = procfs::text(pid, "status").unwrap_or_default();
    ["VmExe", "VmLib"].iter().all(|name| procfs::number::<u64>(&status, name) == Some(0))
}

/// The file system is in no folder, so its files are right below the root. A file of that name elsewhere costs time only.
fn leads_to(path: &str, node: u16) -> bool {
    path.rsplit_once('/').is_some_and(|(_, name)| name == name_of(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_to_one_file() {
        let path = "/mosix-home-file-3";
        assert!(leads_to(path, 3) && !leads_to(path, 33) && !leads_to(path, 1));
        assert!(!leads_to("", 3));
    }
}
