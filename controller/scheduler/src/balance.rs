//! Balancing: runs the policy and executes its decisions.
//!
//! One decision at a time: while a target has not answered, nothing else is decided, so that the same imbalance is not acted upon twice.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_api::control::Moved;
use mosix_eligibility::eligible::{Plan, automatic};
use mosix_eligibility::facts::{Facts, check_size};
use mosix_eligibility::hazards::{hazards, is_filtered, missing_patch};
use mosix_eligibility::judging::{JudgeError, judge_process};
use mosix_eligibility::site;
use mosix_policy::{
    Affinity, Balancing, Candidate, Case, Dice, Local, Move, NodeId, Outcome, Request, Rule, Stance, Terms, Window, decide, swap_back,
};
use mosix_probe::ProcessSample;
use mosix_protocol::local::{Cause, Guest, MoveError};
use rand::{RngCore, SeedableRng};
use tokio::task::{JoinError, spawn_blocking};

use super::asking::answered;
use super::backoff::{failed, is_pinned, pin};
use super::copies::{self, Verdict};
use super::gains::Gain;
use super::habits::{self, ServedFiles};
use super::holds::{self, is_too_large};
use super::moves::reserve_and_migrate;
use super::process_tree::{self, Top, Tree};
use super::unfit::{ProcessRef, is_known_to_lack};
use super::{Scheduler, bursts, constraints, measure, polling, results, shares, usher, yielding};

/// A decision is repeated at most this often without a target whose link is too slow.
const MAX_SLOW_LINKS: usize = 8;

/// Runs the balancer: one decision per wake-up, at most eight per period. After a move has begun, the next decision follows at once.
pub async fn run(scheduler: Rc<Scheduler>) {
    let pause = (scheduler.node.config.period() / 8).max(Duration::from_millis(2));
    let (mut before, mut leaving): (Option<Instant>, _) = (None, 0);
    loop {
        scheduler.wakeup.notified().await;
        // Usually the pause has already elapsed, so no timer wakes an idle machine.
        if let Some(rest) =
            before.filter(|_| scheduler.leaving.borrow().len() <= leaving).and_then(|before| pause.checked_sub(before.elapsed()))
        {
            tokio::time::sleep(rest).await;
        }
        // This decision covers all news until now, so a stored notification must not cause another one.
        pin!(scheduler.wakeup.notified()).enable();
        (before, leaving) = (Some(Instant::now()), scheduler.leaving.borrow().len());
        let wanted = scheduler.balance.get() != Balancing::Off || scheduler.constraints.stance.get() != Stance::Open;
        let wanted = wanted && scheduler.below_floor.borrow().is_none();
        let is_free = !scheduler.migrator.is_stopping() && !scheduler.pending.borrow_mut().any_pending(Instant::now());
        if is_free
            && !usher::decide_once(&scheduler)
            && wanted
            && let Some(unmeasured) = decide_once(&scheduler)
        {
            crate::bandwidth::measure_for_decision(&scheduler, unmeasured);
        }
    }
}

/// The nodes that have refused a process in the last period.
pub(crate) fn recent_refusers(scheduler: &Scheduler) -> Vec<NodeId> {
    let mut refused_by = scheduler.backoff.refused_by.borrow_mut();
    refused_by.retain(|(_, at)| at.elapsed() < scheduler.node.config.period());
    refused_by.iter().map(|(id, _)| *id).collect()
}

/// Returns a node whose link must be measured before the decision.
fn decide_once(scheduler: &Rc<Scheduler>) -> Option<NodeId> {
    let tried = recent_refusers(scheduler);
    let mut local = local_state(scheduler, &scheduler.trees());
    let observes = observes(scheduler);
    // `node drain --all` would have to fetch each process that leaves now.
    let is_emptied = local.stance == Stance::Evict && scheduler.migrator.is_saving_job();
    if scheduler.balance.get() != Balancing::On && !observes || is_emptied {
        // Keep only the processes that must leave.
        let own = scheduler.node.id();
        local.candidates.retain(|candidate| local.stance == Stance::Drain || candidate.home != own);
    }
    yielding::avoid(scheduler, &mut local);
    let jobs = bursts::leave_out_jobs(scheduler, &mut local);
    let lives = |key: u64| scheduler.migrator.guests().contains_key(&key) || Path::new("/proc").join(key.to_string()).exists();
    scheduler.backoff.unfit.borrow_mut().retain(lives);
    let (window, after) = (corrected_window(scheduler), RefCell::new(Window::new(scheduler.node.id())));
    let mut window = window.as_ref().map_or_else(|| scheduler.peers.window.borrow(), |window| window.borrow());
    if observes {
        after.replace(Window::restore(scheduler.node.id(), window.entries().cloned().collect()));
        let mut observed = scheduler.log.observed.borrow_mut();
        observed.retain(lives);
        observed.apply(&mut local, &mut after.borrow_mut());
        window = after.borrow();
    }
    let mut unrestricted = shares::restrict(scheduler, &mut local, &window).filter(|_| scheduler.balance.get() != Balancing::Off);
    if let Some(unrestricted) = &mut unrestricted {
        unrestricted.candidates.extend(jobs);
    }
    for _ in 0..MAX_SLOW_LINKS {
        let case = Case::decide(&scheduler.params, &local, &window, scheduler.node.now_s(), &mut *scheduler.node.rng.borrow_mut(), &tried);
        let (action, why) = (case.outcome.action, case.outcome.explanation.in_words(&|id| scheduler.node.name_of(id)));
        scheduler.log.replay.borrow_mut().keep(case);
        let Some(action) = action else {
            scheduler.remember("none", None, why);
            if let Some((local, action)) = unrestricted.as_ref().and_then(|it| Some((it, shares::decide(scheduler, it, &window, &tried)?)))
            {
                drop(window);
                scheduler.remember(
                    "share",
                    Some(action.key),
                    format!("it goes to {}: {}", scheduler.node.name_of(action.target), reason(&action)),
                );
                execute(scheduler, local, &action);
            }
            break;
        };
        let candidate = local.candidates.iter_mut().find(|candidate| candidate.key == action.key)?;
        match copies::judge(scheduler, candidate, &action) {
            Verdict::MeasureFirst => return Some(action.target),
            Verdict::Stay(why) => {
                scheduler.remember("link", Some(action.key), why);
                candidate.unfit.push(action.target);
            }
            Verdict::Go => {
                drop(window);
                scheduler.remember(action.rule.name(), Some(action.key), why);
                execute(scheduler, &local, &action);
                break;
            }
        }
    }
    None
}

/// The decision that the balancer would take now if this were its only candidate, without executing it. `None` if it is not a candidate.
pub(crate) fn preview(scheduler: &Scheduler, key: u64) -> Option<(Candidate, Outcome)> {
    let mut local = local_state(scheduler, &scheduler.trees());
    local.candidates.retain(|candidate| candidate.key == key);
    yielding::avoid(scheduler, &mut local);
    let window = corrected_window(scheduler);
    let window = window.as_ref().unwrap_or(&scheduler.peers.window).borrow();
    shares::restrict(scheduler, &mut local, &window);
    let outcome =
        decide(&scheduler.params, &local, &window, scheduler.node.now_s(), &mut Dice::seed_from_u64(key), &recent_refusers(scheduler));
    Some((local.candidates.pop()?, outcome))
}

/// Whether decisions are only recorded, not executed. A node that evicts or is drained still moves processes.
pub(crate) fn observes(scheduler: &Scheduler) -> bool {
    scheduler.balance.get() == Balancing::Observe && scheduler.constraints.stance.get() == Stance::Open
}

/// Records a move without executing it.
fn observe(scheduler: &Scheduler, action: &Move) {
    scheduler.log.observed.borrow_mut().note(action);
    let target = scheduler.node.name_of(action.target);
    scheduler.remember("observed", Some(action.key), format!("it would go to {target}, but balancing only observes at this node"));
}

/// The gossip window with what only this node knows; `None` if that changes nothing.
///
/// Nodes in back-off have not refused a request, so they are removed instead of being listed as tried. A process that loads its libraries from
/// here wants no CPU at its holder yet, but soon will.
fn corrected_window(scheduler: &Scheduler) -> Option<RefCell<Window>> {
    let avoided = scheduler.backoff.node_failures.borrow_mut().avoided(Instant::now());
    let loading = scheduler.results.borrow().loading_cpus(Instant::now());
    if avoided.is_empty() && loading.is_empty() {
        return None;
    }
    let mut others: Vec<_> =
        scheduler.peers.window.borrow().entries().filter(|heard| !avoided.contains(&heard.record.node)).cloned().collect();
    for record in others.iter_mut().map(|heard| &mut heard.record) {
        record.committed = record.committed.max(loading.get(&record.node).copied().unwrap_or_default());
    }
    Some(RefCell::new(Window::restore(scheduler.node.id(), others)))
}

/// Second half of an exchange: sends a process to `back` in return for the one that this node has just accepted.
pub(crate) fn complete_exchange(scheduler: &Rc<Scheduler>, back: NodeId) {
    if scheduler.pending.borrow_mut().any_pending(Instant::now()) {
        return;
    }
    let local = local_state(scheduler, &scheduler.trees());
    if let Some(action) = swap_back(&scheduler.params, &local, back) {
        scheduler.remember(action.rule.name(), Some(action.key), format!("in exchange for a process of {}", scheduler.node.name_of(back)));
        execute(scheduler, &local, &action);
    }
}

pub(crate) fn execute(scheduler: &Rc<Scheduler>, local: &Local, action: &Move) {
    let Some(candidate) = local.candidates.iter().find(|candidate| candidate.key == action.key) else { return };
    let request = Request::automatic(scheduler.node.rng.borrow_mut().next_u64(), local, candidate, action);
    scheduler.recorder.because(request.id, constraints::reason(scheduler, candidate, action).unwrap_or_else(|| reason(action)));
    scheduler.pending.borrow_mut().add(action.key, Instant::now());
    copies::begin(scheduler, candidate, action);
    let gain = Gain::predicted(candidate, action);
    // Capture the program now: a finding from before a child's exec must not apply to its new program.
    let who = ProcessRef::of(scheduler, action.key);
    let (scheduler, action) = (scheduler.clone(), *action);
    tokio::task::spawn_local(async move {
        let is_native = action.key <= u64::from(u32::MAX) && measure::guest_containing(&scheduler, action.key).is_none();
        if is_native {
            move_native(&scheduler, who, action, request, gain).await
        } else {
            move_guest(&scheduler, who, action, request).await
        }
    });
}

/// Short reason for a move, for the event log.
pub(crate) fn reason(action: &Move) -> String {
    match action.rule {
        Rule::Balance if action.predicted_gain_s > 0.0 => format!("it runs faster there and gains {:.1} s", action.predicted_gain_s),
        Rule::Balance => "a CPU is idle there".to_owned(),
        Rule::Together => "processes with which it communicates are there".to_owned(),
        Rule::Usher => "its node is short of memory".to_owned(),
        Rule::Evict => "its node is being emptied".to_owned(),
        Rule::Rotate if action.terms == Terms::Room => "users get their fair shares, and owners come first".to_owned(),
        Rule::Rotate | Rule::Swap | Rule::SwapBack => "processes take turns on better nodes".to_owned(),
        Rule::Return => "it runs faster at home".to_owned(),
        Rule::None | Rule::Manual => String::new(),
    }
}

/// This node, with these trees as candidates.
pub(crate) fn local_state(scheduler: &Scheduler, trees: &BTreeMap<Top, Tree>) -> Local {
    let ((incoming, outgoing), crowds) = {
        let ledger = scheduler.ledger.borrow();
        (ledger.transfers(scheduler.cpus()), ledger.crowds(scheduler.node.now_s()))
    };
    let (crowded_s, more_crowded_s) = crowds;
    Local {
        figures: scheduler.figures(),
        incoming,
        outgoing,
        stance: scheduler.constraints.stance.get(),
        crowded_s,
        more_crowded_s,
        candidates: candidates(scheduler, trees),
    }
}

fn candidates(scheduler: &Scheduler, trees: &BTreeMap<Top, Tree>) -> Vec<Candidate> {
    let sample = scheduler.measured.sample.borrow();
    let guests = scheduler.migrator.guests();
    let running = guests.iter().filter(|(_, guest)| guest.running);
    let by_pid: BTreeMap<i32, (u64, &Guest)> = running.filter_map(|(group, guest)| Some((guest.outer_pid?, (*group, guest)))).collect();
    let family = process_tree::Family::new(&sample.processes);
    let guest_of = |process: &ProcessSample| {
        let first = family.line(process).take_while(|member| member.nested).last()?;
        by_pid.get(&(first.pid as i32)).map(|(_, guest)| *guest)
    };
    let candidate = |process: &ProcessSample| match by_pid.get(&(process.pid as i32)) {
        Some((group, guest)) => Some(guest_candidate(scheduler, process, trees.get(&Top::Agent(process.ppid))?, *group, guest)),
        None if process.nested => Some(split_candidate(scheduler, process, trees.get(&Top::Process(process.pid))?, guest_of(process)?)),
        None => {
            let tree = trees.get(&Top::Process(process.pid))?;
            let pinned = holds::of(scheduler, &family, process, tree).is_some();
            Some(Candidate { pinned, ..native_candidate(scheduler, process, tree) })
        }
    };
    let mut candidates: Vec<Candidate> = sample.processes.iter().filter_map(candidate).collect();
    constraints::apply(scheduler, &mut candidates);
    shares::apply_roles(scheduler, &mut candidates);
    candidates
}

/// The caller sets `pinned`.
fn native_candidate(scheduler: &Scheduler, process: &ProcessSample, tree: &Tree) -> Candidate {
    let key = u64::from(process.pid);
    let age_s = measure::age_s(process);
    let learned = results::kappa(scheduler, process.pid, process.comm).max(polling::kappa_of_peer(scheduler, process));
    let leaves_alone = tree.busiest == process.pid && tree.cpu_ns == process.cpu_ns;
    let learned = if leaves_alone { learned.max(scheduler.measured.workers.borrow().kappa(process.pid)) } else { learned };
    let history = scheduler.history(process.pid.cast_signed());
    let (resident_s, restless, work_s) = history.map_or((age_s, 0.0, 0.0), |it| (it.since.elapsed().as_secs_f64(), it.restless, it.work_s));
    let learned = learned.max(scheduler.measured.polling.borrow().kappa_of_rebuilt(process.pid, tree.busiest));
    Candidate {
        key,
        cpus: tree.cpus(),
        cpu_age_s: work(scheduler, tree).max(work_s / f64::from(tree.cpus())),
        wall_age_s: age_s,
        resident_s,
        memory_bytes: tree.rss_bytes,
        home: scheduler.node.id(),
        kappa: scheduler.measured.ipc.borrow().kappa(tree.busiest).max(learned),
        cost_s: scheduler.costs.borrow().whole(tree.rss_bytes, scheduler.measured.writes.borrow().of(process)),
        in_flight: scheduler.leaving.borrow().contains_key(&key) || scheduler.migrator.processes().contains_key(&(process.pid as i32)),
        pinned: false,
        affinity: Affinity::default(),
        needs: scheduler.baselines.needs(scheduler, process.pid.cast_signed()),
        lag_s: scheduler.measured.fairness.borrow().lag_s(process.pid),
        restless: scheduler.params.restless(restless, resident_s),
        partners: scheduler.measured.ipc.borrow().partners(tree.busiest),
        unfit: scheduler.backoff.unfit.borrow().nodes(ProcessRef { key, program: Some(process.comm) }, Instant::now()),
    }
}

fn guest_candidate(scheduler: &Scheduler, process: &ProcessSample, tree: &Tree, group: u64, guest: &Guest) -> Candidate {
    let here_s = guest.since.elapsed().as_secs_f64();
    let home = scheduler.node.id_of(&guest.home).unwrap_or(scheduler.node.id());
    let polling = scheduler.measured.polling.borrow();
    let learned = if home == scheduler.node.id() {
        results::kappa_of_returned(scheduler, group, tree.busiest).max(polling.kappa_of_returned(group, tree.busiest))
    } else {
        polling.kappa(tree.busiest)
    };
    Candidate {
        key: group,
        cpus: tree.cpus(),
        cpu_age_s: guest.work_before_s / f64::from(tree.cpus()) + work(scheduler, tree),
        wall_age_s: guest.age_before_s + here_s,
        resident_s: here_s,
        // With its growth, or it would go to a node that has to usher it away again.
        memory_bytes: tree.rss_bytes + scheduler.measured.memory.borrow().of(tree.busiest).growth.during(0.0),
        home,
        kappa: scheduler.measured.ipc.borrow().kappa(tree.busiest).max(learned),
        cost_s: scheduler.costs.borrow().whole(tree.rss_bytes, scheduler.measured.writes.borrow().of(process)),
        in_flight: scheduler.leaving.borrow().contains_key(&group) || scheduler.pending.borrow().contains(group),
        pinned: tree.has_subtrees && scheduler.constraints.stance.get() == Stance::Open
            || is_too_large(scheduler, tree)
            || is_pinned(scheduler, group, None),
        affinity: Affinity::default(),
        needs: guest.needs,
        lag_s: scheduler.measured.fairness.borrow().lag_s(process.pid),
        restless: scheduler.params.restless(guest.restless, here_s),
        partners: scheduler.measured.ipc.borrow().partners(tree.busiest),
        unfit: scheduler.backoff.unfit.borrow().nodes(ProcessRef { key: group, program: None }, Instant::now()),
    }
}

/// Candidate for splitting one process off a guest that has several.
fn split_candidate(scheduler: &Scheduler, process: &ProcessSample, tree: &Tree, guest: &Guest) -> Candidate {
    let home = scheduler.node.id_of(&guest.home).unwrap_or(scheduler.node.id());
    let (key, native) = (u64::from(process.pid), native_candidate(scheduler, process, tree));
    // On a node that evicts or is drained, the guest leaves as a whole.
    let stays = tree.has_subtrees || scheduler.constraints.stance.get() != Stance::Open;
    let polling = if home == scheduler.node.id() { 0.0 } else { scheduler.measured.polling.borrow().kappa(tree.busiest) };
    Candidate {
        home,
        kappa: native.kappa.max(polling),
        pinned: stays || is_too_large(scheduler, tree) || is_pinned(scheduler, key, Some(process.comm)),
        needs: guest.needs,
        ..native
    }
}

/// Why a local process is currently not a candidate, if the reason lies in the process itself.
pub(crate) fn why_not_candidate(scheduler: &Scheduler, pid: i32) -> Option<&'static str> {
    let trees = scheduler.measured.trees.borrow();
    match trees.get(&Top::Process(pid as u32)) {
        _ if scheduler.migrator.processes().get(&pid).is_some_and(|process| process.moving) => Some("it is being moved"),
        None if moves_with(scheduler, pid) == pid => Some(holds::IS_IDLE),
        Some(tree) if tree.has_subtrees => Some(holds::IS_PARENT),
        Some(tree) if is_too_large(scheduler, tree) => Some(holds::IS_TOO_LARGE),
        _ => None,
    }
}

/// Work that a tree has done on this node, per CPU that it can use.
fn work(scheduler: &Scheduler, tree: &Tree) -> f64 {
    tree.cpu_ns as f64 / 1e9 * scheduler.measured.speed.get().value / f64::from(tree.cpus())
}

/// Moves a process of this home that runs here.
async fn move_native(scheduler: &Rc<Scheduler>, who: ProcessRef, action: Move, request: Request, gain: Option<Gain>) {
    let trial = who.program.and_then(|comm| scheduler.results.borrow().trial(&action, comm));
    match may_leave(scheduler, action.key as i32).await {
        Err(why) => pin(scheduler, who, why),
        // Another target may have its files.
        Ok(plan) if is_known_to_lack(scheduler, who, plan.root.pid, plan.connected_descriptors(), action.target).await => {}
        Ok(_) if observes(scheduler) => observe(scheduler, &action),
        Ok(plan) => match migrate_native(scheduler, &plan, action.target, request).await {
            Ok(moved) => {
                gain.into_iter().for_each(|gain| gain.begin(scheduler, moved.pid, moved.freeze_ms / 1000.0));
                scheduler.backoff.pinned.borrow_mut().remove(&action.key);
                scheduler.backoff.node_failures.borrow_mut().clear(action.target);
                trial.into_iter().for_each(|trial| scheduler.results.borrow_mut().begin(action.key as i32, trial));
            }
            Err(error) => failed(scheduler, action.key, action.target, &error),
        },
    }
    answered(scheduler, action.key);
}

/// Moves a process. The commands of a looping script may start or end while they are examined, so that move is repeated at once.
async fn migrate_native(scheduler: &Scheduler, plan: &Plan, target: NodeId, mut request: Request) -> Result<Moved, MoveError> {
    const SCRIPT_RETRIES: u32 = 3;
    let is_script = scheduler.measured.scripts.borrow().is_charged(plan.root.pid.cast_unsigned());
    let mut retries = if is_script { SCRIPT_RETRIES } else { 0 };
    loop {
        match reserve_and_migrate(scheduler, plan.root.pid, plan.root.comm.clone(), target, request.clone()).await {
            Err(error) if retries > 0 && error.is_transient && error.cause != Cause::Refused => retries -= 1,
            result => return result,
        }
        // The target may still be releasing the reservation with the last ID.
        request.id = request.id.wrapping_add(1 << 32);
    }
}

/// Asks the home of a guest to move it, or one of its processes.
async fn move_guest(scheduler: &Scheduler, who: ProcessRef, action: Move, request: Request) {
    let first = scheduler.migrator.guests().get(&action.key).map_or(Some(action.key as i32), |guest| guest.outer_pid);
    let stays = match first {
        Some(pid) => is_known_to_lack(scheduler, who, pid, BTreeSet::new(), action.target).await,
        None => true,
    };
    if !stays && observes(scheduler) {
        observe(scheduler, &action);
        return answered(scheduler, action.key);
    }
    let is_asked = !stays
        && match measure::guest_containing(scheduler, action.key) {
            Some(group) => scheduler.migrator.request_hop(group, Some(action.key), action.target, request),
            None => request_guest_hop(scheduler, action, request),
        };
    if !is_asked {
        answered(scheduler, action.key);
    }
}

/// The plan for an automatic move of a process, or the reasons against the move.
async fn may_leave(scheduler: &Scheduler, pid: i32) -> Result<Plan, String> {
    match plan_of(scheduler, pid).await {
        Ok((plan, facts)) => {
            let mut reasons = automatic(&facts, &scheduler.rules_for(pid), scheduler.free_cpus());
            let (copy, wants_patches) = (plan.clone(), scheduler.node.config.moving.cpu_clocks);
            let cgroups = scheduler.cgroups.clone();
            let examine = move || {
                hazards(&copy).into_iter().chain(site::reason_to_stay(&copy, &cgroups)).chain(missing_patch(&copy, wants_patches)).collect()
            };
            let hazards: Vec<String> = spawn_blocking(examine).await.map_err(|error| error.to_string())?;
            let is_safe = hazards.is_empty() && !is_filtered(&facts);
            reasons.extend(hazards);
            reasons.extend(habits::imminent_recall(&plan));
            if let Some(files) = ServedFiles::of(&plan).filter(|_| reasons.is_empty()) {
                // The usual round trip includes the wait for the CPUs of this node, which the move relieves.
                let shortest_s = scheduler.peers.trips.borrow().shortest.unwrap_or_default().as_secs_f64();
                let trip_s = shortest_s.max(scheduler.node.config.measuring.home_call_us / 1e6).min(scheduler.trip_s(scheduler.node.id()));
                reasons.extend(spawn_blocking(move || files.reason_to_stay(trip_s)).await.ok().flatten());
            }
            // Draining overrides the rules for automatic moves, but never risks a wrong result.
            if reasons.is_empty() || is_safe && scheduler.constraints.stance.get() == Stance::Drain {
                Ok(plan)
            } else {
                Err(reasons.join("; "))
            }
        }
        Err(error) => {
            if let Ok(JudgeError::Stays { is_bound: true, program, .. }) = &error {
                bind(scheduler, pid as u32, Some(program));
            }
            Err(error.map_or_else(|error| error.to_string(), |error| error.to_string()))
        }
    }
}

/// The root of the tree with which a process moves; usually the process itself.
pub(crate) fn moves_with(scheduler: &Scheduler, pid: i32) -> i32 {
    let (sample, bound, now) = (scheduler.measured.sample.borrow(), scheduler.measured.bound.borrow(), Instant::now());
    let Some(process) = sample.processes.iter().find(|process| process.pid as i32 == pid) else { return pid };
    let (family, trainings) = (process_tree::Family::new(&sample.processes), scheduler.measured.trainings.borrow());
    let is_of_training = |pid| family.get(pid).is_some_and(|member| trainings.is_bound(&family, member));
    match family.top(process, |member| bound.holds(member, now) || is_of_training(member.pid)) {
        Top::Process(top) => top as i32,
        Top::Agent(_) => pid,
    }
}

/// Temporarily binds a process to its parent, unless it no longer runs the inspected `program`.
pub(crate) fn bind(scheduler: &Scheduler, pid: u32, program: Option<&str>) {
    let sample = scheduler.measured.sample.borrow();
    let is_match =
        |process: &&ProcessSample| process.pid == pid && process.ppid > 1 && program.is_none_or(|program| *process.comm == *program);
    if let Some(process) = sample.processes.iter().find(is_match) {
        scheduler.measured.bound.borrow_mut().add(process, Instant::now());
    }
}

/// Inspects a local process of this home on a blocking thread, because the kernel may stall the inspection for seconds.
async fn plan_of(scheduler: &Scheduler, pid: i32) -> Result<(Plan, Facts), Result<JudgeError, JoinError>> {
    let stubs = scheduler.stubs();
    let judge = move || {
        check_size(pid)?;
        judge_process(pid, &stubs, &[])
    };
    spawn_blocking(judge).await.map_err(Err)?.map_err(Ok)
}

/// Sends a guest's current measurements to its home, and requests a hop of the whole guest. Returns false if the guest has left.
fn request_guest_hop(scheduler: &Scheduler, action: Move, request: Request) -> bool {
    if let Some(guest) = scheduler.migrator.guests().get(&action.key) {
        let sample = scheduler.measured.sample.borrow();
        if let Some(process) = sample.processes.iter().find(|process| Some(process.pid as i32) == guest.outer_pid) {
            scheduler.migrator.report(action.key, measure::figures_of(scheduler, guest, &measure::work_of_guests(scheduler), process));
        }
    }
    scheduler.migrator.request_hop(action.key, None, action.target, request)
}
