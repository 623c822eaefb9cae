//! Finds a lock of flock(2) that only a mapping holds: its descriptors are closed. CRIU does not see it, and it would end with the old mapping.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use mosix_sys::procfs;

use super::directories::mappings::is_for_monitors;

pub(crate) const ONLY_MAPPED: &str = "only a mapping holds the lock, so the process can move when it has unmapped the file";

/// Device and inode number, as the kernel prints them.
type Printed = (u64, u64);

/// The files that a process has mapped, each with a link to it. Programs and libraries of the system are left out, and so are a JVM's
/// counters: their lock only keeps JVMs of other PID namespaces from removing the file.
pub(crate) fn mapped_files(pid: i32) -> BTreeMap<Printed, String> {
    let maps = procfs::text(pid, "maps").unwrap_or_default();
    let files = procfs::maps(&maps).filter(|mapping| mapping.name.starts_with('/') && !mapping.name.starts_with("/usr/"));
    let files = files.filter(|mapping| !is_for_monitors(mapping.name.as_bytes()));
    files.filter_map(|mapping| Some(((mapping.device()?, mapping.inode()?), mapping.link(pid)))).collect()
}

/// PID and file of a line like `1: FLOCK  ADVISORY  WRITE 4711 fe:00:1234 0 EOF`.
fn flock(line: &str) -> Option<(i32, Printed)> {
    let [_, "FLOCK", _, _, pid, file, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else { return None };
    let [major, minor, inode] = file.split(':').collect::<Vec<_>>()[..] else { return None };
    let device = libc::makedev(u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
    Some((pid.parse().ok()?, (device, inode.parse().ok()?)))
}

/// Checks that each lock of this kernel that these processes have taken on a mapped file has a descriptor.
///
/// # Errors
/// The message names a file whose lock has none.
pub fn check_mapped_locks(pids: &[i32]) -> io::Result<()> {
    let mapped: BTreeMap<Printed, String> = pids.iter().flat_map(|pid| mapped_files(*pid)).collect();
    if mapped.is_empty() {
        return Ok(());
    }
    let all = std::fs::read_to_string("/proc/locks")?;
    let mut locks: BTreeSet<_> =
        all.lines().filter_map(flock).filter(|(pid, file)| pids.contains(pid) && mapped.contains_key(file)).collect();
    for pid in pids {
        for fd in if locks.is_empty() { Vec::new() } else { procfs::fds(pid).unwrap_or_default() } {
            let info = procfs::fdinfo(*pid, fd).unwrap_or_default();
            for held in info.lines().filter_map(|line| flock(line.strip_prefix("lock:")?)) {
                locks.remove(&held);
            }
        }
    }
    let Some(link) = locks.first().and_then(|(_, file)| mapped.get(file)) else { return Ok(()) };
    Err(io::Error::other(format!("cannot move the lock on {}: {ONLY_MAPPED}", std::fs::read_link(link)?.display())))
}
