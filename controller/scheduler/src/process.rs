//! Information about a local process from `/proc`.

use mosix_sys::procfs::text;
use serde::{Deserialize, Serialize};

/// Length of a clock tick, the unit of times in `/proc`.
const TICK_NS: u64 = 10_000_000;
/// Tolerance for comparing start times: the probe's are more precise than those in `/proc`.
const SAME_START_NS: u64 = 2 * TICK_NS;
const PAGE_BYTES: u64 = 4096;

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
        let stat = text(pid, "stat").ok()?;
        let (head, rest) = stat.rsplit_once(") ")?;
        let ticks: u64 = rest.split(' ').nth(19)?.parse().ok()?;
        Some(Self { pid: pid.unsigned_abs(), started_ns: ticks * TICK_NS, name: head.split_once(" (")?.1.to_owned() })
    }

    /// Whether this pid and start time identify the same process.
    pub fn is(&self, pid: u32, started_ns: u64) -> bool {
        self.pid == pid && self.started_ns.abs_diff(started_ns) < SAME_START_NS
    }

    /// Whether the process still exists and is not a zombie.
    pub fn lives(&self) -> bool {
        let pid = self.pid.cast_signed();
        let stat = || text(pid, "stat").unwrap_or_default();
        Self::with_pid(pid).as_ref() == Some(self) && stat().rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
    }
}

/// Current resident memory of a process.
pub fn resident_bytes(pid: i32) -> Option<u64> {
    let pages: u64 = text(pid, "statm").ok()?.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(pages * PAGE_BYTES)
}

/// CPU time of a process and of its children that have ended, in seconds.
pub fn cpu_s(pid: i32) -> Option<f64> {
    let stat = text(pid, "stat").ok()?;
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    let ticks: u64 = times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(ticks as f64 / nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()?? as f64)
}

/// Real user ID of a process.
pub fn uid(pid: i32) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    let status = text(pid, "status").ok()?;
    let real = status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_ascii_whitespace().next()?.parse().ok());
    real.or_else(|| std::fs::metadata(format!("/proc/{pid}")).ok().map(|metadata| metadata.uid()))
}
