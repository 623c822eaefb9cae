//! Places the surplus jobs of a burst on other nodes before they have memory.
//!
//! 1. The probe reports each execve(2). `jobs` lists the new programs, and `look` measures them.
//! 2. When enough siblings want a CPU, those without one are [held](mosix_sys::hold). The others run at full speed, and show what to expect.
//! 3. If the jobs gain by leaving, `gates` hold the later ones before their first instruction.
//! 4. [`mosix_policy::burst`] decides for each held job. One whose turn does not come at once runs at home meanwhile.
//! 5. `leave` orders its move. The shim has a job that has not started executed at the destination. After any failure the job runs at home.
//! 6. `balancing` corrects the result.

mod balancing;
mod gates;
mod jobs;
mod leave;
mod look;
mod sys;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_attributes::command_line::CommandLine;
use mosix_config::Config;
use mosix_eligibility::batch;
use mosix_eligibility::eligible::AutoRules;
use mosix_eligibility::facts::has_semaphores;
use mosix_eligibility::judging::{is_ours, parent_of};
use mosix_policy::burst::{Dispatch, Forecast, TICK_S, Target, Waiting, Way, dispatch_for, max_leaving};
use mosix_policy::{Affinity, Balancing, Figures, NodeId, Stance};
use mosix_probe::{ProgramEvent, ProgramEvents};
use mosix_sys::hold::{Hold, RENEWAL};
use mosix_sys::procfs::Stat;
use tokio::sync::Notify;
use tokio::task::{spawn_blocking, spawn_local};

pub(crate) use self::balancing::{is_young_job, leave_out_jobs};
use self::gates::{Gates, HEARTBEAT, Programs};
pub(crate) use self::jobs::Jobs;
use self::jobs::{Kind, State};
pub(crate) use self::look::{heard, sampled};
use crate::{Scheduler, balance, results};

/// A job that is in no burst at this age, or has not been held after this much work, is left to balancing.
const MAX_NEW_AGE: Duration = Duration::from_secs(1);
const MAX_NEW_WORK_S: f64 = 0.1;
/// So is a job that has done this much work before its turn.
const MAX_DEFERRED_WORK_S: f64 = 0.5;
/// A job runs on if its move has reached no further stage for this long.
const MAX_STALL: Duration = Duration::from_secs(1);
/// Pause while all jobs are shorter than this: looking at them only slows them down.
const CALM_TICK_S: f64 = 0.05;
/// Pause while a gate is open: a CPU that becomes free should get the next job at once.
const GATED_TICK: Duration = Duration::from_millis(2);
/// Each takes a file descriptor.
const MAX_HOLDS: usize = 512;
/// Jobs that are being stopped at once; each takes two threads.
const MAX_STOPPING: u16 = 64;

/// Whether this configuration allows it. An `automatic.min_age_ms` above the default asks to leave young processes alone.
pub fn is_wanted(config: &Config) -> bool {
    config.policy.place && config.automatic.min_age_ms <= AutoRules::default().min_age_ms
}

struct Placer {
    scheduler: Rc<Scheduler>,
    /// The rules of the user of a new process.
    affinity: Box<dyn Fn(i32) -> Affinity>,
    holds: RefCell<BTreeMap<i32, Hold>>,
    gates: RefCell<Gates>,
    /// Ends a pause: a job has been held, or has left.
    wake: Rc<Notify>,
}

/// Places jobs until the daemon exits.
///
/// # Errors
/// The events cannot be waited for.
pub async fn run(scheduler: Rc<Scheduler>, events: ProgramEvents, affinity: impl Fn(i32) -> Affinity + 'static) -> std::io::Result<()> {
    let wake = Rc::new(Notify::new());
    let gates = RefCell::new(Gates::new(scheduler.node.config.shim().ok(), wake.clone()));
    let placer = Rc::new(Placer { scheduler, affinity: Box::new(affinity), holds: RefCell::default(), gates, wake });
    let (scheduler, mut events, mut renewed) = (&placer.scheduler, sys::watch(events)?, Instant::now());
    loop {
        let due = placer.next_round(renewed);
        tokio::select! {
            biased;
            ready = events.readable() => ready?.clear_ready(),
            () = placer.wake.notified() => {}
            () = tokio::time::sleep_until(due.unwrap_or(renewed).into()), if due.is_some() => {}
        }
        // In this order: the probe has reported a process before its gate does.
        let (now, caught) = (Instant::now(), placer.gates.borrow().take_caught());
        events.get_mut().for_each(|event| placer.note(event, now));
        caught.into_iter().for_each(|pid| placer.take_caught(pid, now));
        look::at_home(scheduler, now);
        scheduler.jobs.borrow_mut().update(scheduler.cpus(), now);
        placer.decide(now);
        placer.release_decided();
        placer.update_gates(now);
        if now >= renewed + RENEWAL {
            renewed = now;
            placer.holds.borrow().values().for_each(Hold::renew);
        }
        tokio::time::sleep(placer.pause()).await;
    }
}

impl Placer {
    /// When the next round is due without an event.
    fn next_round(&self, renewed: Instant) -> Option<Instant> {
        let (jobs, is_gated, now) = (self.scheduler.jobs.borrow(), self.gates.borrow().is_any_open(), Instant::now());
        if self.holds.borrow().is_empty() && jobs.count(jobs::Job::is_undecided) == 0 {
            is_gated.then(|| now + HEARTBEAT)
        } else if jobs.only_waits_for_exits(now) {
            Some(renewed + RENEWAL)
        } else {
            Some(now + Duration::from_secs_f64(TICK_S).saturating_sub(self.pause()))
        }
    }

    /// The minimum time between two rounds.
    fn pause(&self) -> Duration {
        let is_calm = self.holds.borrow().is_empty() && self.scheduler.jobs.borrow().all_end_before(CALM_TICK_S);
        if self.gates.borrow().is_any_open() { GATED_TICK } else { Duration::from_secs_f64(if is_calm { CALM_TICK_S } else { TICK_S }) }
    }

    fn update_gates(self: &Rc<Self>, now: Instant) {
        let (jobs, mut gates) = (self.scheduler.jobs.borrow(), self.gates.borrow_mut());
        let is_wanted = |kind: &Kind| self.is_on() && jobs.wants_gate(kind, now) && !self.targets(&jobs, kind, now).is_empty();
        gates.beat(now, is_wanted);
        for kind in jobs.bursts.keys().filter(|kind| is_wanted(kind)) {
            let Some((&sibling, _)) = jobs.at_home(kind).last().filter(|_| gates.claim(kind, now)) else { continue };
            let (placer, kind, could_leave) = (self.clone(), kind.clone(), leave::could_leave(&self.scheduler));
            spawn_local(async move {
                let programs = spawn_blocking(move || Programs::of(sibling, could_leave)).await;
                placer.gates.borrow_mut().open(kind, programs.ok().flatten());
                placer.wake.notify_one();
            });
        }
    }

    /// A gate has held this process.
    fn take_caught(self: &Rc<Self>, pid: i32, now: Instant) {
        if !(look::at_caught(&self.scheduler, &self.gates.borrow(), pid, now) && self.hold(pid, true)) {
            self.set(pid, State::Home);
            spawn_blocking(move || Hold::find(pid).map(Hold::release));
        }
    }

    fn is_on(&self) -> bool {
        self.scheduler.below_floor.borrow().is_none()
            && self.scheduler.balancing() == Balancing::On
            && self.scheduler.stance() != Stance::Drain
            && !self.scheduler.migrator.is_stopping()
    }

    fn note(&self, event: ProgramEvent, now: Instant) {
        let (mut jobs, rules) = (self.scheduler.jobs.borrow_mut(), &self.scheduler.node.config.automatic);
        match event {
            ProgramEvent::Exited { pid, cpu_ns } => jobs.exited(pid, cpu_ns as f64 / 1e9 * self.scheduler.speed(), now),
            ProgramEvent::Started { pid, uid, comm } => {
                jobs.forget(pid, now);
                if self.is_on() && uid >= rules.min_uid && !is_ours(&comm) && rules.left_alone(&comm, Path::new("")).is_none() {
                    jobs.started(pid, uid, comm, now);
                }
            }
        }
    }

    /// Decides about all undecided jobs: first those that do not run yet, and among them the oldest.
    fn decide(self: &Rc<Self>, now: Instant) {
        let rank = |(pid, job): (&i32, &jobs::Job)| job.is_undecided().then_some((job.state == State::Deferred, job.started, *pid));
        let mut queue: Vec<(bool, Instant, i32)> = self.scheduler.jobs.borrow().all.iter().filter_map(rank).collect();
        queue.sort_unstable();
        // If a job must wait, so must the later siblings that would leave in the same way.
        let mut waiting: Vec<(Kind, Way)> = Vec::new();
        for (_, started, pid) in queue {
            let Some((kind, way, state)) = self.candidate(pid, now) else { continue };
            let later = Dispatch::later(now.saturating_duration_since(started).as_secs_f64());
            let is_queued = waiting.iter().any(|(other, by)| (other, *by) == (&kind, way));
            let (decision, forecast) = if is_queued { (later, Forecast::Unknown) } else { self.dispatch(pid, &kind, way, now) };
            if matches!(decision, Dispatch::Wait | Dispatch::Defer) && !is_queued {
                waiting.push((kind.clone(), way));
            }
            match (decision, state, forecast) {
                (Dispatch::Run, ..) => self.set(pid, State::Home),
                (Dispatch::Leave(target), State::Held | State::Deferred, Forecast::Gains(usage)) => {
                    self.send(pid, kind, target, usage.memory_bytes);
                }
                _ if later == Dispatch::Defer => self.set(pid, State::Deferred),
                (_, State::New, _) if look::has_started_up(&self.scheduler, pid) => _ = self.hold(pid, false),
                _ => {}
            }
        }
    }

    /// The kind, way and state of a job that is busy and part of a burst. Settles a job that is too old to become one.
    fn candidate(&self, pid: i32, now: Instant) -> Option<(Kind, Way, State)> {
        let mut jobs = self.scheduler.jobs.borrow_mut();
        let job = jobs.all.get(&pid)?;
        let kind = job.kind.clone().filter(|kind| job.is_awake() && jobs.bursts.get(kind).is_some_and(|burst| burst.is_large));
        let is_left_over = matches!(job.state, State::Held | State::Deferred) && kind.is_none();
        let is_old = match job.state {
            State::New => kind.is_none() && now >= job.started + MAX_NEW_AGE || job.total_s >= MAX_NEW_WORK_S,
            State::Deferred => job.total_s >= MAX_DEFERRED_WORK_S,
            _ => false,
        };
        // A user, or a shortage of memory, has begun to move it.
        let is_taken = matches!(job.state, State::New | State::Deferred) && self.scheduler.migrator.processes().contains_key(&pid);
        if is_old || is_left_over || is_taken || !self.is_on() || job.is_awake() && jobs.load_at_home(now) < self.scheduler.cpus() {
            jobs.set(pid, Some(State::Home), now);
            return None;
        }
        Some((kind?, jobs.way_of(job), job.state))
    }

    fn dispatch(&self, pid: i32, kind: &Kind, way: Way, now: Instant) -> (Dispatch, Forecast) {
        let (scheduler, jobs) = (&self.scheduler, self.scheduler.jobs.borrow());
        let forecast = jobs.forecast_for(way, kind, now);
        // One sibling must run, or nothing is learnt.
        let is_scout = forecast == Forecast::Unknown && jobs.at_home(kind).next().is_none();
        let Some(job) = jobs.all.get(&pid).filter(|_| !is_scout && forecast != Forecast::Stays) else { return (Dispatch::Run, forecast) };
        let waiting = Waiting {
            forecast,
            kappa: results::kappa(scheduler, pid.cast_unsigned(), job.comm),
            affinity: &crate::shares::with_roles(&self.scheduler, pid, (self.affinity)(pid)),
            age_s: now.saturating_duration_since(job.started).as_secs_f64(),
            queue: jobs.count(|job| job.is_undecided() && job.is_awake()),
            is_spread: jobs.bursts.get(kind).is_some_and(|burst| burst.siblings.are_known())
                && jobs.count(|job| job.node().is_some() && job.kind.as_ref() == Some(kind)) > 0,
        };
        let home = Figures { committed: jobs.load_at_home(now), ..scheduler.figures() };
        (dispatch_for(way, &scheduler.params, &waiting, &home, &self.targets(&jobs, kind, now)), forecast)
    }

    fn targets(&self, jobs: &Jobs, kind: &Kind, now: Instant) -> Vec<Target> {
        let (scheduler, now_s) = (&self.scheduler, self.scheduler.node.now_s());
        let mut avoided = balance::recent_refusers(scheduler);
        avoided.extend(scheduler.backoff.node_failures.borrow_mut().avoided(now));
        avoided
            .extend(jobs.bursts.get(kind).iter().flat_map(|burst| &burst.unfit).filter(|(_, until)| now < **until).map(|(node, _)| *node));
        avoided.extend(crate::yielding::avoided(scheduler));
        let is_full = jobs.count(|job| matches!(job.state, State::Leaving(_))) >= max_leaving(scheduler.cpus());
        let window = scheduler.peers.window.borrow();
        let open = window.usable(&scheduler.params, now_s).filter(|heard| !heard.record.closed && !avoided.contains(&heard.record.node));
        let targets = open.filter(|heard| heard.record.features.covers(scheduler.features)).map(|heard| Target {
            figures: jobs.corrected(
                heard.record.figures(),
                Duration::from_secs_f64(heard.age_s(now_s)),
                scheduler.node.config.period(),
                now,
            ),
            is_busy: is_full || jobs.count(|job| job.state == State::Leaving(heard.record.node)) >= scheduler.params.max_in,
        });
        targets.collect()
    }

    /// Whether a job could be placed on a CPU with instructions that home lacks.
    fn has_newer_cpus(&self) -> bool {
        let (scheduler, own) = (&self.scheduler, self.scheduler.features);
        let window = scheduler.peers.window.borrow();
        let mut others = window.usable(&scheduler.params, scheduler.node.now_s()).map(|heard| heard.record.features);
        others.any(|other| other.covers(own) && !own.covers(other))
    }

    fn set(&self, pid: i32, state: State) {
        self.scheduler.jobs.borrow_mut().set(pid, Some(state), Instant::now());
    }

    /// Changes the state at the end of a step, unless something else has happened to the job meanwhile.
    fn advance(&self, pid: i32, from: State, to: State) {
        if self.scheduler.jobs.borrow().all.get(&pid).is_some_and(|job| job.state == from) {
            self.set(pid, to);
        }
    }

    /// Begins a hold, or takes that of a gate over. Returns false if there are too many.
    fn hold(self: &Rc<Self>, pid: i32, is_caught: bool) -> bool {
        if self.holds.borrow().len() >= MAX_HOLDS || self.scheduler.jobs.borrow().count(|job| job.state == State::Stopping) >= MAX_STOPPING
        {
            return false;
        }
        self.set(pid, State::Stopping);
        let (placer, rules) = (self.clone(), self.scheduler.node.config.automatic.clone());
        let has_newer_cpus = self.has_newer_cpus();
        let may_leave = move || may_hold(pid, &rules) && !(has_newer_cpus && CommandLine::of(pid).compiles_for_own_cpu());
        let begin = move || match (may_leave(), is_caught) {
            (true, false) => Hold::begin(pid).map_or((None, State::Home), |hold| (hold, State::New)),
            (true, true) => (Hold::find(pid), State::Home),
            (false, _) => {
                is_caught.then(|| Hold::find(pid).map(Hold::release));
                (None, State::Home)
            }
        };
        spawn_local(async move {
            let (hold, without_hold) = spawn_blocking(begin).await.unwrap_or((None, State::Home));
            let state = if hold.is_some() { State::Held } else { without_hold };
            placer.holds.borrow_mut().extend(hold.map(|hold| (pid, hold)));
            placer.advance(pid, State::Stopping, state);
            placer.release_decided();
            if state == State::Held {
                placer.wake.notify_one();
            }
        });
        true
    }

    fn send(self: &Rc<Self>, pid: i32, kind: Kind, target: NodeId, memory_bytes: u64) {
        self.set(pid, State::Leaving(target));
        self.scheduler.jobs.borrow_mut().all.entry(pid).and_modify(|job| job.usage.memory_bytes = memory_bytes);
        let placer = self.clone();
        spawn_local(async move {
            let (progress, mut stages) = tokio::sync::mpsc::unbounded_channel();
            let mut leaving = std::pin::pin!(leave::leave(&placer.scheduler, (pid, &kind), target, memory_bytes, progress));
            let state = loop {
                tokio::select! {
                    state = &mut leaving => break state,
                    Some(_) = stages.recv() => {}
                    // The hold expires by itself: a tracer that woke the job would disturb the move.
                    () = tokio::time::sleep(MAX_STALL) => drop(placer.holds.borrow_mut().remove(&pid)),
                }
            };
            let is_released = state == State::Held && !placer.holds.borrow().contains_key(&pid);
            placer.advance(pid, State::Leaving(target), if is_released { State::Home } else { state });
            placer.wake.notify_one();
        });
    }

    /// Ends the holds of the jobs that no longer wait. Only a job that stays is woken: a tracer would disturb a move.
    fn release_decided(&self) {
        let jobs = self.scheduler.jobs.borrow();
        for (pid, hold) in self.holds.borrow_mut().extract_if(.., |pid, _| !jobs.holds(*pid)) {
            if jobs.all.get(&pid).is_some_and(jobs::Job::runs_at_home) {
                spawn_blocking(move || hold.release());
            }
        }
    }
}

/// The quick rules against a move. A spawned worker of a pool would be recalled when it opens the pool's semaphores, and
/// `mosixctl run` moves its child itself.
fn may_hold(pid: i32, rules: &AutoRules) -> bool {
    let (Ok(stat), Ok(program)) = (Stat::read(pid), std::fs::read_link(format!("/proc/{pid}/exe"))) else { return false };
    let is_ordinary =
        stat.policy().is_some_and(|policy| [nix::libc::SCHED_OTHER, nix::libc::SCHED_BATCH, nix::libc::SCHED_IDLE].contains(&policy));
    is_ordinary
        && stat.nice() >= Some(rules.min_nice)
        && rules.left_alone(stat.name(), &program).is_none()
        && batch::system_of(pid).is_none()
        && !parent_of(pid).is_some_and(|parent| has_semaphores(parent) || Stat::read(parent).is_ok_and(|stat| stat.name() == "mosixctl"))
}
