//! Recognizes processes whose resource usage is measured by a program that cannot be [given all of it](mosix_attributes::resource_usage).

use mosix_attributes::command_line::CommandLine;
use mosix_attributes::resource_usage::{Ancestors, can_correct_wait4};
use mosix_sys::partial::current_call;
use mosix_sys::procfs;
use mosix_sys::programs::STOPWATCHES;

use crate::judging::{is_ours, parent_of};

/// Maximum number of ancestors that are examined.
const MAX_ANCESTORS: usize = 64;

/// Names such an ancestor of `root`, or one of the `members` of its group.
pub(crate) fn reason_to_stay(root: i32, members: &[i32], may_patch: bool) -> Option<String> {
    let ancestors = std::iter::successors(parent_of(root), |pid| parent_of(*pid)).take_while(|pid| *pid > 1).take(MAX_ANCESTORS);
    let is_corrected =
        |pid: i32| may_patch && (members.contains(&pid) || Ancestors::of(root, |_| true).contains(pid)) && can_correct_wait4(pid);
    members.iter().copied().chain(ancestors).find_map(|pid| {
        let name = procfs::text(pid, "comm").ok()?.trim_end().to_owned();
        if name == "time" && CommandLine::of(pid).asks_for_event_counts() {
            return Some(format!(
                "time (process {pid}) would miss the page faults, context switches and I/O on other nodes; the job could move under `time -f '%e %U %S %M'`"
            ));
        }
        let would_miss = match current_call(pid) {
            _ if is_ours(&name) => false,
            _ if reads_cpu_counters(pid) => true,
            Some((libc::SYS_waitid, [_, _, _, _, 1..=u64::MAX, ..])) => true,
            Some((libc::SYS_wait4, [_, _, _, 1..=u64::MAX, ..])) => !is_corrected(pid),
            _ => STOPWATCHES.contains(&name.as_str()) && !is_corrected(pid),
        };
        would_miss.then(|| {
            format!("{name} (process {pid}) measures the CPU time and memory of its children, and would miss those on other nodes")
        })
    })
}

fn reads_cpu_counters(pid: i32) -> bool {
    let is_counter =
        |fd| std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|link| link.as_os_str() == "anon_inode:[perf_event]");
    procfs::fds(pid).unwrap_or_default().into_iter().any(is_counter)
}
