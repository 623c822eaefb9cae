//! Keeps balancing from moving jobs that end too soon for a move to pay, or whose loads placement is still evening out.

use mosix_policy::{Candidate, Local, Stance};
use mosix_probe::ProcessSample;

use super::jobs::State;
use crate::Scheduler;

/// From this work on, in seconds of a reference CPU for each second of the period, a job is balanced like any process.
const LONG_WORK_S: f64 = 3.0;
/// Jobs with less work than this, in the same unit, end about when their memory has been copied.
const SHORT_WORK_S: f64 = 0.7;

/// Whether a process belongs to a burst that is being placed, and may well end before it could be moved.
pub(crate) fn is_young_job(scheduler: &Scheduler, process: &ProcessSample) -> bool {
    let (jobs, pid) = (scheduler.jobs.borrow(), process.pid.cast_signed());
    let is_placed = || scheduler.migrator.guests().values().any(|guest| guest.outer_pid == Some(pid) && guest.work_before_s == 0.0);
    let burst = jobs.all.get(&pid).and_then(|job| jobs.bursts.get(job.kind.as_ref()?));
    process.cpu_ns as f64 / 1e9 * scheduler.speed() < SHORT_WORK_S * scheduler.params.period_s
        && (burst.is_some_and(|burst| burst.placed > 0) || is_placed())
}

/// Removes the young jobs of bursts from the candidates. Returns those that fair share may still move: they run, and have done more work than a
/// move costs.
pub(crate) fn leave_out_jobs(scheduler: &Scheduler, local: &mut Local) -> Vec<Candidate> {
    if local.stance != Stance::Open || !local.figures.memory_within(scheduler.params.usher_limit) {
        return Vec::new();
    }
    let (jobs, guests, window) = (scheduler.jobs.borrow(), scheduler.migrator.guests(), scheduler.peers.window.borrow());
    let has_idle_cpu =
        window.usable(&scheduler.params, scheduler.node.now_s()).any(|heard| !heard.record.closed && heard.record.figures().has_free_cpu());
    // Placement cannot use an idle CPU if it holds no job.
    let is_placing = !has_idle_cpu || jobs.count(|job| matches!(job.state, State::Held | State::Deferred | State::Leaving(_))) > 0;
    let short_s = SHORT_WORK_S * scheduler.params.period_s;
    let burst_of = |key: u64| jobs.bursts.get(jobs.all.get(&i32::try_from(key).ok()?)?.kind.as_ref()?);
    let is_of_burst = |candidate: &Candidate| match guests.get(&candidate.key) {
        Some(guest) => guest.work_before_s == 0.0,
        None if i32::try_from(candidate.key).is_ok_and(|pid| jobs.exited.contains(&pid)) => true,
        None => burst_of(candidate.key).is_some_and(|burst| is_placing && burst.placed > 0 || burst.siblings.end_before(short_s)),
    };
    let is_plain = |candidate: &Candidate| candidate.partners.is_empty() && candidate.affinity == Default::default();
    let is_young = |candidate: &Candidate| candidate.cpu_age_s < LONG_WORK_S * scheduler.params.period_s;
    let runs = |candidate: &Candidate| !i32::try_from(candidate.key).is_ok_and(|pid| jobs.holds(pid) || jobs.exited.contains(&pid));
    let young = local.candidates.extract_if(.., |candidate| is_young(candidate) && is_plain(candidate) && is_of_burst(candidate));
    young.filter(|job| runs(job) && job.cpu_age_s >= scheduler.params.cost_factor * job.cost_s).collect()
}
