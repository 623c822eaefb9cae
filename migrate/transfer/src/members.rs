//! The processes that a move carries.

use mosix_eligibility::facts::{FactsError, descendants};
use mosix_sys::procfs;

/// The pids of `pid` and its descendants, parents before their children. For the first process of a guest the trees of the guest's orphans follow: the
/// children of its init that are in its cgroup.
///
/// # Errors
/// As [`descendants`].
pub fn with_orphans(pid: i32) -> Result<Vec<i32>, FactsError> {
    /// A guest's parent and session leader stand between it and init.
    const MAX_DEPTH: usize = 3;
    let mut pids = descendants(pid)?;
    let levels =
        procfs::leader_text(pid, "status").ok().and_then(|status| Some(procfs::list::<i32>(procfs::field(&status, "NSpid")?).count()));
    if levels == Some(1) {
        return Ok(pids);
    }
    let parent = |pid: &i32| procfs::status(*pid).ok().map(|status| status.ppid);
    let is_init = |ancestor: &i32| *ancestor != 1 && procfs::innermost_pid(*ancestor) == Some(1);
    let Some(init) = std::iter::successors(parent(&pid), parent).take(MAX_DEPTH).find(is_init) else { return Ok(pids) };
    let own = procfs::cgroup(pid);
    // Init has one thread.
    let children = procfs::children(init, init).unwrap_or_default();
    for orphan in children.into_iter().filter(|child| *child != pid && own.is_some() && procfs::cgroup(*child) == own) {
        pids.extend(descendants(orphan).unwrap_or_default());
    }
    Ok(pids)
}
