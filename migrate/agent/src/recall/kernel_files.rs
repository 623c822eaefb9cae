//! Examines the paths in `/proc` and `/sys`, most of which describe the holder instead of home. All but the files of [`table`] cause a recall.

mod table;

use std::collections::VecDeque;
use std::path::Path;

use mosix_protocol::agent::{HeldCall, Stay};
use mosix_sys::{procfs, sys};

use super::births::Births;
use super::kills::is_of_guest;
use super::notifier::Held;
use table::Subject;

/// Maximum number of threads that are remembered as searching for a mount.
const MAX_SEARCHES: usize = 256;
/// So much of a path is examined.
const MAX_PATH_BYTES: usize = 256;
/// Other paths are not examined.
const PREFIXES: [&[u8]; 3] = [b"/proc", b"/sys", b"/etc/mtab"];

/// What a call with a path needs before it runs.
pub(super) enum Need {
    Home(HeldCall),
    /// The `status` of this process must not show its tracer.
    Status(i32),
    /// The `stat` of this process must have the start time of its stub.
    Stat(i32, u64),
}

#[derive(Default)]
pub(super) struct Lookups {
    /// Threads that are about to search for one of this kernel's own file systems, each with the mount table that it will read.
    searches: VecDeque<(i32, &'static str)>,
    /// The thread that has last read this node's I/O counters.
    monitor: Option<i32>,
}

impl Lookups {
    /// `None`: the call has no path, or may run at once.
    pub(super) fn examine(&mut self, call: &Held, births: &Births) -> Option<Need> {
        let (argument, reads) = match i64::from(call.number) {
            libc::SYS_open | libc::SYS_chdir => (0, true),
            libc::SYS_openat | libc::SYS_openat2 => (1, true),
            libc::SYS_stat | libc::SYS_lstat | libc::SYS_access | libc::SYS_readlink => (0, false),
            libc::SYS_newfstatat | libc::SYS_statx | libc::SYS_faccessat | libc::SYS_faccessat2 | libc::SYS_readlinkat => (1, false),
            _ => return None,
        };
        let mut bytes = [0; MAX_PATH_BYTES];
        // With a bad address the call fails as it would at home.
        let length = sys::read_memory(call.tid, call.arguments[argument], &mut bytes).ok()?;
        let path = bytes[..length].split(|byte| *byte == 0).next().filter(|path| PREFIXES.iter().any(|prefix| path.starts_with(prefix)))?;
        let path = String::from_utf8_lossy(path);
        if !self.is_local(call.tid, &path, reads, births) {
            // Many programs examine the machine only while they start.
            return Some(Need::Home(HeldCall { stay: Stay::IfRepeated, ..HeldCall::new("a lookup", &path, false) }));
        }
        let (process, name) =
            path.strip_prefix("/proc/")?.split_once('/').filter(|(_, name)| reads && ["status", "stat"].contains(name))?;
        let pid = if process == "self" { super::examine::process_of(call.tid) } else { process.parse().ok() }?;
        Some(if name == "status" { Need::Status(pid) } else { Need::Stat(pid, births.start_of(pid)?) })
    }

    fn is_local(&mut self, tid: i32, path: &str, reads: bool, births: &Births) -> bool {
        let is_local = match table::subject(path, reads) {
            Subject::Local => true,
            Subject::Process(pid) => is_of_guest(pid) || births.start_of(pid).is_some() && procfs::status(pid).is_err(),
            Subject::Existence(pid) => births.start_of(pid).is_some() || Path::new(&format!("/proc/{pid}")).exists(),
            Subject::Disk if self.monitor == Some(tid) => true,
            Subject::Counters | Subject::Disk => {
                self.monitor = is_dask_worker(tid).then_some(tid);
                self.monitor.is_some()
            }
            Subject::Home => self.searches.iter().any(|(other, table)| *other == tid && *table == path),
        };
        self.follow_search(tid, path);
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

/// Such a worker polls the I/O counters twice a second, only for its dashboard. A recall would keep it at home.
fn is_dask_worker(tid: i32) -> bool {
    procfs::text(tid, "maps").is_ok_and(|maps| mosix_sys::programs::DASK.iter().all(|module| maps.contains(module)))
}

fn has_selinux() -> bool {
    std::fs::read_to_string("/proc/filesystems").is_ok_and(|names| names.contains("selinuxfs"))
}
