//! CPU time limits (`ulimit -t`, RLIMIT_CPU) in checkpoints: the CPU time used at the source is subtracted from the limit of the copy.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use mosix_criu::images::cpu_time::take_off;
use mosix_sys::procfs::{Stat, innermost_pid};
use nix::unistd::{SysconfVar, sysconf};

/// Processes with a CPU time limit. Determined before the freeze, since most processes have none.
#[derive(Default)]
pub(super) struct CpuLimited(Vec<i32>);

impl CpuLimited {
    /// Finds the processes among `pids` that have a limit.
    ///
    /// # Errors
    /// A process is in the last second of its limit: the kernel has no smaller limit to give to the copy.
    pub(super) fn among(pids: &[i32]) -> Result<Self> {
        let mut limited = Vec::new();
        for &pid in pids {
            let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
            // The process has just ended.
            let (Some(limit_s), Some(used)) = (limit_s(&limits), Used::of(pid)) else { continue };
            ensure!(
                used.ticks + used.per_s <= limit_s.saturating_mul(used.per_s),
                "process {pid} has nearly used up its CPU time (ulimit -t)"
            );
            limited.push(pid);
        }
        Ok(Self(limited))
    }

    /// Subtracts the used CPU time in the images in `dir`. The processes must be frozen.
    pub(super) fn update_images(&self, dir: &Path) -> Result<()> {
        if !self.0.is_empty() {
            take_off(dir, &self.0.iter().filter_map(|pid| Some((innermost_pid(*pid)?, Used::of(*pid)?.whole_s()))).collect())?;
        }
        Ok(())
    }
}

/// The smaller of the soft and the hard limit, if any is set.
fn limit_s(limits: &str) -> Option<u64> {
    let of_time = limits.lines().find_map(|line| line.strip_prefix("Max cpu time"))?;
    of_time.split_ascii_whitespace().take(2).filter_map(|value| value.parse().ok()).min()
}

/// CPU time, in kernel clock ticks.
struct Used {
    ticks: u64,
    per_s: u64,
}

impl Used {
    fn of(pid: i32) -> Option<Self> {
        let stat = Stat::read(pid).ok()?;
        let ticks = stat.user_ticks()? + stat.system_ticks()?;
        let per_s = sysconf(SysconfVar::CLK_TCK).ok().flatten().and_then(|ticks| u64::try_from(ticks).ok()).filter(|ticks| *ticks > 0)?;
        Some(Self { ticks, per_s })
    }

    /// Rounds randomly: up with a probability equal to the fraction of a second. Many short stays thus count as much as one long stay.
    fn whole_s(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        (self.ticks + u64::from(now.subsec_micros()) % self.per_s) / self.per_s
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_limits_are_parsed() {
        let limits = |soft: &str| format!("Limit  Soft Limit  Hard Limit  Units\nMax cpu time     {soft}     unlimited     seconds\n");
        assert_eq!([&limits("3600"), &limits("unlimited"), ""].map(limit_s), [Some(3600), None, None]);
    }
}
