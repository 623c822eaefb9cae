//! A job's file locks. Processes that wait for them would get them when the job is parked.

use std::collections::BTreeMap;

use anyhow::Result;
use mosix_api::stored::links::Partner;
use mosix_eligibility::facts::Group;

/// The kernel names no process for a wait of `F_OFD_SETLKW`. Such a wait counts only if the jobs are held, since that interrupts their own.
pub(super) fn waiters(group: &Group, is_held: bool) -> Result<Vec<Partner>> {
    let fds = group.members().flat_map(|member| &member.fds);
    let locked: BTreeMap<&str, &str> = fds.flat_map(|fd| fd.locks.iter().filter_map(|lock| Some((parse(lock)?.1, &*fd.link)))).collect();
    if locked.is_empty() {
        return Ok(Vec::new());
    }
    let table = std::fs::read_to_string("/proc/locks")?;
    let waits = table.lines().filter(|line| line.contains("->")).filter_map(parse).filter(|(pid, _)| *pid > 0 || is_held);
    Ok(waits.filter_map(|(pid, file)| Some(super::partner(pid, "waits for the lock on", locked.get(file)?))).collect())
}

/// PID and file of a line that ends like `WRITE 4711 fe:00:1234 0 EOF`.
fn parse(line: &str) -> Option<(i32, &str)> {
    let mut words = line.split_ascii_whitespace().rev().skip(2);
    let file = words.next()?;
    Some((words.next()?.parse().ok()?, file))
}
