//! Finds deleted files that a guest at home shares with other processes. It has the real files there, of which CRIU would make copies.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use mosix_protocol::shared_memory::Kind;
use mosix_sys::job_namespace::outsiders;
use mosix_sys::{fd_table, procfs};

use super::rivals::is_stub;
use crate::trees::openers::FileId;

const DELETED: &str = " (deleted)";

/// The name of a deleted file that these processes have open or mapped shared, with the PID of a process outside their PID namespace that has it, too.
#[must_use]
pub fn shared_deleted_file(pids: &[i32]) -> Option<(String, i32)> {
    let own: BTreeMap<FileId, String> = pids.iter().flat_map(|pid| deleted_files(*pid)).collect();
    if own.is_empty() {
        return None;
    }
    // A stub only keeps what its process had open when it left. CRIU runs in the guest's namespace.
    let namespace = |pid: &i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let guests = pids.iter().find_map(namespace);
    let shares = |pid: i32| Some((deleted_files(pid).iter().find_map(|(id, _)| own.get(id))?.clone(), pid)).filter(|_| !is_stub(pid));
    let outsider = || outsiders::uses(own.keys().copied()).iter().find_map(|used| Some((own.get(&used.file)?.clone(), used.outer_pid)));
    procfs::pids().unwrap_or_default().into_iter().filter(|pid| namespace(pid) != guests).find_map(shares).or_else(outsider)
}

fn deleted_files(pid: i32) -> Vec<(FileId, String)> {
    let maps = procfs::text(pid, "maps").unwrap_or_default();
    let mapped =
        maps.lines().filter(|line| line.ends_with(DELETED)).filter_map(procfs::MapEntry::parse).filter(|mapping| mapping.is_shared());
    // These stay at home, and are not copied.
    let mapped = mapped.filter(|mapping| !mapping.is_writable() || Kind::of_mapping(mapping.name, mapping.addresses()).is_none());
    let tid = fd_table::owner(pid);
    let open = procfs::fds(tid).unwrap_or_default().into_iter().map(|fd| format!("/proc/{tid}/fd/{fd}"));
    let deleted = |link: String| {
        let name = std::fs::read_link(&link).ok()?.to_string_lossy().strip_suffix(DELETED)?.to_owned();
        // Anonymous memory never had a name by which others could have opened it. The shim opens it to copy it.
        let is_memory = name.starts_with("/memfd:") || name == "/dev/zero";
        let found = std::fs::metadata(&link).ok().filter(|found| found.is_file() && found.nlink() == 0 && !is_memory)?;
        Some(((found.dev(), found.ino()), name))
    };
    open.chain(mapped.map(|mapping| mapping.link(pid))).filter_map(deleted).collect()
}
