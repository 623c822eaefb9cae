//! What the CPUs of a machine give: hyper-threads and efficiency cores give less than the fastest core.

use std::fs;
use std::path::Path;

/// An estimate of what a second thread adds to its core.
const SIBLING: f64 = 0.25;
/// An estimate for an efficiency core whose capacity the kernel does not tell.
const EFFICIENCY_CORE: f64 = 0.6;

/// The online CPUs in the order in which the kernel fills them, each with what it adds relative to the first.
#[derive(Debug, Clone, Default)]
pub struct Topology(Vec<(usize, f64)>);

impl Topology {
    /// That of this machine.
    #[must_use]
    pub fn read() -> Self {
        Self::below(Path::new("/sys/devices"))
    }

    fn below(devices: &Path) -> Self {
        let text = |name: &str| fs::read_to_string(devices.join(name)).unwrap_or_default();
        let efficient = list(&text("cpu_atom/cpus"));
        let worth = |cpu: usize| {
            let capacity =
                text(&format!("system/cpu/cpu{cpu}/cpu_capacity")).trim().parse().ok().filter(|capacity| (1..1024).contains(capacity));
            let core =
                capacity.map_or(if efficient.contains(&cpu) { EFFICIENCY_CORE } else { 1.0 }, |capacity: u32| f64::from(capacity) / 1024.0);
            let is_sibling =
                list(&text(&format!("system/cpu/cpu{cpu}/topology/thread_siblings_list"))).first().is_some_and(|first| *first != cpu);
            (cpu, if is_sibling { core * SIBLING } else { core })
        };
        let mut all: Vec<(usize, f64)> = list(&text("system/cpu/online")).into_iter().map(worth).collect();
        all.sort_by(|one, other| other.1.total_cmp(&one.1));
        Self(all)
    }

    /// The CPUs on which the speed of the machine is to be measured.
    pub fn fastest(&self) -> impl Iterator<Item = usize> {
        self.0.iter().take_while(|(_, worth)| *worth >= self.0[0].1).map(|(cpu, _)| *cpu)
    }

    /// The mean speed of the busy CPUs with so many processes, relative to the fastest.
    #[must_use]
    pub fn share(&self, processes: usize) -> f64 {
        let busy = &self.0[..processes.min(self.0.len())];
        busy.first().map_or(1.0, |(_, best)| busy.iter().map(|(_, worth)| worth / best).sum::<f64>() / busy.len() as f64)
    }
}

/// Reads a list such as `0-3,8`.
fn list(text: &str) -> Vec<usize> {
    let range = |part: &str| Some(part.split('-').next()?.parse().ok()?..=part.rsplit('-').next()?.parse().ok()?);
    text.trim().split(',').filter_map(range).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn efficiency_cores_fill_before_hyper_threads() {
        let devices = tempfile::tempdir().unwrap();
        for (name, text) in
            [("system/cpu/online", "0-1,3\n"), ("cpu_atom/cpus", "3\n"), ("system/cpu/cpu1/topology/thread_siblings_list", "0,1\n")]
        {
            let path = devices.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        }
        let topology = Topology::below(devices.path());
        assert_eq!([0, 1, 2, 3, 9].map(|processes| (topology.share(processes) * 100.0).round() as u32), [100, 100, 80, 62, 62]);
        assert_eq!(topology.fastest().collect::<Vec<_>>(), [0]);
    }
}
