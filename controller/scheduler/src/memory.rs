//! Measures the memory of this node and of its guests: their limits, and how they grow.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mosix_policy::{Growth, Params, Pool};
use mosix_probe::{MemoryLimits, ProcessSample, Sample};

/// How often the cgroups are searched for new limits.
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);
/// Part of the node's memory before which growers are stopped. The rest is for CRIU and the kernel.
const HARD_LIMIT: f64 = 0.97;

#[derive(Debug, Default)]
pub(crate) struct Memory {
    limits: MemoryLimits,
    limits_read: Option<Instant>,
    /// Time of the last sample, and the memory in use then.
    last: Option<(f64, u64)>,
    /// Of the memory in use.
    growth: Growth,
    /// By PID: start time, size and growth.
    processes: HashMap<u32, (u64, u64, Growth)>,
    /// By group: what each guest of another home has.
    pub(crate) guests: BTreeMap<u64, Usage>,
}

/// The memory of some processes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    pub(crate) growth: Growth,
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, Self { bytes, growth }| Self {
            bytes: sum.bytes.saturating_add(bytes),
            growth: Growth { bytes_per_s: sum.growth.bytes_per_s + growth.bytes_per_s, lasted_s: sum.growth.lasted_s.max(growth.lasted_s) },
        })
    }
}

/// Memory that the kernel cannot drop.
fn size_of(process: &ProcessSample) -> u64 {
    process.rss_bytes.saturating_sub(process.rss_file_bytes).saturating_add(process.swap_bytes)
}

impl Memory {
    /// Lowers the sample's figures of the machine to what its cgroups allow. `guest_cgroups` returns those that guests enter.
    pub(crate) fn apply_limits(&mut self, sample: &mut Sample, guest_cgroups: impl FnOnce() -> Vec<PathBuf>) {
        if self.limits_read.is_none_or(|at| at.elapsed() >= LIMITS_INTERVAL) {
            self.limits = MemoryLimits::read(&guest_cgroups(), sample.memory_total_bytes);
            self.limits_read = Some(Instant::now());
        }
        for (limit, available) in self.limits.node.iter().filter_map(|limit| Some((limit, limit.available_bytes()?))) {
            sample.memory_total_bytes = sample.memory_total_bytes.min(limit.bytes);
            sample.memory_available_bytes = sample.memory_available_bytes.min(available);
            sample.memory_free_bytes = sample.memory_free_bytes.min(available);
        }
    }

    /// The limit that a cgroup sets for guests.
    pub(crate) fn guest_limit_bytes(&self) -> u64 {
        self.limits.guest_bytes.unwrap_or(u64::MAX)
    }

    /// Takes a sample. `used_bytes` is without what arrives for guests that do not run yet.
    pub(crate) fn update<'a>(&mut self, processes: impl IntoIterator<Item = &'a ProcessSample>, used_bytes: u64, now_s: f64) {
        let (before_s, used_before) = self.last.replace((now_s, used_bytes)).unwrap_or((now_s, used_bytes));
        let grown = |growth: Growth, before: u64, now: u64| growth.after(now as f64 - before as f64, now_s - before_s);
        self.growth = grown(self.growth, used_before, used_bytes);
        // The waiting CRIU of a guest holds its pages.
        let entries = processes.into_iter().filter(|process| &*process.comm != "criu").map(|process| {
            let before = self.processes.get(&process.pid).filter(|(started_ns, ..)| *started_ns == process.start_time_ns);
            let growth = before.map(|(_, bytes, growth)| grown(*growth, *bytes, size_of(process))).unwrap_or_default();
            (process.pid, (process.start_time_ns, size_of(process), growth))
        });
        self.processes = entries.collect();
    }

    pub(crate) fn of(&self, pid: u32) -> Usage {
        self.processes.get(&pid).map(|(_, bytes, growth)| Usage { bytes: *bytes, growth: *growth }).unwrap_or_default()
    }

    /// The memory of the node. It grows only as fast as both its use and its processes do: a build's compilers end as fast as they grow, and a guest
    /// that has arrived is no growth.
    pub(crate) fn of_node(&self, params: &Params, total_bytes: u64) -> Pool {
        let of_processes: f64 = self.processes.values().map(|(.., growth)| growth.bytes_per_s).sum();
        let part = |part: f64| (part * total_bytes as f64) as u64;
        Pool {
            used_bytes: self.last.map_or(0, |(_, bytes)| bytes),
            limit_bytes: part(params.usher_limit),
            hard_limit_bytes: part(HARD_LIMIT),
            growth: Growth { bytes_per_s: self.growth.bytes_per_s.min(of_processes), ..self.growth },
        }
    }

    /// The memory of the guests, which may have `limit_bytes`.
    pub(crate) fn of_guests(&self, limit_bytes: u64) -> Pool {
        let Usage { bytes, growth } = self.guests.values().copied().sum();
        Pool { used_bytes: bytes, limit_bytes, hard_limit_bytes: limit_bytes, growth }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn node_growth(steps: [(&[(u32, u64)], u64); 2]) -> f64 {
        let mut memory = Memory::default();
        for (now_s, (processes, used_mib)) in [0.0, 1.0].into_iter().zip(steps) {
            let process = |(pid, mib): &(u32, u64)| ProcessSample { pid: *pid, rss_bytes: mib * MIB, ..ProcessSample::default() };
            memory.update(&processes.iter().map(process).collect::<Vec<_>>(), used_mib * MIB, now_s);
        }
        memory.of_node(&Params::default(), 1000 * MIB).growth.bytes_per_s / MIB as f64
    }

    #[test]
    fn a_node_grows_only_by_processes_that_do() {
        assert_eq!(node_growth([(&[(1, 100)], 300), (&[(1, 150)], 350)]), 50.0);
        assert_eq!(node_growth([(&[(1, 100), (2, 50)], 300), (&[(1, 150)], 300)]), 0.0, "another one has ended");
        assert_eq!(node_growth([(&[(1, 100)], 300), (&[(1, 100), (2, 400)], 700)]), 0.0, "a guest has arrived");
    }
}
