//! Recognises guests that poll while they wait for messages, as the ranks of MPI do.
//!
//! Such a process uses its CPU fully however late its messages are, so its work shows no loss. But it never sleeps, and spends the wait mostly in system calls.
//! Its holder counts that time as the cost of being away from home, in the policy's `kappa`. The request for a move home carries this value. Home keeps it,
//! because the wait cannot be measured there, and the process, or another rank in its place, would leave again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use mosix_policy::{Request, Terms, time_per_work};
use mosix_probe::{Channel, Comm, Counts, ProcessSample, Sample};
use mosix_sys::procfs::Stat;

use super::measure::wants_a_cpu;
use super::process_tree::Top;
use super::programs::{LIFETIME, Program};
use super::{Scheduler, results};

/// Minimum CPU time and duration of a measurement. System time is counted in ticks.
const MIN_CPU_S: f64 = 0.5;
const MIN_PERIODS: f64 = 3.0;
/// Share of system time in a polling loop. Open MPI over TCP has 0.65 to 0.78; the highest value gives the lowest loss.
const SYSTEM_SHARE: f64 = 0.78;
/// The estimate is rough, so progress counts as this much higher.
const MARGIN: f64 = 1.25;
/// Higher values change no decision.
const MAX_KAPPA: f64 = 100.0;
/// A process with more sleeps or page faults per CPU second has other reasons for its system time.
const MAX_SLEEPS_PER_S: f64 = 100.0;
const MAX_FAULTS_PER_S: f64 = 20_000.0;
/// A process has stopped communicating after this many windows without TCP traffic.
const QUIET_WINDOWS: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct Polling {
    /// Processes of guests that want a CPU, by pid.
    watched: BTreeMap<u32, Watched>,
    /// The losses with which groups of this home have returned, by group.
    returned: BTreeMap<u64, Loss>,
}

#[derive(Debug, Clone, Copy)]
struct Loss {
    kappa: f64,
    until: Instant,
    /// PID of the group's first process at home.
    root: u32,
}

#[derive(Debug, Clone, Copy)]
struct Watched {
    start_time_ns: u64,
    baseline: Usage,
    /// Share of system time in the last two measurements, newest first; 0 if the process slept or faulted.
    shares: [Option<f64>; 2],
    has_slept: bool,
    has_talked: bool,
    quiet_windows: u32,
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    at_s: f64,
    cpu_ns: u64,
    counts: Counts,
    /// User and system time.
    ticks: (u64, u64),
}

impl Usage {
    fn of(process: &ProcessSample, at_s: f64) -> Option<Self> {
        let stat = Stat::read(process.pid).ok()?;
        Some(Self { at_s, cpu_ns: process.cpu_ns, counts: process.counts, ticks: (stat.user_ticks()?, stat.system_ticks()?) })
    }
}

impl Watched {
    fn new(start_time_ns: u64, baseline: Usage) -> Self {
        Self { start_time_ns, baseline, shares: [None; 2], has_slept: false, has_talked: false, quiet_windows: 0 }
    }

    fn measure(&mut self, now: Usage) {
        let before = std::mem::replace(&mut self.baseline, now);
        let grown = |of: fn(&Usage) -> u64| of(&now).saturating_sub(of(&before)) as f64;
        let (cpu_s, user, system) = (grown(|usage| usage.cpu_ns) / 1e9, grown(|usage| usage.ticks.0), grown(|usage| usage.ticks.1));
        self.has_slept = grown(|usage| usage.counts.voluntary_switches) > MAX_SLEEPS_PER_S * cpu_s;
        let has_faulted = grown(|usage| usage.counts.minor_faults) > MAX_FAULTS_PER_S * cpu_s;
        let share = if self.has_slept || has_faulted { 0.0 } else { system / (user + system).max(1.0) };
        self.shares = [Some(share), self.shares[0]];
    }

    fn may_poll(&self) -> bool {
        !self.has_slept && self.quiet_windows < QUIET_WINDOWS
    }

    /// Uses the lower of two measurements, because one long wait at a barrier is no reason to move.
    fn kappa(&self) -> f64 {
        let ([Some(newest), Some(older)], true) = (self.shares, self.has_talked && self.may_poll()) else { return 0.0 };
        let progress = (1.0 - newest.min(older) / SYSTEM_SHARE).max(0.0) * MARGIN;
        (1.0 / progress - 1.0).clamp(0.0, MAX_KAPPA)
    }
}

impl Polling {
    /// Updates the measurements from a sample.
    pub(crate) fn watch(&mut self, sample: &Sample, now_s: f64, period_s: f64) {
        let mut old = std::mem::take(&mut self.watched);
        let has_returned = |process: &ProcessSample| self.returned.values().any(|loss| [process.pid, process.ppid].contains(&loss.root));
        for process in sample.processes.iter().filter(|process| wants_a_cpu(process) && (process.nested || has_returned(process))) {
            let known = old.remove(&process.pid).filter(|known| known.start_time_ns == process.start_time_ns);
            let Some(mut watched) = known.or_else(|| Some(Watched::new(process.start_time_ns, Usage::of(process, now_s)?))) else {
                continue;
            };
            if sample.watched_s > 0.0 {
                let talks = process.ipc.as_ref().is_some_and(|ipc| ipc.growth.channels[Channel::Tcp as usize].received.messages > 0);
                watched.has_talked |= talks;
                watched.quiet_windows = if talks { 0 } else { watched.quiet_windows.saturating_add(1) };
            }
            let cpu_s = process.cpu_ns.saturating_sub(watched.baseline.cpu_ns) as f64 / 1e9;
            if cpu_s >= MIN_CPU_S && now_s - watched.baseline.at_s >= MIN_PERIODS * period_s {
                Usage::of(process, now_s).into_iter().for_each(|usage| watched.measure(usage));
            }
            self.watched.insert(process.pid, watched);
        }
    }

    /// Extra time per unit of work that a guest's process loses by polling.
    pub(crate) fn kappa(&self, pid: u32) -> f64 {
        self.watched.get(&pid).map_or(0.0, Watched::kappa)
    }

    /// As [`Self::kappa_of_returned`], for a group with this `root` that has been rebuilt.
    pub(crate) fn kappa_of_rebuilt(&self, root: u32, pid: u32) -> f64 {
        self.returned.iter().filter(|(_, loss)| loss.root == root).map(|(group, _)| self.kappa_of_returned(*group, pid)).fold(0.0, f64::max)
    }

    /// The loss with which a group has come home, as long as its process `pid` behaves like one that polls.
    pub(crate) fn kappa_of_returned(&self, group: u64, pid: u32) -> f64 {
        let may_poll = self.watched.get(&pid).is_none_or(Watched::may_poll);
        self.returned.get(&group).filter(|loss| may_poll && loss.until > Instant::now()).map_or(0.0, |loss| loss.kappa)
    }
}

/// A process that has come home for polling.
struct Poller {
    uid: u32,
    comm: Comm,
    loss: Loss,
    /// Its loss by polling at home, where it waits for the peers that are still away.
    kappa_here: f64,
}

impl Poller {
    /// Whether a process of this home, which may be a stub, runs the same program for the same user.
    fn is_peer(&self, pid: u32, uid: u32, comm: Comm) -> bool {
        (self.uid, self.comm) == (uid, comm) && Program::of(self.loss.root, &comm) == Program::of(pid, &comm)
    }
}

/// Leaves out those that did nothing but poll: they waited for the work of others.
fn pollers(scheduler: &Scheduler) -> Vec<Poller> {
    let (polling, guests, trees) = (scheduler.measured.polling.borrow(), scheduler.migrator.guests(), scheduler.measured.trees.borrow());
    let sample = scheduler.measured.sample.borrow();
    let find = |pid: u32| sample.processes.iter().find(|other| other.pid == pid);
    let poller = |(group, loss): (&u64, &Loss)| {
        let top = match guests.get(group) {
            Some(guest) => Top::Agent(find(guest.outer_pid?.cast_unsigned())?.ppid),
            None if scheduler.migrator.processes().contains_key(&loss.root.cast_signed()) => return None,
            None => Top::Process(loss.root),
        };
        let ProcessSample { pid, uid, comm, .. } = *find(trees.get(&top)?.busiest)?;
        (polling.kappa_of_returned(*group, pid) > 0.0).then(|| Poller { uid, comm, loss: *loss, kappa_here: polling.kappa(pid) })
    };
    polling.returned.iter().filter(|(_, loss)| loss.kappa > 0.0 && loss.kappa < MAX_KAPPA).filter_map(poller).collect()
}

/// The loss that a process of this home must expect away, because a peer has come home for polling.
pub(crate) fn kappa_of_peer(scheduler: &Scheduler, process: &ProcessSample) -> f64 {
    let peers = pollers(scheduler).into_iter().filter(|poller| poller.is_peer(process.pid, process.uid, process.comm));
    peers.map(|poller| poller.loss.kappa).fold(0.0, f64::max)
}

/// Recalls the peers of a process that still polls after it has come home, if all together would be faster here. The last one away cannot find that out: it
/// sees a crowded home.
pub(crate) fn reunite(scheduler: &Rc<Scheduler>) {
    for poller in pollers(scheduler).into_iter().filter(|poller| poller.kappa_here > 0.0) {
        let home = scheduler.figures();
        let away: Vec<(i32, u64)> = {
            let processes = scheduler.migrator.processes();
            let away = processes.iter().filter(|(pid, process)| process.node != home.node && results::may_recall(scheduler, **pid));
            let peers = away.filter(|(pid, process)| poller.is_peer(pid.cast_unsigned(), process.uid, process.comm.as_str().into()));
            peers.map(|(pid, process)| (*pid, process.group)).collect()
        };
        let together = home.with_more(u16::try_from(away.len()).unwrap_or(u16::MAX), 0);
        if time_per_work(&together, 0.0) < time_per_work(&home, poller.kappa_here) {
            for (pid, group) in away {
                let loss = Loss { kappa: poller.loss.kappa.max(poller.kappa_here), root: pid.cast_unsigned(), ..poller.loss };
                scheduler.measured.polling.borrow_mut().returned.insert(group, loss);
                results::recall(scheduler, pid, "comes home: other processes of its program poll there while they wait for it".to_owned());
            }
        }
    }
}

/// Handles a request that this node has admitted. It does not name its group, so its `kappa` is kept for all groups on its source; it counts only for one
/// that is at home.
pub(crate) fn admitted(scheduler: &Scheduler, request: &Request) {
    if request.home != scheduler.node.id() || request.manual || !matches!(request.terms, Terms::Faster | Terms::Cheaper { .. }) {
        return;
    }
    let (processes, mut polling) = (scheduler.migrator.processes(), scheduler.measured.polling.borrow_mut());
    let old = std::mem::take(&mut polling.returned);
    let is_rebuilt = |loss: &Loss| loss.until > Instant::now() && scheduler.history(loss.root.cast_signed()).is_some();
    polling.returned.extend(old.iter().filter(|(_, loss)| is_rebuilt(loss) && !processes.contains_key(&loss.root.cast_signed())));
    let until = Instant::now() + LIFETIME;
    for process in processes.values() {
        let new = (process.node == request.source.node).then_some(Loss { kappa: request.kappa, until, root: process.root.cast_unsigned() });
        polling.returned.extend(new.or_else(|| old.get(&process.group).copied()).map(|loss| (process.group, loss)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `kappa` after measurements of one CPU second each, given as percent of system time and number of sleeps.
    fn kappa_after(has_talked: bool, measurements: &[(u64, u64)]) -> f64 {
        let mut usage = Usage { at_s: 0.0, cpu_ns: 0, counts: Counts::default(), ticks: (0, 0) };
        let mut watched = Watched { has_talked, ..Watched::new(0, usage) };
        for (system, sleeps) in measurements {
            usage.cpu_ns += 1_000_000_000;
            usage.counts.voluntary_switches += sleeps;
            usage.ticks = (usage.ticks.0 + 100 - system, usage.ticks.1 + system);
            watched.measure(usage);
        }
        watched.kappa()
    }

    #[test]
    fn lasting_system_time_of_a_process_that_talks_and_never_sleeps_is_a_loss() {
        let [computes, gains, loses, only_polls] = [10, 42, 62, 90].map(|system| kappa_after(true, &[(system, 0); 2]));
        assert_eq!((computes, only_polls), (0.0, MAX_KAPPA));
        assert!(gains < 1.0 && loses > 2.0, "a CPU of its own is better than half of one, and worse than a third: {gains} {loses}");
        assert_eq!(kappa_after(false, &[(90, 0); 2]), 0.0, "no traffic");
        for other in [&[(90, 0)][..], &[(5, 0), (90, 0)], &[(90, 5000); 2]] {
            assert_eq!(kappa_after(true, other), 0.0, "{other:?}");
        }
    }
}
