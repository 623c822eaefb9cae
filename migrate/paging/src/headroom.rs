//! How much memory this node has left. All thresholds are multiples of its *reserve*.

use std::time::{Duration, Instant};

use mosix_runtime::sys::memory_bytes;
use mosix_sys::memory_limits::{MemoryLimit, MemoryLimits};
use mosix_sys::procfs;

/// The reserve is one part in this many of the node's memory, within the bounds below.
const RESERVE_PARTS: u64 = 32;
const MIN_RESERVE_BYTES: u64 = 48 << 20;
const MAX_RESERVE_BYTES: u64 = 2 << 30;
/// How fast a program is assumed to fill memory at most.
const FILL_BYTES_PER_S: f64 = 16e9;
const MIN_INTERVAL: Duration = Duration::from_millis(2);
const MAX_INTERVAL: Duration = Duration::from_millis(100);
/// How often the cgroups are searched for new limits.
const LIMITS_INTERVAL: Duration = Duration::from_secs(1);

/// The available memory. Each level also does what the higher ones up to [`Self::Near`] do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// Below half the reserve: processes are stopped.
    Exhausted,
    /// Below three quarters: page faults wait.
    Low,
    /// Below the reserve: pages are evicted.
    Short,
    /// Below twice the reserve: mappings are registered, and a lender hands pages on.
    Near,
    Enough,
    /// From three times the reserve: far pages return, and a lender accepts pages.
    Plenty,
}

/// One measurement.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Headroom {
    available_bytes: u64,
    reserve_bytes: u64,
}

impl Headroom {
    pub(crate) fn new(total_bytes: u64, available_bytes: u64) -> Self {
        Self { available_bytes, reserve_bytes: (total_bytes / RESERVE_PARTS).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES) }
    }

    fn floor(self, level: Level) -> u64 {
        let quarters = match level {
            Level::Exhausted => 0,
            Level::Low => 2,
            Level::Short => 3,
            Level::Near => 4,
            Level::Enough => 8,
            Level::Plenty => 12,
        };
        self.reserve_bytes / 4 * quarters
    }

    pub(crate) fn level(self) -> Level {
        let levels = [Level::Plenty, Level::Enough, Level::Near, Level::Short, Level::Low];
        levels.into_iter().find(|level| self.available_bytes >= self.floor(*level)).unwrap_or(Level::Exhausted)
    }

    /// What can be used without falling below `level`.
    pub(crate) fn above(self, level: Level) -> u64 {
        self.available_bytes.saturating_sub(self.floor(level))
    }

    /// What must be freed to reach `level`.
    pub(crate) fn below(self, level: Level) -> u64 {
        self.floor(level).saturating_sub(self.available_bytes)
    }

    /// The time until the next measurement. The kernel does not report new mappings, so only polling finds them in time.
    pub(crate) fn interval(self) -> Duration {
        Duration::from_secs_f64(self.above(Level::Enough) as f64 / FILL_BYTES_PER_S).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }
}

/// Measures the machine, and the cgroups that limit this process.
#[derive(Debug, Default)]
pub(crate) struct Gauge {
    limits: Vec<MemoryLimit>,
    total_bytes: u64,
    searched: Option<Instant>,
}

impl Gauge {
    pub(crate) fn read(&mut self) -> Headroom {
        if self.searched.is_none_or(|at| at.elapsed() >= LIMITS_INTERVAL) {
            let machine_bytes = memory_bytes("MemTotal");
            self.limits = MemoryLimits::read(&[], machine_bytes).node;
            self.total_bytes = self.limits.iter().map(|limit| limit.bytes).fold(machine_bytes, u64::min);
            self.searched = Some(Instant::now());
        }
        let of_cgroups = self.limits.iter().filter_map(MemoryLimit::available_bytes);
        Headroom::new(
            self.total_bytes,
            of_cgroups.fold(available_bytes(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default()), u64::min),
        )
    }
}

/// `MemAvailable` without the pages that `MADV_FREE` has put on the file lists: they stay there when they are used again.
fn available_bytes(meminfo: &str) -> u64 {
    let sum = |names: &[&str]| names.iter().filter_map(|name| procfs::number::<u64>(meminfo, name)).sum::<u64>() << 10;
    let freed = sum(&["Active(file)", "Inactive(file)", "Shmem"]).saturating_sub(sum(&["Cached", "Buffers"]));
    sum(&["MemAvailable"]).saturating_sub(freed)
}

#[cfg(test)]
mod tests {
    use super::Level::*;
    use super::*;

    #[test]
    fn lazily_freed_pages_are_not_available() {
        let meminfo = |kib| format!("MemAvailable: 900 kB\nBuffers: 10 kB\nCached: 120 kB\nInactive(file): {kib} kB\nShmem: 30 kB\n");
        assert_eq!([90, 100, 400].map(|kib| available_bytes(&meminfo(kib)) >> 10), [900, 900, 600]);
    }

    #[test]
    fn levels_follow_the_size_of_the_node() {
        let level = |total_mib: u64, mib: u64| Headroom::new(total_mib << 20, mib << 20).level();
        assert_eq!([23, 24, 47, 48, 96, 144].map(|mib| level(300, mib)), [Exhausted, Low, Short, Near, Enough, Plenty]);
        assert_eq!([300, 16 << 10, 1 << 20].map(|total_mib| level(total_mib, 290)), [Plenty, Low, Exhausted]);
    }
}
