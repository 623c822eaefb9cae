//! The share of their CPUs that busy processes really get on this node. Quotas, stolen time and interrupts lower it.

use std::collections::VecDeque;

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
    /// `cpus` is the node's number of CPUs. `is_confined` tells whether a process is limited to some of them, and so says nothing about the node.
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
    fn only_a_lasting_shortfall_lowers_the_speed() {
        let limited = after(&[0.5, 0.25, 0.125, 0.25], false);
        assert_eq!([limited.share(1.0, 1.0), limited.share(0.5, 1.0), limited.share(1.0, LIFETIME_S)], [0.5, 1.0, 1.0]);
        let others = [after(&[0.25; 2], false), after(&[0.25, 0.25, 0.45], false), after(&[0.25; 3], true)];
        assert_eq!(others.map(|delivery| delivery.share(1.0, 1.0)), [1.0; 3]);
    }
}
