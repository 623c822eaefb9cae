//! The CPU time of guests. It includes that of their exited processes, or a guest that replaces its workers would seem to stand still.

use std::collections::BTreeMap;

use mosix_probe::ProcessSample;

use crate::process_tree::Family;

/// By the PID of the agent. An entry is removed when the guest has no process.
#[derive(Debug, Default)]
pub(crate) struct GuestWork(BTreeMap<u32, Times>);

#[derive(Debug, Default)]
struct Times {
    /// By PID and start time.
    living_ns: BTreeMap<(u32, u64), u64>,
    /// Up to the last sample that has seen each.
    exited_ns: u64,
}

impl GuestWork {
    pub(crate) fn update(&mut self, processes: &[ProcessSample]) {
        let old = std::mem::take(&mut self.0);
        if !processes.iter().any(|process| process.nested) {
            return;
        }
        let family = Family::new(processes);
        for (agent, process) in processes.iter().filter_map(|process| Some((family.agent(process)?, process))) {
            self.0.entry(agent).or_default().living_ns.insert((process.pid, process.start_time_ns), process.cpu_ns);
        }
        for (times, before) in self.0.iter_mut().filter_map(|(agent, times)| Some((times, old.get(agent)?))) {
            let exited = before.living_ns.iter().filter(|(process, _)| !times.living_ns.contains_key(process));
            times.exited_ns = before.exited_ns + exited.map(|(_, ns)| ns).sum::<u64>();
        }
    }

    /// The CPU seconds of each guest on this node.
    pub(crate) fn seconds(&self) -> impl Iterator<Item = (u32, f64)> {
        self.0.iter().map(|(agent, times)| (*agent, (times.exited_ns + times.living_ns.values().sum::<u64>()) as f64 / 1e9))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_guest_grows_when_its_workers_are_replaced() {
        let process = |(pid, ppid, s): &(u32, u32, u64)| ProcessSample {
            pid: *pid,
            ppid: *ppid,
            nested: true,
            cpu_ns: s * 1_000_000_000,
            ..Default::default()
        };
        let mut work = GuestWork::default();
        let mut after = |processes: &[_]| {
            work.update(&processes.iter().map(process).collect::<Vec<_>>());
            work.seconds().collect::<Vec<_>>()
        };
        assert_eq!(after(&[(10, 9, 1), (11, 10, 5)]), [(9, 6.0)]);
        assert_eq!(after(&[(10, 9, 1), (12, 10, 2)]), [(9, 8.0)]);
        assert_eq!(after(&[]), []);
    }
}
