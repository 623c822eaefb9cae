//! Accounts of how far each local process lags behind its fair share of the cluster. Rotation is based on these lags ([`mosix_policy::lag`]).
//!
//! The accounts are updated with each sample, and only if rotation is enabled. A guest brings its lag along; a process of this home that has not moved starts
//! at zero. The lag of a sleeping process does not change.

use std::collections::BTreeMap;

use mosix_policy::lag;
use mosix_probe::ProcessSample;

/// The accounts of the processes on this node, by pid.
#[derive(Debug, Default)]
pub(crate) struct Fairness {
    accounts: BTreeMap<u32, Account>,
}

#[derive(Debug, Clone, Copy)]
struct Account {
    start_time_ns: u64,
    lag_s: f64,
    /// Work up to the last sample.
    work_s: f64,
    at_s: f64,
}

/// Initial state of the account of a newly seen process.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct InitialAccount {
    pub(crate) lag_s: f64,
    /// Work that `lag_s` already accounts for.
    pub(crate) work_s: f64,
    /// Time at which these values apply.
    pub(crate) at_s: f64,
}

impl Fairness {
    /// Updates the accounts from a sample. Each item is a process, whether it wants a CPU, its work so far on this node, and its initial state in case it is
    /// new. Accounts of other processes are dropped.
    pub(crate) fn update<'a>(
        &mut self,
        fair: f64,
        now_s: f64,
        processes: impl Iterator<Item = (&'a ProcessSample, bool, f64, InitialAccount)>,
    ) {
        let mut next = BTreeMap::new();
        for (process, wants, work_s, initial) in processes {
            let known = self.accounts.get(&process.pid).filter(|account| account.start_time_ns == process.start_time_ns);
            let before = known.copied().unwrap_or(Account {
                start_time_ns: process.start_time_ns,
                lag_s: initial.lag_s,
                work_s: initial.work_s,
                at_s: initial.at_s,
            });
            let dt_s = now_s - before.at_s;
            let lag_s =
                if wants && dt_s > 0.0 { lag::accrue(before.lag_s, fair, (work_s - before.work_s) / dt_s, dt_s) } else { before.lag_s };
            next.insert(process.pid, Account { lag_s, work_s, at_s: now_s, ..before });
        }
        self.accounts = next;
    }

    /// Multiplies all recorded work by `factor`.
    pub(crate) fn scale_work(&mut self, factor: f64) {
        self.accounts.values_mut().for_each(|account| account.work_s *= factor);
    }

    /// Lag of a process; 0 if it is unknown.
    pub(crate) fn lag_s(&self, pid: u32) -> f64 {
        self.accounts.get(&pid).map_or(0.0, |account| account.lag_s)
    }

    /// Mean and minimum lag of these processes, for the node's record.
    pub(crate) fn summary(&self, pids: impl Iterator<Item = u32>) -> (f64, f64) {
        lag::summary(pids.filter_map(|pid| self.accounts.get(&pid)).map(|account| account.lag_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: InitialAccount = InitialAccount { lag_s: 0.0, work_s: 0.0, at_s: 0.0 };

    fn process(pid: u32, start_time_ns: u64) -> ProcessSample {
        ProcessSample { pid, start_time_ns, ..ProcessSample::default() }
    }

    #[test]
    fn process_below_its_share_accrues_lag() {
        let (mut fairness, one, two) = (Fairness::default(), process(1, 7), process(2, 7));
        fairness.update(0.75, 2.0, [(&one, true, 1.0, START), (&two, true, 2.0, START)].into_iter());
        assert_eq!((fairness.lag_s(1), fairness.lag_s(2)), (0.5, -0.5));
        fairness.update(0.75, 4.0, [(&one, true, 3.0, START), (&two, false, 2.0, START)].into_iter());
        assert_eq!((fairness.lag_s(1), fairness.lag_s(2)), (0.0, -0.5), "the second slept");
        assert_eq!(fairness.summary([1, 2, 3].into_iter()), (-0.25, -0.5));
    }

    #[test]
    fn speed_correction_does_not_count_as_work() {
        let (mut fairness, process) = (Fairness::default(), process(1, 7));
        fairness.update(0.5, 2.0, [(&process, true, 1.0, START)].into_iter());
        fairness.scale_work(2.0);
        fairness.update(0.5, 4.0, [(&process, true, 3.0, START)].into_iter());
        assert_eq!(fairness.lag_s(1), 0.0);
    }

    #[test]
    fn guest_keeps_its_lag_and_reused_pid_starts_at_zero() {
        let (mut fairness, guest) = (Fairness::default(), process(1, 7));
        let initial = InitialAccount { lag_s: 3.0, work_s: 0.0, at_s: 1.0 };
        fairness.update(0.5, 2.0, [(&guest, true, 1.0, initial)].into_iter());
        assert_eq!(fairness.lag_s(1), 2.5);
        let other = process(1, 8);
        fairness.update(0.5, 3.0, [(&other, true, 9.0, InitialAccount { lag_s: 0.0, work_s: 9.0, at_s: 3.0 })].into_iter());
        assert_eq!(fairness.lag_s(1), 0.0);
        fairness.update(0.5, 4.0, std::iter::empty());
        assert_eq!(fairness.lag_s(1), 0.0);
    }
}
