//! What the processes that run here have got of their fair share of the cluster: the lags that rotation goes by ([`mosix_policy::lag`]).
//!
//! Kept from sample to sample, and only if rotation is switched on. A guest brings its lag along; a process of this home that has not been moved begins
//! with none. Who sleeps owes and is owed nothing.

use std::collections::BTreeMap;

use mosix_policy::lag;
use mosix_probe::ProcessSample;

/// The accounts of all processes of this node that want a CPU.
#[derive(Debug, Default)]
pub(crate) struct Fairness {
    accounts: BTreeMap<u32, Account>,
}

#[derive(Debug, Clone, Copy)]
struct Account {
    start_time_ns: u64,
    lag_s: f64,
    /// Work until the last sample, and when that was taken.
    work_s: f64,
    at_s: f64,
}

/// What a process is when it is seen for the first time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Opening {
    pub(crate) lag_s: f64,
    /// Work that is in that lag already.
    pub(crate) work_s: f64,
    /// The time that it is for.
    pub(crate) at_s: f64,
}

impl Fairness {
    /// Takes a sample: each process with its work so far on this node, and what it opens with if it is new. Whoever is not in it is forgotten.
    pub(crate) fn take<'a>(&mut self, fair: f64, now_s: f64, processes: impl Iterator<Item = (&'a ProcessSample, bool, f64, Opening)>) {
        let mut next = BTreeMap::new();
        for (process, wants, work_s, opening) in processes {
            let known = self.accounts.get(&process.pid).filter(|account| account.start_time_ns == process.start_time_ns);
            let before = known.copied().unwrap_or(Account {
                start_time_ns: process.start_time_ns,
                lag_s: opening.lag_s,
                work_s: opening.work_s,
                at_s: opening.at_s,
            });
            let dt_s = now_s - before.at_s;
            let lag_s =
                if wants && dt_s > 0.0 { lag::accrue(before.lag_s, fair, (work_s - before.work_s) / dt_s, dt_s) } else { before.lag_s };
            next.insert(process.pid, Account { lag_s, work_s, at_s: now_s, ..before });
        }
        self.accounts = next;
    }

    /// All work so far counts as so many times as much.
    pub(crate) fn scale_work(&mut self, factor: f64) {
        self.accounts.values_mut().for_each(|account| account.work_s *= factor);
    }

    /// Of a process; 0 of one that is not known.
    pub(crate) fn lag_s(&self, pid: u32) -> f64 {
        self.accounts.get(&pid).map_or(0.0, |account| account.lag_s)
    }

    /// Mean and least of these processes, for the node's record.
    pub(crate) fn summary(&self, pids: impl Iterator<Item = u32>) -> (f64, f64) {
        lag::summary(pids.filter_map(|pid| self.accounts.get(&pid)).map(|account| account.lag_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Opening = Opening { lag_s: 0.0, work_s: 0.0, at_s: 0.0 };

    fn process(pid: u32, start_time_ns: u64) -> ProcessSample {
        ProcessSample { pid, start_time_ns, ..ProcessSample::default() }
    }

    #[test]
    fn who_gets_less_than_its_share_falls_behind() {
        let (mut shares, one, two) = (Fairness::default(), process(1, 7), process(2, 7));
        shares.take(0.75, 2.0, [(&one, true, 1.0, START), (&two, true, 2.0, START)].into_iter());
        assert_eq!((shares.lag_s(1), shares.lag_s(2)), (0.5, -0.5));
        shares.take(0.75, 4.0, [(&one, true, 3.0, START), (&two, false, 2.0, START)].into_iter());
        assert_eq!((shares.lag_s(1), shares.lag_s(2)), (0.0, -0.5), "the second slept");
        assert_eq!(shares.summary([1, 2, 3].into_iter()), (-0.25, -0.5));
    }

    #[test]
    fn a_speed_that_is_corrected_is_no_work() {
        let (mut shares, process) = (Fairness::default(), process(1, 7));
        shares.take(0.5, 2.0, [(&process, true, 1.0, START)].into_iter());
        shares.scale_work(2.0);
        shares.take(0.5, 4.0, [(&process, true, 3.0, START)].into_iter());
        assert_eq!(shares.lag_s(1), 0.0);
    }

    #[test]
    fn a_guest_goes_on_with_what_it_brings_and_a_reused_pid_begins_anew() {
        let (mut shares, guest) = (Fairness::default(), process(1, 7));
        let opening = Opening { lag_s: 3.0, work_s: 0.0, at_s: 1.0 };
        shares.take(0.5, 2.0, [(&guest, true, 1.0, opening)].into_iter());
        assert_eq!(shares.lag_s(1), 2.5);
        let other = process(1, 8);
        shares.take(0.5, 3.0, [(&other, true, 9.0, Opening { lag_s: 0.0, work_s: 9.0, at_s: 3.0 })].into_iter());
        assert_eq!(shares.lag_s(1), 0.0);
        shares.take(0.5, 4.0, std::iter::empty());
        assert_eq!(shares.lag_s(1), 0.0);
    }
}
