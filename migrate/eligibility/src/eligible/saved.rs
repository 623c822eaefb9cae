//! A job that is saved needs no service from its home, so some obstacles to a move do not apply to it.

use crate::facts::{Facts, Group};

/// Removes these obstacles from the facts. The caller must see that processes which share the job's mapped files are saved with it.
pub(crate) fn as_saved(group: &Group) -> Group {
    let mut saved = group.clone();
    // The keeper restores the foreground process group.
    saved.root.tpgid = saved.root.pgid;
    for member in saved.members_mut() {
        // A child that has called setsid(2) keeps its descriptors of the terminal.
        member.tty = member.tty.or(group.root.tty);
        member.maps.iter_mut().filter(|map| !map.is_deleted() && map.links > 0).for_each(|map| map.holders.clear());
        forget_locks(member);
    }
    saved
}

/// CRIU takes locks again, and a wait for one is restarted.
fn forget_locks(member: &mut Facts) {
    member.waits_for_lock = false;
    for fd in member.fds.iter_mut().filter(|fd| fd.leads_there) {
        fd.locks.retain(|lock| lock.contains("LEASE"));
    }
}
