//! Recognizes processes whose resource usage is being measured. The kernel cannot set these counters, so wait4(2) reports only those of one node.

use mosix_sys::partial::current_call;
use mosix_sys::procfs;

use crate::judging::{is_ours, parent_of};

/// These measure even while they are not in wait4(2).
const PROGRAMS: [&str; 4] = ["time", "perf", "hyperfine", "multitime"];
/// Maximum number of ancestors that are examined.
const MAX_ANCESTORS: usize = 64;

/// Names an ancestor of `root`, or one of the `members` of its group, that measures its children.
pub(crate) fn reason_to_stay(root: i32, members: impl Iterator<Item = i32>) -> Option<String> {
    let ancestors = std::iter::successors(parent_of(root), |pid| parent_of(*pid)).take_while(|pid| *pid > 1).take(MAX_ANCESTORS);
    members.chain(ancestors).find_map(|pid| {
        let name = procfs::text(pid, "comm").ok()?.trim_end().to_owned();
        let measures = PROGRAMS.contains(&name.as_str()) || !is_ours(&name) && awaits_usage(pid);
        measures.then(|| {
            format!("{name} (process {pid}) measures the CPU time and memory of its children, and would miss those on other nodes")
        })
    })
}

fn awaits_usage(pid: i32) -> bool {
    matches!(current_call(pid), Some((libc::SYS_wait4, [_, _, _, 1..=u64::MAX, ..]) | (libc::SYS_waitid, [_, _, _, _, 1..=u64::MAX, ..])))
}
