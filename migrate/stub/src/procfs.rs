//! What we read about a process from `/proc`.

use mosix_sys::procfs::{Stat, pids};

/// Parent, process group and session of a process that has not ended.
pub(crate) fn family(pid: i32) -> Option<(i32, i32, i32)> {
    let stat = Stat::read(pid).ok().filter(|stat| stat.state() != 'Z')?;
    Some((stat.ppid()?, stat.pgid()?, stat.session()?))
}

/// Whether nobody in its session could continue its process group: the kernel then ignores terminal stops. Looks at all processes.
pub(crate) fn in_orphaned_group(pid: i32) -> bool {
    let Some((_, group, session)) = family(pid) else { return false };
    let all = pids().unwrap_or_default();
    let guarded = |(parent, its_group, _): (i32, i32, i32)| {
        its_group == group && parent > 1 && family(parent).is_some_and(|(_, other, its_session)| other != group && its_session == session)
    };
    !all.into_iter().filter_map(family).any(guarded)
}
