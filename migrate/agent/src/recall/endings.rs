//! The ends of a thread that need home.
//!
//! * A signal that would dump core: home's `kernel.core_pattern` then applies, and the parent sees `WCOREDUMP`. See core(5).
//! * The exit of a main thread before the others: CRIU cannot dump the process afterwards, so no later recall would succeed.

use std::collections::BTreeSet;

use mosix_attributes::terms::hands_over_cores;
use mosix_protocol::agent::HeldCall;
use mosix_sys::procfs;
use nix::sys::signal::Signal::{self, *};

use super::terms;

/// The signals whose default action dumps core, except `SIGTRAP`: CRIU dumps no thread for which that is pending.
const SIGNALS: [Signal; 9] = [SIGQUIT, SIGILL, SIGABRT, SIGBUS, SIGFPE, SIGSEGV, SIGXCPU, SIGXFSZ, SIGSYS];

/// The threads that have been suspended before their end. If one gets there again, its process could not go home, and it ends here.
#[derive(Default)]
pub(super) struct Endings(BTreeSet<i32>);

impl Endings {
    /// For a thread that is about to get this signal.
    pub(super) fn of_signal(&mut self, tid: i32, signal: i32) -> Option<HeldCall> {
        let name = SIGNALS.into_iter().find(|name| *name as i32 == signal)?;
        let status = procfs::leader_text(tid, "status").ok()?;
        let is_default = ["SigCgt", "SigIgn"].iter().all(|key| procfs::hex(&status, key).is_some_and(|set| set >> (signal - 1) & 1 == 0));
        let may_dump = || terms::published().hands_over_cores || hands_over_cores() || has_room(tid);
        (is_default && may_dump() && self.0.insert(tid)).then(|| HeldCall::new("the core dump", name.as_str(), false))
    }

    /// For a thread that calls _exit(2) for itself alone.
    pub(super) fn of_exit(&mut self, tid: i32) -> Option<HeldCall> {
        let status = procfs::leader_text(tid, "status").ok()?;
        let leaves_others = procfs::number(&status, "Tgid") == Some(tid) && procfs::number(&status, "Threads") > Some(1);
        (leaves_others && self.0.insert(tid)).then(|| HeldCall::new("the exit", "its main thread", false))
    }
}

/// Whether `ulimit -c` allows a file.
fn has_room(tid: i32) -> bool {
    let limits = procfs::leader_text(tid, "limits").unwrap_or_default();
    limits.lines().filter_map(|line| line.strip_prefix("Max core file size")).any(|values| !values.trim_start().starts_with("0 "))
}
