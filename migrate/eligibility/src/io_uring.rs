//! The io_uring instances that move: idle ones by which libuv batches epoll_ctl(2). Patch 0028 of CRIU creates them again.
//!
//! The kernel shows neither the flags of a ring nor all that is registered with it, so only a ring of known origin can be reproduced. Those of libuv are
//! recognised by their size, by an epoll instance for each, and by their past operations. CRIU checks the same on the frozen process.
//!
//! The libuv of Julia has a second ring with a polling thread, for file operations that Julia never submits. It moves while it is unused, and has no
//! thread away from home (patch 0051). Its first use is a recall.

use std::collections::BTreeMap;

use mosix_sys::procfs::{self, MapEntry, Stat, field, number};
use mosix_sys::sys;

use crate::eligible::Refusal;
use crate::facts::Facts;

const LINK: &str = "anon_inode:[io_uring]";
/// `IORING_OFF_SQES`.
const SQES_OFFSET: u64 = 0x1000_0000;
/// Size of libuv's submission queue, and of an entry.
const ENTRIES: usize = 256;
const ENTRY_BYTES: usize = 64;
/// `IORING_OP_EPOLL_CTL`.
const EPOLL_CTL: u8 = 29;
/// `IORING_ENTER_GETEVENTS`.
const GETEVENTS: u32 = 1;
/// Maximum number of past operations. A restore runs a no-op for each, within the downtime.
const MAX_OPERATIONS: u32 = 1 << 20;

/// Number of entries of the polled ring.
pub const POLLED_ENTRIES: u32 = 64;
/// The kind of that ring while it is unused.
const UNUSED_POLLED: &str = "io_uring-unused-sqpoll";

/// Sets [`Fd::odd`](crate::facts::Fd::odd) of the rings that must stay. Their mappings are removed, because they share the fate of the descriptor.
pub(crate) fn examine(facts: &mut Facts) {
    if facts.fds.iter().all(|fd| fd.link != LINK) {
        return;
    }
    let pid = facts.pid;
    facts.threads.retain(|thread| !Stat::of_thread(pid, thread.tid).is_ok_and(|stat| stat.is_polling_thread()));
    // The kernel starts one when an operation cannot complete at once. It cannot be made to exit, so the process could not become a stub.
    let is_worker = |tid| Stat::of_thread(pid, tid).is_ok_and(|stat| stat.is_io_thread());
    let worker = facts.threads.iter().any(|thread| is_worker(thread.tid)).then_some("io_uring-worker");
    let obstacles = obstacles(facts.pid);
    for fd in facts.fds.iter_mut().filter(|fd| fd.link == LINK) {
        fd.odd = obstacles.get(&fd.fd).copied().or(worker).map(str::to_owned);
        facts.maps.retain(|map| map.name != LINK || map.printed.1 != fd.inode);
    }
}

pub(crate) fn admit_polled(facts: &mut Facts) {
    facts.fds.iter_mut().for_each(|fd| drop(fd.odd.take_if(|kind| kind == UNUSED_POLLED)));
}

/// Whether the process has such a ring.
#[must_use]
pub fn has_polled_ring(pid: i32) -> bool {
    fds_of(pid, LINK).any(|fd| procfs::fdinfo(pid, fd).is_ok_and(|info| has_polled_size(&info)))
}

/// Whether a descriptor is such a ring that has lost its thread in a move.
#[must_use]
pub fn lacks_polling_thread(tid: i32, fd: i32) -> bool {
    procfs::fdinfo(tid, fd).is_ok_and(|info| has_polled_size(&info) && field(&info, "SqThread") == Some("-1"))
}

fn has_polled_size(info: &str) -> bool {
    (field(info, "SqMask"), field(info, "CqMask")) == (Some("0x3f"), Some("0x7f"))
}

/// The reason why a guest's process cannot move on with its rings, if any.
#[must_use]
pub fn refusal(pid: i32) -> Option<Refusal> {
    obstacles(pid)
        .into_iter()
        .find(|(_, kind)| *kind != UNUSED_POLLED)
        .map(|(fd, kind)| Refusal::KernelObject { fd, kind: kind.to_owned() })
}

/// The kinds of the rings that must stay, by descriptor.
fn obstacles(pid: i32) -> BTreeMap<i32, &'static str> {
    let rings: Vec<(i32, String)> = fds_of(pid, LINK).filter_map(|fd| Some((fd, procfs::fdinfo(pid, fd).ok()?))).collect();
    // An unused ring is judged by the others.
    let is_used = rings.iter().any(|(_, info)| number::<u32>(info, "SqHead").is_some_and(|head| head > 0));
    let has_thread = |info: &str| field(info, "SqThread") != Some("-1");
    // A guest's ring has lost its thread.
    let is_polled = |info: &str| has_polled_size(info) && (has_thread(info) || mosix_sys::guest_tracer::is_beside(pid));
    let polled = rings.iter().filter(|(_, info)| is_polled(info)).count();
    let is_libuv =
        (is_used || polled > 0) && 2 * polled <= rings.len() && rings.len() - polled <= fds_of(pid, "anon_inode:[eventpoll]").count();
    let maps = procfs::text(pid, "maps").unwrap_or_default();
    let examine = |(fd, info): (i32, String)| {
        if is_libuv
            && is_polled(&info)
            && ["SqHead", "SqTail", "UserFiles", "UserBufs"].map(|name| number::<u32>(&info, name)) == [Some(0); 4]
        {
            return Some((fd, UNUSED_POLLED));
        }
        let inode = procfs::inode_of(pid, fd);
        let is_own = |entry: &MapEntry<'_>| entry.name == LINK && entry.inode() == inode && entry.offset() == Some(SQES_OFFSET);
        let entries = procfs::maps(&maps).find(is_own).and_then(|entry| entry.addresses());
        let is_known = is_libuv && entries.is_some_and(|entries| has_only_controlled_epoll(pid, entries.start, &info));
        Some((fd, obstacle(&info, is_known)?))
    };
    rings.into_iter().filter_map(examine).collect()
}

fn fds_of(pid: i32, kind: &str) -> impl Iterator<Item = i32> {
    let is_such = move |fd: &i32| std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|link| link.as_os_str() == kind);
    procfs::fds(pid).unwrap_or_default().into_iter().filter(is_such)
}

/// The kind of a ring that must stay, by its `fdinfo`.
fn obstacle(info: &str, is_known: bool) -> Option<&'static str> {
    let counter = |name| number::<u32>(info, name);
    let (Some(submitted), Some(completed)) = (counter("SqHead"), counter("CqTail")) else { return Some("io_uring") };
    if field(info, "SqThread") != Some("-1") {
        Some("io_uring-sqpoll")
    } else if ["UserFiles", "UserBufs"].map(counter) != [Some(0); 2] || field(info, "Personalities").is_some() {
        Some("io_uring-registered")
    } else if submitted != completed || !info.contains("\nPollList:\nCqOverflowList:\n") || info.contains("\nCqOverflowList:\n ") {
        Some("io_uring-busy")
    } else if !is_known || (field(info, "SqMask"), field(info, "CqMask")) != (Some("0xff"), Some("0x1ff")) {
        Some("io_uring")
    } else {
        (submitted > MAX_OPERATIONS).then_some("io_uring-count")
    }
}

/// Whether the submitted entries that are still in the queue at `address` are all epoll_ctl(2). Older kernels let only CRIU read them.
fn has_only_controlled_epoll(pid: i32, address: u64, info: &str) -> bool {
    let mut entries = [0; ENTRIES * ENTRY_BYTES];
    let [head, tail] = ["SqHead", "SqTail"].map(|name| number::<usize>(info, name).unwrap_or(0));
    sys::read_memory(pid, address, &mut entries).is_err()
        || (tail.saturating_sub(ENTRIES)..head).all(|index| entries.get(index % ENTRIES * ENTRY_BYTES) == Some(&EPOLL_CTL))
}

/// Whether the process has a ring.
#[must_use]
pub fn is_used_by(pid: i32) -> bool {
    fds_of(pid, LINK).next().is_some()
}

/// Whether a held io_uring_enter(2) of a guest may run on its holder: all entries that it could submit are epoll_ctl(2).
#[must_use]
pub fn may_enter(tid: i32, [fd, to_submit, _, flags, ..]: [u64; 6]) -> bool {
    flags as u32 & !GETEVENTS == 0 && procfs::fdinfo(tid, fd as i32).is_ok_and(|info| only_controls_epoll(&info, to_submit as u32))
}

/// `fdinfo` lists the waiting entries, because a restored ring always has an index array.
fn only_controls_epoll(info: &str, to_submit: u32) -> bool {
    let (Some(head), Some(tail)) = (number::<u32>(info, "SqHead"), number::<u32>(info, "SqTail")) else { return false };
    let is_control = |line: &&str| line.contains(" opcode:EPOLL") && !line.contains("EPOLL_WAIT");
    let controls = info.lines().filter(is_control).filter(|line| line.contains(" flags:0,")).count();
    let waiting = tail.wrapping_sub(head);
    head <= MAX_OPERATIONS && to_submit <= waiting && controls == waiting as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: &str = "SqMask:\t0xff\nSqHead:\t2\nSqTail:\t2\nCqMask:\t0x1ff\nCqHead:\t2\nCqTail:\t2\nSQEs:\t0\nCQEs:\t0\nSqThread:\t-1\n\
                        UserFiles:\t0\nUserBufs:\t0\nPollList:\nCqOverflowList:\nNAPI:\tdisabled\n";

    #[test]
    fn only_an_idle_ring_of_libuv_moves() {
        assert_eq!((obstacle(IDLE, true), obstacle(IDLE, false), obstacle("pos:\t0\n", true)), (None, Some("io_uring"), Some("io_uring")));
        for (old, new, kind) in [
            ("SqThread:\t-1", "SqThread:\t77", "io_uring-sqpoll"),
            ("UserBufs:\t0", "UserBufs:\t1", "io_uring-registered"),
            ("CqTail:\t2", "CqTail:\t1", "io_uring-busy"),
            ("PollList:\n", "PollList:\n  op=6, task_works=0\n", "io_uring-busy"),
            ("0xff", "0x7", "io_uring"),
            ("\t2\n", "\t2000000\n", "io_uring-count"),
        ] {
            assert_eq!(obstacle(&IDLE.replace(old, new), true), Some(kind), "{new}");
        }
    }

    #[test]
    fn each_waiting_entry_is_examined() {
        let may_run = |second: &str, to_submit| {
            let info = IDLE.replace("SqTail:\t2", "SqTail:\t4") + "    2: opcode:EPOLL, fd:3, flags:0, off:5\n" + second;
            only_controls_epoll(&info, to_submit)
        };
        assert!(may_run("    3: opcode:EPOLL, fd:3, flags:0, off:6\n", 2));
        assert!(!may_run("    3: opcode:EPOLL, fd:3, flags:0, off:6\n", 3), "another thread may add one");
        for other in ["", "    3: opcode:OPENAT, fd:3, flags:0, off:0\n", "    3: opcode:EPOLL_WAIT, fd:3, flags:0, off:0\n"] {
            assert!(!may_run(other, 1), "{other}");
        }
    }
}
