//! One process of this machine, as `/proc` tells of it.

use mosix_ptrace::procfs::text;
use serde::{Deserialize, Serialize};

/// Kernel clock ticks, in which `/proc` tells times.
const TICK_NS: u64 = 10_000_000;
/// The probe tells the start of a process more exactly than `/proc`.
const SAME_START_NS: u64 = 2 * TICK_NS;
const PAGE_BYTES: u64 = 4096;

/// A process that is known for ever: its number may be given to another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    /// Since boot.
    pub started_ns: u64,
    /// To be shown.
    pub name: String,
}

impl Process {
    /// The one that has this number now.
    pub fn with_pid(pid: i32) -> Option<Self> {
        let stat = text(pid, "stat").ok()?;
        let (head, rest) = stat.rsplit_once(") ")?;
        let ticks: u64 = rest.split(' ').nth(19)?.parse().ok()?;
        Some(Self { pid: pid.unsigned_abs(), started_ns: ticks * TICK_NS, name: head.split_once(" (")?.1.to_owned() })
    }

    /// Whether the one with this number and start is the same.
    pub fn is(&self, pid: u32, started_ns: u64) -> bool {
        self.pid == pid && self.started_ns.abs_diff(started_ns) < SAME_START_NS
    }

    /// Whether it is still there. One whose parent has not taken notice of its end is not.
    pub fn lives(&self) -> bool {
        let pid = self.pid.cast_signed();
        let stat = || text(pid, "stat").unwrap_or_default();
        Self::with_pid(pid).as_ref() == Some(self) && stat().rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
    }
}

/// Memory of a process, now.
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

/// Owner of a process.
pub fn uid(pid: i32) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    let status = text(pid, "status").ok()?;
    let real = status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_ascii_whitespace().next()?.parse().ok());
    real.or_else(|| std::fs::metadata(format!("/proc/{pid}")).ok().map(|metadata| metadata.uid()))
}
