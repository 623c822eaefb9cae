//! Answers a guest's questions about paths in `/proc` and `/sys` ([`mosix_attributes::kernel_paths`]). All but the files of [`table`] cause a recall.

mod table;

use std::collections::VecDeque;
use std::path::Path;

use mosix_attributes::kernel_paths::{Kind, Question};
use mosix_attributes::stat_times;
use mosix_eligibility::calls::filter::LOOKUP_CALLS;
use mosix_protocol::agent::{HeldCall, Numbers, Stay};
use mosix_sys::{park, procfs};

use super::direct_stat::{read_path, restarts_held_calls};
use super::notifier::{Held, Notifier};
use crate::home_memory::buffers;
use table::Subject;

/// Maximum number of threads that are remembered as searching for a mount.
const MAX_SEARCHES: usize = 256;

pub(super) struct Questions {
    /// The PIDs that home keeps free for the guest.
    numbers: Numbers,
    /// Threads that are about to search for one of this kernel's own file systems, each with the mount table that it will read.
    searches: VecDeque<(i32, &'static str)>,
    /// The thread that has last read this node's I/O counters.
    monitor: Option<i32>,
}

impl Questions {
    pub(super) fn new(numbers: Numbers) -> Self {
        Self { numbers, searches: VecDeque::new(), monitor: None }
    }

    /// Returns false for another call, or the request for a recall.
    pub(super) fn answer(&mut self, notifier: &Notifier, call: &Held) -> bool {
        if let Some(path) = direct_lookup(call) {
            // A signal can end each held call with EINTR. A process that this may happen to takes the risk only once.
            let reads = [libc::SYS_open, libc::SYS_openat].contains(&call.number.into());
            let may_run = self.is_local(call.tid, path, reads) && restarts_held_calls(call.tid);
            // A filter of the process may kill it for the pause(2) in which it would be parked.
            return (may_run || park::own_filters(call.tid) > 0).then(|| notifier.run(call)).is_some();
        }
        let Some(question) = Question::of(call.number, call.arguments).filter(|question| question.kind != Kind::Recall) else {
            return false;
        };
        if self.is_local(call.tid, question.path, question.kind == Kind::Contents) {
            notifier.run(call)
        } else {
            notifier.succeed(call)
        }
        true
    }

    fn is_local(&mut self, tid: i32, address: u64, reads: bool) -> bool {
        let path = read_path(tid, address);
        let is_local = match table::subject(&path, reads) {
            _ if !path.starts_with('/') => true,
            Subject::Local => true,
            Subject::Process(pid) if reads && self.numbers.contains(pid) && would_remember_start(tid, pid, &path) => false,
            // The agent's own processes and the proxies have no filter.
            Subject::Process(pid) => procfs::status(pid).map_or(self.numbers.contains(pid), |status| status.seccomp),
            Subject::Existence(pid) => self.numbers.contains(pid) || Path::new(&format!("/proc/{pid}")).exists(),
            Subject::Disk if self.monitor == Some(tid) => true,
            Subject::Counters | Subject::Disk => {
                self.monitor = is_dask_worker(tid).then_some(tid);
                self.monitor.is_some()
            }
            Subject::Home => self.searches.iter().any(|(other, table)| *other == tid && *table == path),
        };
        self.follow_search(tid, &path);
        is_local
    }

    /// Runtimes find their CPU and memory limits through the mount table, and libselinux its file system. Both need this node's table.
    fn follow_search(&mut self, tid: i32, path: &str) {
        if path.starts_with("/sys/fs/") {
            return;
        }
        self.searches.retain(|(other, _)| *other != tid);
        match path {
            "/proc/self/cgroup" => self.searches.push_front((tid, "/proc/self/mountinfo")),
            "/proc/filesystems" if has_selinux() => self.searches.push_front((tid, "/proc/mounts")),
            _ => {}
        }
        self.searches.truncate(MAX_SEARCHES);
    }
}

/// Go and static programs ask no questions, so the filter holds their lookups. Returns the address of the path.
fn direct_lookup(call: &Held) -> Option<u64> {
    let number = call.number.into();
    let has_directory = ![libc::SYS_open, libc::SYS_readlink, libc::SYS_access].contains(&number);
    (LOOKUP_CALLS.contains(&number) && !buffers::touches_values(call.tid, number, &call.arguments))
        .then_some(call.arguments[usize::from(has_directory)])
}

/// Whether stat(2) of this path may run on the holder.
pub(super) fn has_status_here(path: &str) -> bool {
    !path.starts_with('/') || table::subject(path, false) == Subject::Local
}

/// See [`stat_times`].
fn would_remember_start(tid: i32, pid: i32, path: &str) -> bool {
    path == format!("/proc/{pid}/stat") && procfs::status(pid).is_ok() && reads_start_times(tid)
}

/// Such a worker polls the I/O counters twice a second, only for its dashboard. A recall would keep it at home.
fn is_dask_worker(tid: i32) -> bool {
    const MODULES: [&str; 3] = ["/psutil/_psutil_linux.", "/tornado/speedups.", "/msgpack/_cmsgpack."];
    procfs::text(tid, "maps").is_ok_and(|maps| MODULES.iter().all(|module| maps.contains(module)))
}

fn reads_start_times(tid: i32) -> bool {
    procfs::text(tid, "maps").is_ok_and(|maps| procfs::maps(&maps).any(|entry| stat_times::is_reader(entry.name.as_bytes())))
}

fn has_selinux() -> bool {
    std::fs::read_to_string("/proc/filesystems").is_ok_and(|names| names.contains("selinuxfs"))
}

pub(super) fn as_recall(call: &Held) -> Option<HeldCall> {
    let path = read_path(call.tid, direct_lookup(call).or_else(|| Some(Question::of(call.number, call.arguments)?.path))?);
    // Many programs examine the machine only while they start.
    Some(HeldCall { stay: Stay::IfRepeated, ..HeldCall::new("a lookup", &path, false) })
}
