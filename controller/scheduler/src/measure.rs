//! Measurement: takes one sample per period, and updates the committed load from it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_config::{Measuring, Watch};
use mosix_eligibility::judging::is_ours;
use mosix_policy::{Balancing, NodeId, Stance};
use mosix_probe::{Comm, Ended, IpcMode, Probe, ProcessSample, Sample, State};
use mosix_protocol::local::{Guest, PostCopyEnd};

use super::Scheduler;
use super::fairness::InitialAccount;
use super::ipc::UnitCosts;
use super::process_tree::{self, Family, Top, Tree};
use crate::migrator::GuestFigures;
use crate::{bursts, polling, usher};
use mosix_protocol::pace;

/// A process younger than this has no useful history: if it is runnable, it counts as wanting a full CPU.
const NO_HISTORY_PERIODS: f64 = 3.0;
const NO_HISTORY_S: f64 = 0.3;
/// An exit reduces the ledger's count of competing processes only if the process lived for this many periods and wanted more than [`MIN_EXIT_DEMAND`] of a CPU
/// in the last one. This excludes stubs and short-lived programs.
const LONG_LIVED_PERIODS: f64 = 10.0;
const MIN_EXIT_DEMAND: f64 = 0.1;
/// Bounds for the interval at which a holder reports its guests to their homes; within them it is one period.
const REPORT_INTERVAL_BOUNDS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(1)];
/// Interval at which unchanged figures are reported again, because clocks drift.
const REPORT_REFRESH: Duration = Duration::from_secs(10);

/// The probe's IPC measurement mode for this configuration.
pub fn mode(measuring: &Measuring) -> IpcMode {
    match measuring.ipc {
        Watch::Off => IpcMode::Off,
        Watch::Always => IpcMode::Always,
        Watch::Windows => {
            IpcMode::Windows { open: Duration::from_millis(measuring.window_ms), every: Duration::from_millis(measuring.every_ms) }
        }
    }
}

/// Samples until the daemon exits. `has_sampled` is called before any decision is based on a new sample.
pub async fn run(scheduler: Rc<Scheduler>, mut probe: Box<dyn Probe>, has_sampled: impl Fn()) {
    *scheduler.measured.probe.borrow_mut() = probe.backend();
    *scheduler.measured.hooks.borrow_mut() = probe.hooks();
    tracing::info!(backend = probe.backend(), "measuring");
    let (mut figures_due, mut reported) = (Instant::now(), Reported::new());
    let mut broken = false;
    loop {
        match probe.sample() {
            Ok(sample) => {
                broken = false;
                if apply_sample(&scheduler, sample) {
                    probe.watch_soon();
                }
                crate::shares::count(&scheduler);
                bursts::sampled(&scheduler);
                usher::take_sample(&scheduler);
                polling::reunite(&scheduler);
                probe.rest(!scheduler.measured.sample.borrow().processes.iter().any(wants_a_cpu));
                has_sampled();
            }
            Err(error) if !broken => {
                broken = true;
                tracing::error!("cannot measure: {error}");
            }
            Err(_) => {}
        }
        let [least, most] = REPORT_INTERVAL_BOUNDS;
        if figures_due.elapsed() >= scheduler.node.config.period().clamp(least, most) {
            figures_due = Instant::now();
            report_guests(&scheduler, &mut reported);
        }
        scheduler.wakeup.notify_one();
        pace::sleep(usher::interval(&scheduler)).await;
    }
}

/// Updates the scheduler's state from a sample. Returns true if IPC should be measured soon, because a process that might leave has not been measured yet.
fn apply_sample(scheduler: &Scheduler, mut sample: Sample) -> bool {
    let taken_at_s = scheduler.node.now_s();
    let config = &scheduler.node.config;
    let guest_cgroups = || config.node.guest_cgroups.iter().cloned().chain(config.freezer_root().ok()).collect();
    scheduler.measured.memory.borrow_mut().apply_limits(&mut sample, guest_cgroups);
    remove_helpers(&mut sample.processes);
    crate::resumed::count_as_native(&mut sample.processes);
    clear_stub_demand(&mut sample.processes, &scheduler.stubs());
    let uncommitted_copies = uncommitted_copies(scheduler, &sample);
    let arriving_bytes = arriving_bytes(&sample, &uncommitted_copies);
    sample.processes.retain(|process| !process.kernel_thread && !is_ours(&process.comm) && !uncommitted_copies.contains(&process.pid));
    update_ipc(scheduler, &sample);
    update_trainings(scheduler, &sample);
    scheduler.measured.polling.borrow_mut().watch(&sample, taken_at_s, scheduler.params.period_s);
    // Fold from 0.0, because the empty sum of floats is -0.0.
    let ended = sample.ended.iter().filter(|process| !is_ours(&process.comm)).fold(0.0, |load, process| load + process.demand);
    sample.load = sample.processes.iter().fold(ended, |load, process| load + process.demand);
    charge_scripts(scheduler, &mut sample);
    update_phases(scheduler, &sample);
    scheduler.measured.guest_work.borrow_mut().update(&sample.processes);
    let running = running(scheduler, &sample);
    let fetching = fetching(scheduler, &sample);
    let used_bytes = sample.memory_total_bytes.saturating_sub(sample.memory_available_bytes);
    let used_bytes = used_bytes.saturating_sub(arriving_bytes + fetching.values().sum::<u64>());
    let complete = sample.processes.iter().filter(|process| !fetching.contains_key(&process.pid));
    scheduler.measured.memory.borrow_mut().update(complete, used_bytes, taken_at_s);
    let mut ledger = scheduler.ledger.borrow_mut();
    tracing::trace!(running, load = sample.load, processes = ?sample.processes.iter().filter(|p| p.demand > 0.01).map(|p| (p.pid, p.state, p.demand)).collect::<Vec<_>>(), "sample");
    let long_s = LONG_LIVED_PERIODS * scheduler.params.period_s;
    let worked =
        |process: &&Ended| process.demand > MIN_EXIT_DEMAND && seconds_since(process.start_time_ns) > long_s && !is_ours(&process.comm);
    sample.ended.iter().filter(worked).for_each(|_| ledger.ended(1));
    let before = ledger.committed();
    ledger.sample(running.round().clamp(0.0, f64::from(u16::MAX)) as u16, used_bytes, taken_at_s);
    ledger.note_crowd(scheduler.cpus(), taken_at_s);
    for (peer, id) in ledger.expire(taken_at_s) {
        tracing::warn!(peer, id, "a process with a reservation did not arrive in time");
    }
    if before > 0 && ledger.committed() == 0 {
        scheduler.idle.notify_one();
    }
    tracing::trace!(committed = ledger.committed(), incoming = ledger.incoming(), outgoing = ledger.outgoing(), "ledger");
    // A move takes CPU time that the sample does not list.
    if config.node.speed.is_none() && ledger.incoming() == 0 && ledger.outgoing() == 0 {
        let is_confined = |pid| crate::delivery::is_confined(config, pid, scheduler.cpus());
        scheduler.measured.delivery.borrow_mut().note(&sample, scheduler.cpus(), taken_at_s, is_confined);
    }
    drop(ledger);
    crate::copies::review(scheduler);
    if scheduler.params.rotation {
        update_fairness(scheduler, &sample, taken_at_s);
    }
    let trees = find_trees(scheduler, &sample);
    let needs_measurement = {
        let (ipc, balances) = (scheduler.measured.ipc.borrow(), scheduler.balance.get() != Balancing::Off);
        balances && sample.processes.iter().any(|process| !process.nested && wants_a_cpu(process) && ipc.needs_measurement(process))
    };
    crate::history::sweep(scheduler);
    scheduler.results.borrow_mut().watch(&trees, scheduler.measured.speed.get().value);
    *scheduler.measured.trees.borrow_mut() = trees;
    *scheduler.measured.sample.borrow_mut() = sample;
    needs_measurement
}

fn charge_scripts(scheduler: &Scheduler, sample: &mut Sample) {
    let (stubs, jobs) = (scheduler.migrator.processes(), scheduler.jobs.borrow());
    let is_separate = |pid: u32| stubs.get(&pid.cast_signed()).is_some_and(|process| process.is_stub) || jobs.holds(pid.cast_signed());
    let (times, rules) = (((seconds_since(0) * 1e9) as u64, sample.period_s), &scheduler.node.config.automatic);
    scheduler.measured.scripts.borrow_mut().charge(&mut sample.processes, times, rules, is_separate, &crate::scripts::Proc);
}

fn update_trainings(scheduler: &Scheduler, sample: &Sample) {
    let mut trainings = scheduler.measured.trainings.borrow_mut();
    trainings.update(&sample.processes, crate::trainings::is_fork_server);
    if !trainings.is_empty() {
        let family = Family::new(&sample.processes);
        scheduler.measured.ipc.borrow_mut().keep_together(|pid| family.get(pid).is_some_and(|it| trainings.has_member(&family, it)));
    }
}

fn update_phases(scheduler: &Scheduler, sample: &Sample) {
    // Only guests at home matter here.
    let has_own_guests = scheduler.migrator.guests().values().any(|guest| guest.home == scheduler.node.identity.name());
    let busy = sample.processes.iter().filter(|process| wants_a_cpu(process) && (has_own_guests || !process.nested));
    let has_moved = |process: &ProcessSample| process.nested || scheduler.history(process.pid.cast_signed()).is_some();
    scheduler.measured.phases.borrow_mut().update(busy.map(|process| (process, has_moved(process))), crate::phases::calls);
}

/// Zeroes the demand of stubs. Otherwise the load from before a move would still count here, and another process would be sent away.
fn clear_stub_demand(processes: &mut [ProcessSample], stubs: &BTreeSet<i32>) {
    for stub in processes.iter_mut().filter(|process| stubs.contains(&(process.pid as i32))) {
        (stub.demand, stub.cpu_rate) = (0.0, 0.0);
    }
}

/// Removes the programs that `mosixd` and the shims run, such as `nft`. On a slow node they would make each move look like a further job.
fn remove_helpers(processes: &mut Vec<ProcessSample>) {
    // PID 1 also adopts the orphans of users.
    let is_daemon = |process: &&ProcessSample| process.pid != 1 && matches!(&*process.comm, "mosixd" | "mosix-shim");
    let daemons: BTreeSet<u32> = processes.iter().filter(is_daemon).map(|process| process.pid).collect();
    processes.retain(|process| process.nested || is_ours(&process.comm) || !daemons.contains(&process.ppid));
}

fn find_trees(scheduler: &Scheduler, sample: &Sample) -> BTreeMap<Top, Tree> {
    let mut bound = scheduler.measured.bound.borrow_mut();
    bound.forget_ended(&sample.processes);
    let now = Instant::now();
    // On a node that evicts or is drained, sleeping processes leave too.
    let all = scheduler.constraints.stance.get() != Stance::Open;
    let ipc = scheduler.measured.ipc.borrow();
    // A guest that would want a CPU at home, but spends its time waiting for home instead.
    let is_held_up = |process: &ProcessSample| process.nested && process.demand * (1.0 + ipc.kappa(process.pid)) >= WANTS_A_CPU;
    let mut workers = scheduler.measured.workers.borrow_mut();
    let busy = sample.processes.iter().filter(|process| wants_a_cpu(process));
    workers.update(busy.map(|process| (process, ipc.kappa(process.pid))), crate::pools::has_semaphores);
    let trainings = scheduler.measured.trainings.borrow();
    let family = (!trainings.is_empty()).then(|| Family::new(&sample.processes));
    let is_of_training = |pid| family.as_ref().is_some_and(|family| family.get(pid).is_some_and(|it| trainings.is_bound(family, it)));
    let is_bound = |process: &ProcessSample| bound.holds(process, now) || workers.is_bound(process.pid) || is_of_training(process.pid);
    process_tree::find(&sample.processes, |process| all || wants_a_cpu(process) || is_held_up(process), is_bound)
}

/// CPU demand of all processes, for the committed load.
fn running(scheduler: &Scheduler, sample: &Sample) -> f64 {
    let leaving = scheduler.leaving.borrow();
    if leaving.is_empty() {
        return sample.processes.iter().map(|process| wants(scheduler, process)).sum();
    }
    // A leaving process counts in full until it is gone, even while frozen, because the ledger subtracts it.
    let family = Family::new(&sample.processes);
    let guests = scheduler.migrator.guests();
    let firsts = guests.iter().filter(|(group, _)| leaving.contains_key(group)).filter_map(|(_, guest)| guest.outer_pid);
    let firsts: BTreeSet<u32> = firsts.map(|pid| pid as u32).collect();
    let agents: BTreeSet<u32> =
        sample.processes.iter().filter(|process| firsts.contains(&process.pid)).map(|process| process.ppid).collect();
    let leaves = |process: &&ProcessSample| match family.agent(process) {
        Some(agent) if agents.contains(&agent) || family.line(process).any(|member| firsts.contains(&member.pid)) => true,
        _ => family.line(process).any(|member| leaving.contains_key(&u64::from(member.pid))),
    };
    let staying: f64 = sample.processes.iter().filter(|process| !leaves(process)).map(|process| wants(scheduler, process)).sum();
    staying + leaving.values().map(|cpus| f64::from(*cpus)).sum::<f64>()
}

/// Number of CPUs that a guest can use; `pid` is its first process.
pub(crate) fn cpus_of_guest(scheduler: &Scheduler, pid: i32) -> u16 {
    let (sample, trees) = (scheduler.measured.sample.borrow(), scheduler.measured.trees.borrow());
    let agent = sample.processes.iter().find(|process| process.pid as i32 == pid).map(|process| process.ppid);
    // A process that is about to be split off is the root of its own tree.
    let tree = trees.get(&Top::Process(pid as u32)).or_else(|| trees.get(&Top::Agent(agent?)));
    tree.map_or(1, Tree::cpus)
}

/// The group of the guest to which a process belongs.
pub(crate) fn guest_containing(scheduler: &Scheduler, key: u64) -> Option<u64> {
    let sample = scheduler.measured.sample.borrow();
    let process = sample.processes.iter().find(|process| process.nested && u64::from(process.pid) == key)?;
    let family = Family::new(&sample.processes);
    let first = family.line(process).take_while(|member| member.nested).last()?.pid as i32;
    let guests = scheduler.migrator.guests();
    guests.iter().find(|(_, guest)| guest.outer_pid == Some(first)).map(|(group, _)| *group)
}

/// Number of CPUs that a process and its descendants can use.
pub(crate) fn cpus_below(scheduler: &Scheduler, pid: u32) -> u16 {
    let sample = scheduler.measured.sample.borrow();
    let family = Family::new(&sample.processes);
    let wanting = sample.processes.iter().filter(|process| wants_a_cpu(process));
    let below = wanting.filter(|process| family.line(process).any(|member| member.pid == pid));
    Tree { demand: below.map(|process| process.demand).sum(), ..Tree::default() }.cpus()
}

/// A process that wants less than half a CPU would not run faster elsewhere.
const WANTS_A_CPU: f64 = 0.5;

pub(crate) fn wants_a_cpu(process: &ProcessSample) -> bool {
    process.demand >= WANTS_A_CPU
}

/// Updates each process's lag behind its fair share.
fn update_fairness(scheduler: &Scheduler, sample: &Sample, now_s: f64) {
    let fair = mosix_policy::lag::fair_rate(&scheduler.params, &scheduler.figures(), &scheduler.peers.window.borrow(), now_s);
    let guests: BTreeMap<u32, InitialAccount> =
        scheduler.migrator.guests().values().filter_map(|guest| initial_account(guest, now_s)).collect();
    let accounts = sample.processes.iter().filter(|process| !process.nested || guests.contains_key(&process.pid)).map(|process| {
        let work_s = work(scheduler, process);
        let fresh = InitialAccount { lag_s: 0.0, work_s, at_s: now_s };
        (process, wants_a_cpu(process), work_s, guests.get(&process.pid).copied().unwrap_or(fresh))
    });
    let mut fairness = scheduler.measured.fairness.borrow_mut();
    fairness.update(fair, now_s, accounts);
    scheduler
        .measured
        .lags
        .set(fairness.summary(sample.processes.iter().filter(|process| wants_a_cpu(process)).map(|process| process.pid)));
}

fn update_ipc(scheduler: &Scheduler, sample: &Sample) {
    if sample.watched_s <= 0.0 {
        return;
    }
    let (trip_s, byte_s) = (|other| scheduler.trip_s(other), scheduler.costs.borrow().byte_s());
    let costs =
        UnitCosts { trip_s: &trip_s, byte_s, speed: scheduler.measured.speed.get().value, effective_speed: scheduler.effective_speed() };
    let member = |ip| Some(NodeId(scheduler.node.identity.members().at(ip)?.id));
    let guests = scheduler.migrator.guests();
    let firsts: BTreeMap<i32, NodeId> =
        guests.values().filter_map(|guest| Some((guest.outer_pid?, scheduler.node.id_of(&guest.home)?))).collect();
    let of_first = |process: &ProcessSample| Some((process.ppid, *firsts.get(&(process.pid as i32))?));
    let by_agent: BTreeMap<u32, NodeId> = sample.processes.iter().filter_map(of_first).collect();
    let family = Family::new(&sample.processes);
    let home = |process| family.agent(process).and_then(|agent| by_agent.get(&agent).copied()).unwrap_or(scheduler.node.id());
    scheduler.measured.ipc.borrow_mut().learn(sample, &costs, scheduler.node.id(), member, home);
}

fn initial_account(guest: &Guest, now_s: f64) -> Option<(u32, InitialAccount)> {
    let at_s = now_s - guest.since.elapsed().as_secs_f64();
    Some((u32::try_from(guest.outer_pid?).ok()?, InitialAccount { lag_s: guest.lag_before_s, work_s: 0.0, at_s }))
}

/// Memory already received for incoming processes. Their reservations cover all of it, so it must not count twice.
fn arriving_bytes(sample: &Sample, uncommitted_copies: &BTreeSet<u32>) -> u64 {
    let arriving = |process: &&ProcessSample| &*process.comm == "criu" || uncommitted_copies.contains(&process.pid);
    sample.processes.iter().filter(arriving).map(|process| process.rss_bytes).sum()
}

/// The resident memory of guests' processes that are in a post-copy, by PID. Their reservations cover it, and its increase is no growth.
fn fetching(scheduler: &Scheduler, sample: &Sample) -> BTreeMap<u32, u64> {
    let guests = scheduler.migrator.guests();
    let firsts: Vec<i32> =
        guests.values().filter(|guest| guest.postcopy == Some(PostCopyEnd::Fetching)).filter_map(|guest| guest.outer_pid).collect();
    if firsts.is_empty() {
        return BTreeMap::new();
    }
    let family = Family::new(&sample.processes);
    let agents: Vec<u32> = firsts.iter().filter_map(|pid| Some(family.get(pid.unsigned_abs())?.ppid)).collect();
    let is_fetching = |process: &&ProcessSample| family.agent(process).is_some_and(|agent| agents.contains(&agent));
    sample.processes.iter().filter(is_fetching).map(|process| (process.pid, process.rss_bytes)).collect()
}

/// Restored copies that wait for home's commit. Their reservations already count them, and they may never run. Counting them twice would make the node look
/// fuller than it is and cause needless moves.
fn uncommitted_copies(scheduler: &Scheduler, sample: &Sample) -> BTreeSet<u32> {
    let guests = scheduler.migrator.guests();
    let running: BTreeSet<i32> = guests.values().filter_map(|guest| guest.outer_pid).collect();
    let coming = guests.values().filter(|guest| guest.outer_pid.is_none());
    let Some(longest_s) = coming.map(|guest| guest.since.elapsed().as_secs_f64()).max_by(f64::total_cmp) else { return BTreeSet::new() };
    let agents: BTreeSet<u32> = sample.processes.iter().filter(|process| is_ours(&process.comm)).map(|process| process.pid).collect();
    // Orphans of other guests are older.
    let is_new = |process: &&ProcessSample| process.nested && age_s(process) <= longest_s && agents.contains(&process.ppid);
    let restored = sample.processes.iter().filter(is_new);
    restored.map(|process| process.pid).filter(|pid| !running.contains(&(*pid as i32))).collect()
}

/// CPU demand of a process, for the committed load.
fn wants(scheduler: &Scheduler, process: &ProcessSample) -> f64 {
    if scheduler.jobs.borrow().holds(process.pid.cast_signed()) {
        return 1.0;
    }
    let young_s = (NO_HISTORY_PERIODS * scheduler.params.period_s).max(NO_HISTORY_S);
    if process.state == State::Running && age_s(process) < young_s { process.demand.max(1.0) } else { process.demand }
}

/// Seconds since a process was started.
pub fn age_s(process: &ProcessSample) -> f64 {
    seconds_since(process.start_time_ns)
}

/// Seconds since a `CLOCK_BOOTTIME` timestamp.
pub(crate) fn seconds_since(boottime_ns: u64) -> f64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from);
    now.saturating_sub(Duration::from_nanos(boottime_ns)).as_secs_f64()
}

/// Work that a process has done on this node: CPU seconds times speed.
pub(crate) fn work_of(scheduler: &Scheduler, pid: i32) -> f64 {
    let sample = scheduler.measured.sample.borrow();
    sample.processes.iter().find(|process| process.pid as i32 == pid).map_or(0.0, |process| work(scheduler, process))
}

/// Work that a sampled process has done on this node.
pub(crate) fn work(scheduler: &Scheduler, process: &ProcessSample) -> f64 {
    process.cpu_ns as f64 / 1e9 * scheduler.measured.speed.get().value
}

/// Command name of a local process.
pub(crate) fn comm_of(scheduler: &Scheduler, pid: i32) -> Option<Comm> {
    scheduler.measured.sample.borrow().processes.iter().find(|process| process.pid as i32 == pid).map(|process| process.comm)
}

/// The figures last reported for each guest and the time of the report, by group.
type Reported = BTreeMap<u64, (GuestFigures, Instant)>;

fn report_guests(scheduler: &Scheduler, reported: &mut Reported) {
    let (sample, guests) = (scheduler.measured.sample.borrow(), scheduler.migrator.guests());
    reported.retain(|group, _| guests.contains_key(group));
    let (first, work) = (Family::new(&sample.processes), work_of_guests(scheduler));
    for (group, guest) in &*guests {
        let Some(process) = guest.outer_pid.filter(|_| guest.running).and_then(|pid| first.get(pid.unsigned_abs())) else { continue };
        let figures = figures_of(scheduler, guest, &work, process);
        if reported.get(group).is_none_or(|(known, at)| *known != figures || at.elapsed() >= REPORT_REFRESH) {
            reported.insert(*group, (figures, Instant::now()));
            scheduler.migrator.report(*group, figures);
        }
    }
}

/// Work of each guest's processes since their arrival, by the pid of the guest's agent.
pub(crate) fn work_of_guests(scheduler: &Scheduler) -> BTreeMap<u32, f64> {
    let speed = scheduler.measured.speed.get().value;
    scheduler.measured.guest_work.borrow().seconds().map(|(agent, cpu_s)| (agent, cpu_s * speed)).collect()
}

/// The figures reported to a guest's home: the work of all its processes since its start, and the memory and lag of `first`.
pub(crate) fn figures_of(scheduler: &Scheduler, guest: &Guest, work: &BTreeMap<u32, f64>, first: &ProcessSample) -> GuestFigures {
    let work_s = work.get(&first.ppid).copied().unwrap_or_default();
    let lag_s = scheduler.measured.fairness.borrow().lag_s(first.pid);
    let traced_s =
        mosix_sys::guest_tracer::cpu_time(first.pid.cast_signed()).map(|time| time.as_secs_f64() * scheduler.measured.speed.get().value);
    GuestFigures { work_s: guest.work_before_s + work_s, traced_s, rss_bytes: first.rss_bytes, lag_s }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_helpers_of_a_move_are_no_load() {
        let process = |(pid, ppid, comm): (u32, u32, &str)| ProcessSample { pid, ppid, comm: comm.into(), ..ProcessSample::default() };
        let kept = [(1, 0, "mosixd"), (2, 1, "orphan"), (3, 1, "mosix-shim"), (4, 2, "mosixctl"), (5, 4, "job")];
        let mut processes: Vec<_> = kept.into_iter().chain([(6, 3, "nft"), (7, 3, "exe")]).map(process).collect();
        processes.push(ProcessSample { nested: true, ..process((8, 3, "resumed")) });
        remove_helpers(&mut processes);
        assert_eq!(processes.iter().map(|process| process.pid).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 8]);
    }

    #[test]
    fn stubs_have_no_demand() {
        let busy = |pid| ProcessSample { pid, demand: 0.7, cpu_rate: 0.7, ..ProcessSample::default() };
        let mut processes = [busy(5), busy(6)];
        clear_stub_demand(&mut processes, &BTreeSet::from([5]));
        assert_eq!(processes.map(|process| process.demand), [0.0, 0.7]);
    }
}
