//! Information about a local process from `/proc`.

use mosix_sys::procfs::{Stat, number, text};
use serde::{Deserialize, Serialize};

/// Length of a clock tick, the unit of times in `/proc`.
const TICK_NS: u64 = 10_000_000;
/// Tolerance for comparing start times: the probe's are more precise than those in `/proc`.
const SAME_START_NS: u64 = 2 * TICK_NS;

/// Identity of a process that stays unique when its pid is reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Process ID.
    pub pid: u32,
    /// Start time, since boot.
    pub started_ns: u64,
    /// Command name, for display.
    pub name: String,
}

impl Process {
    /// The process that currently has this pid.
    pub fn with_pid(pid: i32) -> Option<Self> {
        let stat = Stat::read(pid).ok()?;
        Some(Self { pid: pid.unsigned_abs(), started_ns: stat.start_ticks()? * TICK_NS, name: stat.name().to_owned() })
    }

    /// Whether this pid and start time identify the same process.
    pub fn is(&self, pid: u32, started_ns: u64) -> bool {
        self.pid == pid && self.started_ns.abs_diff(started_ns) < SAME_START_NS
    }

    /// Whether the process still exists and is not a zombie.
    pub fn lives(&self) -> bool {
        let pid = self.pid.cast_signed();
        Self::with_pid(pid).as_ref() == Some(self) && Stat::read(pid).is_ok_and(|stat| !stat.has_exited())
    }
}

/// CPU time of a process and of its children that have ended, in seconds.
pub fn cpu_s(pid: i32) -> Option<f64> {
    let stat = Stat::read(pid).ok()?;
    let ticks: u64 = [stat.user_ticks(), stat.system_ticks(), stat.child_user_ticks(), stat.child_system_ticks()].iter().flatten().sum();
    Some(ticks as f64 / nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()?? as f64)
}

/// Real user ID of a process.
pub fn uid(pid: i32) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    let real = number(&text(pid, "status").ok()?, "Uid");
    real.or_else(|| std::fs::metadata(format!("/proc/{pid}")).ok().map(|metadata| metadata.uid()))
}
