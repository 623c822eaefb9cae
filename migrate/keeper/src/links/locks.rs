//! A job's file locks. Processes that wait for them would get them when the job is parked.

use std::collections::BTreeMap;

use anyhow::Result;
use mosix_eligibility::facts::Group;
use mosix_sys::procfs;

use super::Partner;

/// The kernel names no process for a wait of `F_OFD_SETLKW`. Such a wait counts only if the jobs are held, since that interrupts their own.
pub(super) fn waiters(group: &Group, is_held: bool) -> Result<Vec<Partner>> {
    let fds = group.members().flat_map(|member| &member.fds);
    let locked: BTreeMap<&str, &str> = fds.flat_map(|fd| fd.locks.iter().filter_map(|lock| Some((parse(lock)?.1, &*fd.link)))).collect();
    if locked.is_empty() {
        return Ok(Vec::new());
    }
    let table = std::fs::read_to_string("/proc/locks")?;
    let waits = table.lines().filter(|line| line.contains("->")).filter_map(parse).filter(|(pid, _)| *pid > 0 || is_held);
    Ok(waits.filter_map(|(pid, file)| Some(Partner::new(pid, "waits for the lock on", locked.get(file)?))).collect())
}

/// Whether a process has a POSIX lock on a file that it has also mapped, as SQLite and LMDB do.
pub(crate) fn has_mapped_lock(pid: i32) -> bool {
    let is_locked = |fd: &i32| procfs::fdinfo(pid, *fd).is_ok_and(|info| info.contains(" POSIX "));
    let is_mapped = |inode| procfs::text(pid, "maps").is_ok_and(|maps| procfs::maps(&maps).any(|mapping| mapping.inode() == Some(inode)));
    procfs::fds(pid).unwrap_or_default().into_iter().filter(is_locked).filter_map(|fd| procfs::inode_of(pid, fd)).any(is_mapped)
}

/// PID and file of a line that ends like `WRITE 4711 fe:00:1234 0 EOF`.
fn parse(line: &str) -> Option<(i32, &str)> {
    let mut words = line.split_ascii_whitespace().rev().skip(2);
    let file = words.next()?;
    Some((words.next()?.parse().ok()?, file))
}
