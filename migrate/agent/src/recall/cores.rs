//! A signal that would dump core is a recall. Home's `kernel.core_pattern` then applies, and the parent sees `WCOREDUMP`: see core(5).

use std::collections::BTreeSet;

use mosix_attributes::terms::hands_over_cores;
use mosix_protocol::agent::HeldCall;
use mosix_sys::procfs;
use nix::sys::signal::Signal::{self, *};

use super::terms;

/// The signals whose default action dumps core.
const SIGNALS: [Signal; 10] = [SIGQUIT, SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGSEGV, SIGXCPU, SIGXFSZ, SIGSYS];

/// The threads that have been suspended for such a signal. If one gets it again, its process could not go home.
#[derive(Default)]
pub(super) struct Cores(BTreeSet<i32>);

impl Cores {
    /// For a thread that is about to get this signal.
    pub(super) fn as_recall(&mut self, tid: i32, signal: i32) -> Option<HeldCall> {
        let name = SIGNALS.into_iter().find(|name| *name as i32 == signal)?;
        let status = procfs::leader_text(tid, "status").ok()?;
        let is_default = ["SigCgt", "SigIgn"].iter().all(|key| procfs::hex(&status, key).is_some_and(|set| set >> (signal - 1) & 1 == 0));
        let may_dump = || terms::published().hands_over_cores || hands_over_cores() || has_room(tid);
        (is_default && may_dump() && self.0.insert(tid)).then(|| HeldCall::new("the core dump", name.as_str(), false))
    }
}

/// Whether `ulimit -c` allows a file.
fn has_room(tid: i32) -> bool {
    let limits = procfs::leader_text(tid, "limits").unwrap_or_default();
    limits.lines().filter_map(|line| line.strip_prefix("Max core file size")).any(|values| !values.trim_start().starts_with("0 "))
}
