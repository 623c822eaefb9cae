//! Whether a move pays over the link to its target: before it begins, and while its memory is copied.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosix_policy::{Candidate, Move, NodeId, Rule, time_per_work};

use crate::Scheduler;

/// Below this size a measurement of the link would cost about as much as the move.
const LARGE_BYTES: u64 = 16 << 20;
/// Shorter copies run side by side, and are never given up.
const LONG: Duration = Duration::from_secs(2);
/// A process that is here for longer does not wait for the measurement of its writes.
const WRITES_WAIT_S: f64 = 30.0;
/// A copy has the link for the time that this multiple of its memory needs there. One that takes longer is limited by a CPU, or by rewritten pages.
const TURN_FACTOR: f64 = 1.5;
/// A target is better by more than the rounding of its record.
const BETTER: f64 = 1.001;

/// The copies that balancing has begun on this node for a better CPU, by policy key.
pub(crate) type Copies = BTreeMap<u64, Underway>;

#[derive(Debug)]
pub(crate) struct Underway {
    began: Instant,
    /// For so long after its start, other long copies wait.
    turn: Duration,
    cpus: u16,
    /// Work done so far, which is also the expected rest.
    work_s: f64,
    /// Seconds per second of work on the target.
    there: f64,
    /// The last time at which the target was better.
    paid: Instant,
}

/// What the link means for a move that the policy has chosen.
pub(crate) enum Verdict {
    Go,
    MeasureFirst,
    /// For this reason.
    Stay(String),
}

pub(crate) fn judge(scheduler: &Scheduler, candidate: &Candidate, action: &Move) -> Verdict {
    if !matches!(action.rule, Rule::Balance | Rule::Together) || candidate.memory_bytes < LARGE_BYTES {
        return Verdict::Go;
    }
    // Two copies that share the link both end late.
    if scheduler.copies.borrow().values().any(|copy| copy.began.elapsed() < copy.turn) && is_long(scheduler, candidate, action.target) {
        return Verdict::Stay("it waits for the copy of another process, which fills the link".to_owned());
    }
    let bandwidths = scheduler.peers.bandwidths.borrow();
    if !bandwidths.is_current(action.target) {
        return Verdict::MeasureFirst;
    }
    let Some(bytes_per_s) = bandwidths.to(action.target) else { return Verdict::Go };
    let (sample, writes, pid) = (scheduler.sample(), scheduler.measured.writes.borrow(), pid_of(scheduler, action.key));
    let process = sample.processes.iter().find(|process| Some(process.pid.cast_signed()) == pid);
    let awaits_writes = |process| crate::writes::is_measured(scheduler, process) && writes.awaits(process);
    if candidate.resident_s < WRITES_WAIT_S && is_long(scheduler, candidate, action.target) && process.is_some_and(awaits_writes) {
        return Verdict::Stay("its copy would take long, so its write rate is measured first".to_owned());
    }
    let writes = process.and_then(|process| writes.of(process));
    let cost_s = scheduler.costs.borrow().over_link(bytes_per_s).whole(candidate.memory_bytes, writes);
    if cost_s <= scheduler.params.cost_free_s || action.predicted_gain_s > scheduler.params.cost_factor * cost_s {
        return Verdict::Go;
    }
    let (name, rate, gain_s) = (scheduler.node.name_of(action.target), mosix_api::format::bit_rate(bytes_per_s), action.predicted_gain_s);
    Verdict::Stay(format!("at {rate} to {name}, a move would cost {cost_s:.1} s to gain {gain_s:.1} s"))
}

fn is_long(scheduler: &Scheduler, candidate: &Candidate, target: NodeId) -> bool {
    time_on_link(scheduler, candidate, target) > LONG
}

/// Zero if the link has not been measured.
fn time_on_link(scheduler: &Scheduler, candidate: &Candidate, target: NodeId) -> Duration {
    let rate = scheduler.peers.bandwidths.borrow().to(target);
    rate.and_then(|rate| Duration::try_from_secs_f64(candidate.memory_bytes as f64 / rate).ok()).unwrap_or_default()
}

fn pid_of(scheduler: &Scheduler, key: u64) -> Option<i32> {
    scheduler.migrator.guests().get(&key).map_or(key.try_into().ok(), |guest| guest.outer_pid)
}

/// Follows a move that begins. One that is made for its home, its partners or a rule does not depend on the load.
pub(crate) fn begin(scheduler: &Scheduler, candidate: &Candidate, action: &Move) {
    let Some(target) = scheduler.peers.window.borrow().get(action.target).map(|heard| heard.record.figures()) else { return };
    let (there, now) = (time_per_work(&target.with_more(candidate.cpus, 0), 0.0), Instant::now());
    let is_for_cpu =
        there * BETTER < time_per_work(&scheduler.figures(), 0.0) && candidate.drag(scheduler.node.id()) <= candidate.drag(action.target);
    if action.rule == Rule::Balance && is_for_cpu {
        let on_link = time_on_link(scheduler, candidate, action.target);
        let turn = if on_link > LONG { on_link.mul_f64(TURN_FACTOR) } else { Duration::ZERO };
        let copy = Underway { began: now, turn, cpus: candidate.cpus, work_s: candidate.cpu_age_s, there, paid: now };
        scheduler.copies.borrow_mut().insert(action.key, copy);
    }
}

impl Underway {
    /// The expected gain if the process would need `here` seconds per second of work by staying. `None`: staying has been as good for a while.
    fn gain_s(&mut self, here: f64, now: Instant) -> Option<f64> {
        if here > self.there * BETTER {
            self.paid = now;
        }
        (now - self.paid < LONG).then(|| (self.work_s + (now - self.began).as_secs_f64() / here) * (here - self.there))
    }
}

/// Tells each long copy how much downtime it can afford by now.
pub(crate) fn review(scheduler: &Scheduler) {
    let (mut copies, now) = (scheduler.copies.borrow_mut(), Instant::now());
    copies.retain(|key, _| {
        let is_under_way = scheduler.is_leaving(*key) || scheduler.pending.borrow().contains(*key);
        is_under_way && !scheduler.must_shed()
    });
    for (key, copy) in copies.iter_mut().filter(|(key, _)| scheduler.is_leaving(**key)) {
        let gain_s = copy.gain_s(time_per_work(&scheduler.figures().with_more(copy.cpus, 0), 0.0), now);
        let Some(pid) = pid_of(scheduler, *key).filter(|_| now - copy.began >= LONG) else { continue };
        let limit_s = gain_s.map_or(0.0, |gain_s| (gain_s / scheduler.params.cost_factor).max(scheduler.params.cost_free_s));
        scheduler.migrator.limit_downtime(pid, Duration::try_from_secs_f64(limit_s).unwrap_or(Duration::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_given_up_when_the_crowd_stays_away() {
        let began = Instant::now();
        let mut copy = Underway { began, turn: LONG, cpus: 1, work_s: 2.0, there: 1.0, paid: began };
        let gains = [(3.0, 3), (1.0, 4), (2.0, 6), (1.0, 7), (1.0, 8)].map(|(here, s)| copy.gain_s(here, began + Duration::from_secs(s)));
        assert_eq!(gains, [Some(6.0), Some(0.0), Some(5.0), Some(0.0), None]);
    }
}
