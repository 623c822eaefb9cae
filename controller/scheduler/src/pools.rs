//! Recognises the workers of a pool, whose messages cost more than those of other processes.
//!
//! A worker takes and releases a semaphore for each message. Near the pool that needs no system call, so the probe cannot see it. On another node
//! each access is a round trip (`mosix-shm`). A worker with very short tasks therefore moves only with its pool.

use std::collections::BTreeMap;

use mosix_probe::ProcessSample;

/// Round trips of a remote worker for one task and its result, which the probe counts as one.
const TRIPS_PER_TASK: f64 = 8.0;
/// From this extra time per unit of work on, a worker stays with its pool.
const BOUND_KAPPA: f64 = 1.0;
/// CPU time in which a spawned worker has imported its modules.
const START_UP_NS: u64 = 3_000_000_000;

/// The busy processes that communicate, by pid.
#[derive(Debug, Default)]
pub(crate) struct Workers(BTreeMap<u32, Worker>);

#[derive(Debug, Clone, Copy)]
struct Worker {
    start_time_ns: u64,
    has_semaphores: bool,
    /// Its parent has some, too. A fork server has none.
    has_pool_parent: bool,
    /// The probe's estimate.
    kappa: f64,
}

impl Workers {
    /// Takes the busy processes with their measured `kappa`. `has_semaphores` is asked about a process and its parent when it is first seen.
    pub(crate) fn update<'a>(&mut self, busy: impl Iterator<Item = (&'a ProcessSample, f64)>, has_semaphores: impl Fn(u32) -> bool) {
        let mut old = std::mem::take(&mut self.0);
        for (process, kappa) in busy.filter(|(_, kappa)| *kappa > 0.0) {
            let inspect = || {
                let own = has_semaphores(process.pid);
                Worker {
                    start_time_ns: process.start_time_ns,
                    has_semaphores: own,
                    has_pool_parent: own && has_semaphores(process.ppid),
                    kappa,
                }
            };
            let known = old.remove(&process.pid).filter(|known| known.start_time_ns == process.start_time_ns);
            self.0.insert(process.pid, Worker { kappa, ..known.unwrap_or_else(inspect) });
        }
    }

    /// Extra time per unit of work if this process leaves its pool; 0 if it is no worker.
    pub(crate) fn kappa(&self, pid: u32) -> f64 {
        self.0.get(&pid).filter(|worker| worker.has_semaphores).map_or(0.0, |worker| worker.kappa * TRIPS_PER_TASK)
    }

    /// Whether this process moves only with its parent.
    pub(crate) fn is_bound(&self, pid: u32) -> bool {
        self.0.get(&pid).is_some_and(|worker| worker.has_pool_parent) && self.kappa(pid) >= BOUND_KAPPA
    }
}

/// Whether a process looks like a spawned worker that has not opened its pool's semaphores yet: opening them on another node would be a recall.
pub(crate) fn is_starting(process: &ProcessSample, parent: &ProcessSample, has_semaphores: impl Fn(u32) -> bool) -> bool {
    process.cpu_ns < START_UP_NS && process.comm == parent.comm && !has_semaphores(process.pid) && has_semaphores(parent.pid)
}

pub(crate) fn has_semaphores(pid: u32) -> bool {
    mosix_eligibility::facts::has_semaphores(pid.cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_worker_with_short_tasks_is_bound_to_its_pool() {
        let child = |pid, ppid| ProcessSample { pid, ppid, ..ProcessSample::default() };
        let (pool, server) = (5, 6);
        let [short, long, forked, other] = [child(10, pool), child(11, pool), child(12, server), child(20, pool)];
        let mut workers = Workers::default();
        workers.update([(&short, 0.25), (&long, 0.01), (&forked, 0.25), (&other, 0.25)].into_iter(), |pid| pid != server && pid != 20);
        assert_eq!([10, 11, 12, 20].map(|pid| workers.kappa(pid)), [2.0, 0.08, 2.0, 0.0]);
        assert_eq!([10, 11, 12, 20].map(|pid| workers.is_bound(pid)), [true, false, false, false]);
        workers.update([(&short, 0.01), (&long, 0.25)].into_iter(), |_| panic!("each process is inspected once"));
        assert_eq!([10, 11, 12].map(|pid| workers.is_bound(pid)), [false, true, false]);
    }

    #[test]
    fn a_young_child_of_a_pool_is_starting_until_it_has_semaphores() {
        let pool = ProcessSample { pid: 5, ..ProcessSample::default() };
        let worker = ProcessSample { pid: 6, ppid: 5, ..pool.clone() };
        assert!(is_starting(&worker, &pool, |pid| pid == 5));
        assert!(!is_starting(&worker, &pool, |_| true) && !is_starting(&worker, &pool, |_| false));
        assert!(!is_starting(&ProcessSample { cpu_ns: START_UP_NS, ..worker }, &pool, |pid| pid == 5));
    }
}
