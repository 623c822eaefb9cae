//! Answers a guest's questions about paths in `/proc` and `/sys` ([`mosix_attributes::kernel_paths`]). All but the files of [`table`] cause a recall.

mod table;

use std::collections::VecDeque;
use std::path::Path;

use mosix_attributes::kernel_paths::{Kind, Question};
use mosix_protocol::agent::{HeldCall, Numbers, Stay};
use mosix_sys::procfs;

use super::direct_stat::read_path;
use super::notifier::{Held, Notifier};
use table::Subject;

/// Maximum number of threads that are remembered as searching for a mount.
const MAX_SEARCHES: usize = 256;

pub(super) struct Questions {
    /// The PIDs that home keeps free for the guest.
    numbers: Numbers,
    /// Threads that are about to search for one of this kernel's own file systems, each with the mount table that it will read.
    searches: VecDeque<(i32, &'static str)>,
}

impl Questions {
    pub(super) fn new(numbers: Numbers) -> Self {
        Self { numbers, searches: VecDeque::new() }
    }

    /// Returns false for another call, or the request for a recall.
    pub(super) fn answer(&mut self, notifier: &Notifier, call: &Held) -> bool {
        let Some(question) = Question::of(call.number, call.arguments).filter(|question| question.kind != Kind::Recall) else {
            return false;
        };
        let path = read_path(call.tid, question.path);
        let is_local = match table::subject(&path, question.kind == Kind::Contents) {
            Subject::Local => true,
            // The agent's own processes and the proxies have no filter.
            Subject::Process(pid) => procfs::status(pid).map_or(self.numbers.contains(pid), |status| status.seccomp),
            Subject::Existence(pid) => self.numbers.contains(pid) || Path::new(&format!("/proc/{pid}")).exists(),
            Subject::Home => self.searches.iter().any(|(tid, table)| *tid == call.tid && *table == path),
        };
        self.follow_search(call.tid, &path);
        if is_local {
            notifier.run(call)
        } else {
            notifier.succeed(call)
        }
        true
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

fn has_selinux() -> bool {
    std::fs::read_to_string("/proc/filesystems").is_ok_and(|names| names.contains("selinuxfs"))
}

pub(super) fn as_recall(call: &Held) -> Option<HeldCall> {
    let path = read_path(call.tid, Question::of(call.number, call.arguments)?.path);
    // Many programs examine the machine only while they start.
    Some(HeldCall { stay: Stay::IfRepeated, ..HeldCall::new("a lookup", &path, false) })
}
