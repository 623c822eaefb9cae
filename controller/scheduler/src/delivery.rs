//! The share of their CPUs that busy processes really get on this node. Quotas, stolen time and interrupts lower it.

use std::collections::VecDeque;
use std::path::Path;

use mosix_probe::Sample;

use crate::measure::wants_a_cpu;

/// Samples for one measurement. The best of [`MEASUREMENTS`] counts, so that a passing disturbance changes nothing.
const SAMPLES: u32 = 5;
const MEASUREMENTS: usize = 3;
/// A higher share counts as all: equal machines must stay equal.
const NEARLY_ALL: f64 = 0.8;
/// A node that looks slow may get no process that could correct this, so the result expires.
const LIFETIME_S: f64 = 600.0;

#[derive(Debug, Default)]
pub(crate) struct Delivery {
    sum: f64,
    samples: u32,
    shares: VecDeque<f64>,
    at_s: f64,
}

impl Delivery {
    /// `cpus` is the node's number of CPUs. `is_confined` tells whether a process has limits of its own, and so says nothing about the node.
    pub(crate) fn note(&mut self, sample: &Sample, cpus: u16, now_s: f64, is_confined: impl Fn(u32) -> bool) {
        let (wanted, got) = sample.processes.iter().fold((0.0, 0.0), |(wanted, got), it| (wanted + it.demand, got + it.cpu_rate));
        // The load includes processes that have ended, whose CPU time is unknown.
        if wanted < NEARLY_ALL || wanted < 0.95 * sample.load {
            return;
        }
        self.sum += got / f64::min(wanted, cpus.into());
        self.samples += 1;
        if self.samples < SAMPLES {
            return;
        }
        let share = std::mem::take(&mut self.sum) / f64::from(std::mem::take(&mut self.samples));
        if share >= NEARLY_ALL || !sample.processes.iter().any(|process| wants_a_cpu(process) && is_confined(process.pid)) {
            self.shares.push_front(share);
            self.shares.truncate(MEASUREMENTS);
            self.at_s = now_s;
        }
    }

    /// Relative to the `configured` share; 1 unless processes are known to get less.
    pub(crate) fn share(&self, configured: f64, now_s: f64) -> f64 {
        let best = self.shares.iter().copied().fold(0.0, f64::max) / configured;
        if self.shares.len() == MEASUREMENTS && best < NEARLY_ALL && now_s - self.at_s < LIFETIME_S { best } else { 1.0 }
    }
}

/// Whether the affinity of a process, or a quota that guests do not have, keeps it from using all `cpus`.
pub(crate) fn is_confined(config: &mosix_config::Config, pid: u32, cpus: u16) -> bool {
    let has_quota = || Some(has_own_quota(&mosix_sys::procfs::cgroup(pid)?, &config.freezer_root().ok()?));
    mosix_eligibility::facts::usable_cpus(pid.cast_signed()) < cpus.into() || has_quota() == Some(true)
}

/// `cgroup` is relative to the root of the hierarchy that contains the directory `guests`.
fn has_own_quota(cgroup: &str, guests: &Path) -> bool {
    let Some(root) = guests.ancestors().filter(|dir| dir.join("cgroup.controllers").exists()).last() else { return false };
    let is_limited = |dir: &Path| std::fs::read_to_string(dir.join("cpu.max")).is_ok_and(|text| !text.starts_with("max"));
    root.join(cgroup).ancestors().take_while(|dir| !guests.starts_with(dir)).any(is_limited)
}

#[cfg(test)]
mod tests {
    use mosix_probe::ProcessSample;

    use super::*;

    /// After four processes on two CPUs have got each of these rates for one measurement.
    fn after(rates: &[f64], is_confined: bool) -> Delivery {
        let mut delivery = Delivery::default();
        for cpu_rate in rates.iter().flat_map(|rate| [*rate; SAMPLES as usize]) {
            let processes = vec![ProcessSample { demand: 1.0, cpu_rate, ..ProcessSample::default() }; 4];
            delivery.note(&Sample { processes, load: 4.0, ..Sample::default() }, 2, 0.0, |_| is_confined);
        }
        delivery
    }

    #[test]
    fn the_quota_of_a_service_is_not_that_of_the_node() {
        let root = tempfile::tempdir().unwrap();
        for (dir, quota) in [("", "max"), ("node", "50000"), ("node/free", "max"), ("node/service", "20000"), ("node/service/a", "max")] {
            std::fs::create_dir_all(root.path().join(dir)).unwrap();
            std::fs::write(root.path().join(dir).join("cgroup.controllers"), "cpu").unwrap();
            std::fs::write(root.path().join(dir).join("cpu.max"), format!("{quota} 100000\n")).unwrap();
        }
        let found = ["", "node/free", "node/service/a"].map(|cgroup| has_own_quota(cgroup, &root.path().join("node/mosix")));
        assert_eq!(found, [false, false, true]);
    }

    #[test]
    fn only_a_lasting_shortfall_lowers_the_speed() {
        let limited = after(&[0.5, 0.25, 0.125, 0.25], false);
        assert_eq!([limited.share(1.0, 1.0), limited.share(0.5, 1.0), limited.share(1.0, LIFETIME_S)], [0.5, 1.0, 1.0]);
        let others = [after(&[0.25; 2], false), after(&[0.25, 0.25, 0.45], false), after(&[0.25; 3], true)];
        assert_eq!(others.map(|delivery| delivery.share(1.0, 1.0)), [1.0; 3]);
    }
}
