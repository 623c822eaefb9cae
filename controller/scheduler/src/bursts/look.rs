//! Measures jobs between the samples of the probe, which come too seldom for them.

use std::time::{Duration, Instant};

use mosix_policy::burst::{SERVED_CALL_WORK_S, Usage};
use mosix_sys::hold::Hold;
use mosix_sys::procfs::{self, Stat, TICKS_PER_S};

use super::gates::Gates;
use super::jobs::{Burst, Job, Jobs, Kind, State};
use crate::Scheduler;
use crate::programs::Program;

/// Interval for the jobs that run at home. It grows while they keep computing.
const INTERVAL: Duration = Duration::from_millis(30);
const MAX_INTERVAL: Duration = Duration::from_millis(200);
/// Most programs have ended before this age, and cost no look.
const MIN_AGE: Duration = Duration::from_millis(5);
/// A job that has filled this much memory is held at once: hundreds of larger ones would fill the link for too long.
const START_UP_KIB: u64 = 2 << 10;

/// Whether a job has run for a clock tick, or has begun to grow. By then a trivial job has ended, and most others have installed their signal
/// handlers and announced themselves to their siblings.
pub(super) fn has_started_up(scheduler: &Scheduler, pid: i32) -> bool {
    scheduler.jobs.borrow().all.get(&pid).is_some_and(|job| job.total_s > 0.0 || job.anonymous_kib >= START_UP_KIB)
}

/// Updates the jobs that run at home. Those with a decision matter only while others wait for one.
pub(super) fn at_home(scheduler: &Scheduler, now: Instant) {
    let mut jobs = scheduler.jobs.borrow_mut();
    let is_needed = jobs.all.values().any(|job| job.is_undecided() && now >= job.started + MIN_AGE);
    let mut new = Vec::new();
    let Jobs { all, bursts, .. } = &mut *jobs;
    all.retain(|pid, job| {
        let is_due = match job.state {
            _ if job.is_driver => false,
            // Hundreds of jobs may be waiting for a CPU, and get on only slowly.
            State::New => now >= job.looked + MIN_AGE.max(now.saturating_duration_since(job.started) / 8),
            State::Home | State::Deferred if job.is_awake() => {
                is_needed && now >= job.looked + (now.saturating_duration_since(job.since) / 4).clamp(INTERVAL, MAX_INTERVAL)
            }
            State::Home | State::Deferred => is_needed && now >= job.looked + INTERVAL,
            _ => false,
        };
        let is_first = job.kind.is_none();
        let miss_rate = job.kind.as_ref().filter(|_| is_due).and_then(|kind| bursts.get(kind)).map_or(1.0, Burst::miss_rate);
        !is_due || measure(scheduler, *pid, job, miss_rate, now).map(|parent| new.extend(is_first.then_some((*pid, parent)))).is_some()
    });
    new.into_iter().for_each(|(pid, parent)| jobs.succeed_driver(pid, parent, now));
}

/// Takes the first look at a job that a gate holds. Returns whether it is undecided.
pub(super) fn at_caught(scheduler: &Scheduler, gates: &Gates, pid: i32, now: Instant) -> bool {
    let mut jobs = scheduler.jobs.borrow_mut();
    let Some(job) = jobs.all.get_mut(&pid).filter(|job| job.state == State::New) else { return false };
    let Some(parent) = measure(scheduler, pid, job, 1.0, now) else { return false };
    (job.asleep_looks, job.is_caught) = (0, true);
    if let Some(kind) = job.kind.as_ref().and_then(|own| gates.driven_by(own)) {
        (job.kind, job.is_driver) = (Some(kind.clone()), true);
    }
    jobs.succeed_driver(pid, parent, now);
    jobs.all.get(&pid).is_some_and(|job| job.state == State::New)
}

/// Updates a job from a report of its shim.
pub(crate) fn heard(scheduler: &Scheduler, pid: i32) {
    let (mut jobs, processes, now) = (scheduler.jobs.borrow_mut(), scheduler.migrator.processes(), Instant::now());
    let Some(job) = jobs.all.get_mut(&pid) else { return };
    match (processes.get(&pid), job.state) {
        (Some(process), _) if process.node != scheduler.node.id() => {
            job.calls = process.calls as f64;
            job.served_s = job.calls * call_s(scheduler);
            jobs.set(pid, Some(State::Away(process.node)), now);
        }
        (None, State::Away(_)) => jobs.exited(pid, 0.0, now),
        // It has come home as a guest, which the samples count.
        (Some(_), State::Away(_)) => drop(jobs.forget(pid, now)),
        _ => {}
    }
}

/// Notes the load of the processes that are no jobs. Call it with each new sample.
pub(crate) fn sampled(scheduler: &Scheduler) {
    let (mut jobs, sample) = (scheduler.jobs.borrow_mut(), scheduler.sample());
    let is_job = |pid: i32| jobs.all.contains_key(&pid) || jobs.exited.contains(&pid);
    let others = sample.processes.iter().filter(|process| !is_job(process.pid.cast_signed()));
    jobs.other_load = others.map(|process| process.demand).sum();
    jobs.exited.clear();
}

/// Recent round trips would mostly measure the overload that placement ends.
fn call_s(scheduler: &Scheduler) -> f64 {
    SERVED_CALL_WORK_S + scheduler.peers.trips.borrow().shortest.unwrap_or_default().as_secs_f64() * scheduler.effective_speed()
}

/// Returns the parent. `None`: the process has ended.
fn measure(scheduler: &Scheduler, pid: i32, job: &mut Job, miss_rate: f64, now: Instant) -> Option<i32> {
    let stat = Stat::read(pid).ok()?;
    job.looked = now;
    // Otherwise a second job would get the CPU of one whose hold is about to be released.
    let is_waking = || job.runs_at_home() && Hold::find(pid).is_some_and(|hold| hold.is_asleep());
    job.asleep_looks = if matches!(stat.state(), 'R' | 'D' | 't') || is_waking() { 0 } else { job.asleep_looks + 1 };
    if job.kind.is_none() {
        job.kind = Some(Kind { uid: job.uid, session: stat.session()?, program: Program::of(pid.cast_unsigned(), &job.comm) });
    }
    let work_s = |ticks: u64| ticks as f64 / TICKS_PER_S as f64 * scheduler.speed();
    job.total_s = work_s(stat.user_ticks()? + stat.system_ticks()?);
    // Time in the kernel is mostly spent on files, which remain the work of home.
    job.usage.work_s = work_s(stat.user_ticks()?);
    if job.state == State::New && job.total_s == 0.0 && job.is_awake() {
        job.anonymous_kib = procfs::number(&procfs::text(pid, "status").ok()?, "RssAnon").unwrap_or(0);
    }
    if job.runs_at_home() {
        let io = procfs::text(pid, "io").unwrap_or_default();
        let [reads, writes, read_bytes, written_bytes] =
            ["syscr", "syscw", "rchar", "wchar"].map(|name| procfs::number::<f64>(&io, name).unwrap_or(0.0));
        let byte_s = scheduler.costs.borrow().byte_s() * scheduler.effective_speed();
        // A write is acknowledged early, so it takes no round trip.
        let calls_s = reads * call_s(scheduler) + writes * SERVED_CALL_WORK_S;
        let remote_io_s = calls_s * miss_rate + (read_bytes + written_bytes) * byte_s;
        job.calls = reads + writes;
        job.usage = Usage { remote_io_s, memory_bytes: job.usage.memory_bytes.max(procfs::resident_bytes(pid).unwrap_or(0)), ..job.usage };
    }
    stat.ppid()
}
