//! Who uses System V message queues and semaphores, which have no descriptors and belong to the machine.
//!
//! The kernel tells only who used each of them last, and what threads wait for. So who has used one earlier, and others since, is not found.

use std::collections::BTreeSet;

use super::{Facts, Proc, sys};

/// More semaphores than this are not looked at.
const MAX_SEMAPHORES: usize = 4096;
const CALLS: [i64; 4] = [libc::SYS_semop, libc::SYS_semtimedop, libc::SYS_msgsnd, libc::SYS_msgrcv];

/// Marks those of `members` that use some. A kernel without them has no such files.
pub(super) fn survey(members: &mut [&mut Facts]) {
    let users: BTreeSet<i32> = queue_users(&list("msg")).chain(semaphore_users()).collect();
    for facts in members {
        facts.system_v = users.contains(&facts.pid) || facts.threads.iter().any(|thread| waits(thread.tid));
    }
}

/// The PID of the last user of each System V semaphore.
#[must_use]
pub fn semaphore_users() -> BTreeSet<i32> {
    semaphores(&list("sem")).take(MAX_SEMAPHORES).filter_map(|(set, number)| sys::last_user(set, number)).collect()
}

fn list(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/sysvipc/{name}")).unwrap_or_default()
}

fn waits(tid: i32) -> bool {
    let call = Proc { pid: tid }.text("syscall").unwrap_or_default();
    call.split(' ').next().and_then(|number| number.parse().ok()).is_some_and(|number| CALLS.contains(&number))
}

/// Each semaphore, by its set and its number there.
fn semaphores(text: &str) -> impl Iterator<Item = (i32, i32)> {
    // "key semid perms nsems ..."
    let set = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        Some((fields.next()?.parse::<i32>().ok()?, fields.nth(1)?.parse::<i32>().ok()?))
    };
    text.lines().filter_map(set).flat_map(|(set, count)| (0..count).map(move |number| (set, number)))
}

/// Who last sent to, and received from, each queue.
fn queue_users(text: &str) -> impl Iterator<Item = i32> {
    // "key msqid perms cbytes qnum lspid lrpid ..."
    text.lines().flat_map(|line| line.split_ascii_whitespace().skip(5).take(2).filter_map(|pid| pid.parse().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_read_from_the_lists() {
        let queues = "key msqid perms cbytes qnum lspid lrpid uid\n 0 5 600 0 0 71 72 1000\n";
        assert_eq!(queue_users(queues).collect::<Vec<_>>(), [71, 72]);
        let sets = "key semid perms nsems uid\n 0 3 600 2 1000\n 0 4 600 1 1000\n odd\n";
        assert_eq!(semaphores(sets).collect::<Vec<_>>(), [(3, 0), (3, 1), (4, 0)]);
    }
}
