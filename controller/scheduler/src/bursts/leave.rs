//! Moves a held job, if it and a running sibling could leave by the rules of balancing.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_api::events::PLACED;
use mosix_eligibility::eligible::{AutoRules, ChannelKind, Plan, automatic};
use mosix_eligibility::facts::{alone, check_size, has_semaphores};
use mosix_eligibility::hazards::{hazards, is_plain, missing_patch};
use mosix_eligibility::judging::{JudgeError, judge_process};
use mosix_policy::{NodeId, Pace, Request};
use mosix_protocol::local::Cause;
use mosix_sys::hold::Hold;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::{spawn_blocking, spawn_local};

use super::jobs::{Kind, State};
use crate::migrator::Migration;
use crate::programs::Program;
use crate::results::Trial;
use crate::{Scheduler, backoff, moves, troubles};

/// A sibling's examination holds for this long.
const EXAMINATION_LIFETIME: Duration = Duration::from_secs(2);
/// The event log gets one line for the placements of this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the next state of the job. `memory_bytes` is the memory that it is going to need.
pub(super) async fn leave(
    scheduler: &Rc<Scheduler>,
    (pid, kind): (i32, &Kind),
    target: NodeId,
    memory_bytes: u64,
    progress: UnboundedSender<String>,
) -> State {
    if let Some(why) = examine(scheduler, pid, kind).await {
        tracing::debug!(pid, "the jobs of its burst start at home: {why}");
        bar(scheduler, kind);
        scheduler.remember("stays", Some(pid as u64), format!("the jobs of its burst start at home: {why}"));
        return State::Home;
    }
    let request = Request { manual: false, cpus: 1, memory_bytes, ..moves::request(scheduler, pid) };
    scheduler.recorder.because(request.id, PLACED.to_owned());
    // The destination recognises a placed job by its lack of work.
    let error =
        match scheduler.migrator.migrate(Migration { pid, target, request, work_s: 0.0, lag_s: 0.0, progress: Some(progress) }).await {
            Ok(moved) => {
                note_placed(scheduler, pid, kind, target, moved.sent_bytes == 0);
                return State::Away(target);
            }
            Err(error) => error,
        };
    if error.cause == Cause::Refused {
        backoff::failed(scheduler, pid as u64, target, &error);
        return State::Held;
    }
    // A job that runs at home beside the others slows down their placement.
    let is_first_failure = scheduler.jobs.borrow_mut().all.get_mut(&pid).is_some_and(|job| !std::mem::replace(&mut job.has_failed, true));
    if error.is_transient && is_first_failure && Hold::find(pid).is_some_and(|hold| hold.precedes_program()) {
        return State::Held;
    }
    if !error.is_transient && !has_ended(pid) {
        backoff::failed(scheduler, pid as u64, target, &error);
        if let Some(burst) = scheduler.jobs.borrow_mut().bursts.get_mut(kind) {
            burst.unfit.insert(target, Instant::now() + troubles::backoff_after(burst.failures));
            burst.failures += 1;
        }
    }
    State::Home
}

fn note_placed(scheduler: &Rc<Scheduler>, pid: i32, kind: &Kind, target: NodeId, is_executed: bool) {
    scheduler.log.stats.borrow_mut().placed += 1;
    let name = scheduler.node.name_of(target);
    scheduler.remember("placed", Some(pid as u64), format!("on {name} at its start, because its burst had taken the CPUs of home"));
    let driver = scheduler.jobs.borrow().all.get(&pid).filter(|job| job.is_driver).map(|job| Program::of(pid.cast_unsigned(), &job.comm));
    let program = driver.unwrap_or_else(|| kind.program.clone());
    if scheduler.migrator.processes().contains_key(&pid) {
        let pace = Pace { demand: 1.0, work_per_s: scheduler.effective_speed() };
        scheduler.results.borrow_mut().begin(pid, Trial::placed(program.clone(), pace));
    }
    let mut jobs = scheduler.jobs.borrow_mut();
    let is_caught = jobs.all.get(&pid).is_some_and(|job| job.is_caught);
    if let Some(burst) = jobs.bursts.get_mut(kind) {
        burst.placed += 1;
        burst.needs_criu = if is_caught { !is_executed } else { burst.needs_criu };
    }
    if jobs.unreported.is_empty() {
        spawn_local(report(scheduler.clone()));
    }
    *jobs.unreported.entry(program.comm().into()).or_default() += 1;
}

async fn report(scheduler: Rc<Scheduler>) {
    tokio::time::sleep(REPORT_INTERVAL).await;
    let unreported = std::mem::take(&mut scheduler.jobs.borrow_mut().unreported);
    let counts: Vec<String> = unreported.iter().map(|(comm, count)| format!("{count} x {comm}")).collect();
    scheduler.recorder.decided("burst", None, None, &format!("placed on other nodes: {}", counts.join(", ")));
}

fn has_ended(pid: i32) -> bool {
    !mosix_sys::procfs::Stat::read(pid).is_ok_and(|stat| !stat.has_exited() && !stat.is_exiting())
}

fn bar(scheduler: &Scheduler, kind: &Kind) {
    let (mut jobs, now) = (scheduler.jobs.borrow_mut(), Instant::now());
    if let Some(burst) = jobs.bursts.get_mut(kind).filter(|burst| burst.barred_until.is_none_or(|until| now >= until)) {
        burst.barred_until = Some(now + troubles::backoff_after(burst.failures));
        burst.failures += 1;
    }
}

/// Why the job should stay. It has opened little so far, so its most advanced sibling is examined, too.
async fn examine(scheduler: &Scheduler, pid: i32, kind: &Kind) -> Option<String> {
    let examined = scheduler.jobs.borrow().bursts.get(kind).and_then(|burst| burst.examined);
    let is_due = examined.is_none_or(|at| at.elapsed() >= EXAMINATION_LIFETIME);
    let sibling = {
        let jobs = scheduler.jobs.borrow();
        jobs.most_advanced(kind, Instant::now()).filter(|_| is_due)
    };
    let (rules, cpus, stubs) =
        (AutoRules { min_age_ms: 0, ..scheduler.node.config.automatic.clone() }, scheduler.free_cpus(), scheduler.stubs());
    let wants_patches = scheduler.node.config.moving.cpu_clocks;
    let cgroups = scheduler.cgroups.clone();
    let examination = spawn_blocking(move || {
        if let Some(why) = mosix_eligibility::site::confinement(&[pid], &cgroups) {
            return Some(why);
        }
        if mosix_sys::container::differs(pid, "mnt") {
            return Some("they run in a container, and so move only after their start".to_owned());
        }
        // This saves a scan of all processes. The shim still judges whether the job can move at all.
        if !is_due && alone(pid).is_ok_and(|facts| is_plain(&facts) && automatic(&facts, &rules, cpus).is_empty()) && !has_semaphores(pid) {
            return None;
        }
        let of_sibling = sibling.and_then(|sibling| {
            match obstacle(sibling, &rules, cpus, &stubs, wants_patches) {
                Err(JudgeError::Stays { is_transient: false, is_brief: false, reasons, .. }) => Some(reasons),
                other => other.ok().flatten(),
            }
            .filter(|_| !has_ended(sibling))
        });
        of_sibling.or_else(|| {
            obstacle(pid, &rules, cpus, &stubs, wants_patches).unwrap_or_else(|error| Some(error.to_string())).filter(|_| !has_ended(pid))
        })
    });
    let why = examination.await.unwrap_or_else(|error| Some(error.to_string()));
    if let Some(burst) = scheduler.jobs.borrow_mut().bursts.get_mut(kind).filter(|_| sibling.is_some() && why.is_none()) {
        burst.examined = Some(Instant::now());
    }
    why
}

/// Returns a test of whether a running process could leave with its children. That blocks.
pub(super) fn could_leave(scheduler: &Scheduler) -> impl FnOnce(i32) -> bool + Send + use<> {
    let (rules, cpus) = (AutoRules { min_age_ms: 0, ..scheduler.node.config.automatic.clone() }, scheduler.free_cpus());
    let (stubs, wants_patches) = (scheduler.stubs(), scheduler.node.config.moving.cpu_clocks);
    move |pid| super::may_hold(pid, &rules) && matches!(obstacle(pid, &rules, cpus, &stubs, wants_patches), Ok(None))
}

fn obstacle(pid: i32, rules: &AutoRules, cpus: usize, stubs: &BTreeSet<i32>, wants_patches: bool) -> Result<Option<String>, JudgeError> {
    check_size(pid)?;
    let (plan, facts) = judge_process(pid, stubs, &[])?;
    let cooperation = || cooperates(&plan).then(|| "they have sockets, locks or semaphores, whose use is measured first".to_owned());
    Ok(automatic(&facts, rules, cpus)
        .into_iter()
        .chain(hazards(&plan))
        .next()
        .or_else(cooperation)
        .or_else(|| missing_patch(&plan, wants_patches)))
}

/// Whether the process may depend on others, as a rank of MPI or a worker of a pool does.
fn cooperates(plan: &Plan) -> bool {
    let by_channel = plan.channels.iter().any(|channel| match channel.kind {
        ChannelKind::Socket(_) => channel.fds.iter().all(|end| end.fd > nix::libc::STDERR_FILENO),
        ChannelKind::Served { locks, .. } => locks,
        ChannelKind::Listener(_) => true,
        _ => false,
    });
    by_channel || plan.has_network || has_semaphores(plan.root.pid)
}
