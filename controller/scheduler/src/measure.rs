//! Measuring: one sample a period, and what it means for the committed counts.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_config::{Measuring, Watch};
use mosix_engine::judging::is_ours;
use mosix_link::local::Guest;
use mosix_policy::{Balancing, NodeId, Stance};
use mosix_probe::{Comm, Ended, IpcMode, Probe, ProcessSample, Sample, State};

use super::Scheduler;
use super::fairness::Opening;
use super::ipc::Costs;
use super::process_tree::{self, Family, Top, Tree};
use crate::migrator::GuestFigures;
use crate::pace;

/// A process younger than this has no history worth the name: if it is runnable now, it counts as one that wants a CPU.
const NO_HISTORY_PERIODS: f64 = 3.0;
const NO_HISTORY_S: f64 = 0.3;
/// Who has ended after so long, and wanted this part of a CPU in the last period, was part of the crowd; not a stub, nor one of many short programs.
const LONG_PERIODS: f64 = 10.0;
const WORKED: f64 = 0.1;
/// How often holders tell homes about their guests: each period, but within these bounds.
const FIGURES_EVERY: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(1)];
/// The same if nothing has changed: clocks drift.
const FIGURES_AGAIN: Duration = Duration::from_secs(10);

/// When communication is watched, for the probe.
pub fn mode(measuring: &Measuring) -> IpcMode {
    match measuring.ipc {
        Watch::Off => IpcMode::Off,
        Watch::Always => IpcMode::Always,
        Watch::Windows => {
            IpcMode::Windows { open: Duration::from_millis(measuring.window_ms), every: Duration::from_millis(measuring.every_ms) }
        }
    }
}

/// Samples until the daemon ends. `has_sampled` is called before anything is decided by a new sample.
pub async fn run(scheduler: Rc<Scheduler>, mut probe: Box<dyn Probe>, has_sampled: impl Fn()) {
    *scheduler.measured.probe.borrow_mut() = probe.backend();
    *scheduler.measured.hooks.borrow_mut() = probe.hooks();
    tracing::info!(backend = probe.backend(), "measuring");
    let (mut figures_due, mut told) = (Instant::now(), Told::new());
    let mut broken = false;
    loop {
        match probe.sample() {
            Ok(sample) => {
                broken = false;
                if take(&scheduler, sample) {
                    probe.watch_soon();
                }
                probe.rest(!scheduler.measured.sample.borrow().processes.iter().any(wants_a_cpu));
                has_sampled();
            }
            Err(error) if !broken => {
                broken = true;
                tracing::error!("cannot measure: {error}");
            }
            Err(_) => {}
        }
        let [least, most] = FIGURES_EVERY;
        if figures_due.elapsed() >= scheduler.node.config.period().clamp(least, most) {
            figures_due = Instant::now();
            tell_homes(&scheduler, &mut told);
        }
        scheduler.news.notify_one();
        pace::sleep(scheduler.node.config.period()).await;
    }
}

/// True if communication should be watched soon: there are processes that might leave and of which nothing is known.
fn take(scheduler: &Scheduler, mut sample: Sample) -> bool {
    let taken_at_s = scheduler.node.now_s();
    calm(&mut sample.processes, &scheduler.stubs());
    let unborn = unborn(scheduler, &sample);
    let arriving_bytes = arriving_bytes(&sample, &unborn);
    sample.processes.retain(|process| !process.kernel_thread && !is_ours(&process.comm) && !unborn.contains(&process.pid));
    learn_ties(scheduler, &sample);
    // From 0: the empty sum of floats is -0.
    let ended = sample.ended.iter().filter(|process| !is_ours(&process.comm)).fold(0.0, |load, process| load + process.demand);
    sample.load = sample.processes.iter().fold(ended, |load, process| load + process.demand);
    let running = running(scheduler, &sample);
    let used_bytes = sample.memory_total_bytes.saturating_sub(sample.memory_available_bytes).saturating_sub(arriving_bytes);
    let mut ledger = scheduler.ledger.borrow_mut();
    tracing::trace!(running, load = sample.load, processes = ?sample.processes.iter().filter(|p| p.demand > 0.01).map(|p| (p.pid, p.state, p.demand)).collect::<Vec<_>>(), "sample");
    let long_s = LONG_PERIODS * scheduler.params.period_s;
    let worked = |process: &&Ended| process.demand > WORKED && seconds_since(process.start_time_ns) > long_s && !is_ours(&process.comm);
    sample.ended.iter().filter(worked).for_each(|_| ledger.ended(1));
    let before = ledger.committed();
    ledger.sample(running.round().clamp(0.0, f64::from(u16::MAX)) as u16, used_bytes, taken_at_s);
    ledger.note_crowd(scheduler.cpus(), taken_at_s);
    for (peer, id) in ledger.expire(taken_at_s) {
        tracing::warn!(peer, id, "a reserved process did not come in time");
    }
    if before > 0 && ledger.committed() == 0 {
        scheduler.idle.notify_one();
    }
    tracing::trace!(committed = ledger.committed(), incoming = ledger.incoming(), outgoing = ledger.outgoing(), "ledger");
    drop(ledger);
    if scheduler.params.rotation {
        share_out(scheduler, &sample, taken_at_s);
    }
    let trees = find_trees(scheduler, &sample);
    let is_curious = {
        let (ties, balances) = (scheduler.measured.ipc.borrow(), scheduler.balance.get() != Balancing::Off);
        balances && sample.processes.iter().any(|process| !process.nested && wants_a_cpu(process) && ties.is_curious(process))
    };
    scheduler.results.borrow_mut().watch(&trees, scheduler.measured.speed.get().value);
    *scheduler.measured.trees.borrow_mut() = trees;
    *scheduler.measured.sample.borrow_mut() = sample;
    is_curious
}

/// What a process did here before it left is no demand of its stub: another one would follow it.
fn calm(processes: &mut [ProcessSample], stubs: &BTreeSet<i32>) {
    for stub in processes.iter_mut().filter(|process| stubs.contains(&(process.pid as i32))) {
        (stub.demand, stub.cpu_rate) = (0.0, 0.0);
    }
}

fn find_trees(scheduler: &Scheduler, sample: &Sample) -> BTreeMap<Top, Tree> {
    let mut bound = scheduler.measured.bound.borrow_mut();
    bound.forget_ended(&sample.processes);
    let now = Instant::now();
    // Of a node that is being cleared the sleepers go, too.
    let all = scheduler.constraints.stance.get() != Stance::Open;
    let ties = scheduler.measured.ipc.borrow();
    // It would want so much at home, and waits for home instead.
    let is_held_up = |process: &ProcessSample| process.nested && process.demand * (1.0 + ties.kappa(process.pid)) >= WANTS_A_CPU;
    process_tree::find(&sample.processes, |process| all || wants_a_cpu(process) || is_held_up(process), |process| bound.holds(process, now))
}

/// How many CPUs all processes want, for the committed count.
fn running(scheduler: &Scheduler, sample: &Sample) -> f64 {
    let leaving = scheduler.leaving.borrow();
    if leaving.is_empty() {
        return sample.processes.iter().map(|process| wants(scheduler, process)).sum();
    }
    // Frozen or not, it counts until it is gone: the ledger subtracts it.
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

/// How many CPUs a guest can use, by its first process.
pub(crate) fn cpus_of_guest(scheduler: &Scheduler, pid: i32) -> u16 {
    let (sample, trees) = (scheduler.measured.sample.borrow(), scheduler.measured.trees.borrow());
    let agent = sample.processes.iter().find(|process| process.pid as i32 == pid).map(|process| process.ppid);
    // One that is about to part from others has itself on top.
    let tree = trees.get(&Top::Process(pid as u32)).or_else(|| trees.get(&Top::Agent(agent?)));
    tree.map_or(1, Tree::cpus)
}

/// The guest of which this process is one.
pub(crate) fn guest_with(scheduler: &Scheduler, key: u64) -> Option<u64> {
    let sample = scheduler.measured.sample.borrow();
    let process = sample.processes.iter().find(|process| process.nested && u64::from(process.pid) == key)?;
    let family = Family::new(&sample.processes);
    let first = family.line(process).take_while(|member| member.nested).last()?.pid as i32;
    let guests = scheduler.migrator.guests();
    guests.iter().find(|(_, guest)| guest.outer_pid == Some(first)).map(|(group, _)| *group)
}

/// How many CPUs a process can use with all that descend from it.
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

/// Keeps the accounts of what each process got of its fair share.
fn share_out(scheduler: &Scheduler, sample: &Sample, now_s: f64) {
    let fair = mosix_policy::lag::fair_rate(&scheduler.params, &scheduler.figures(), &scheduler.peers.window.borrow(), now_s);
    let guests: BTreeMap<u32, Opening> = scheduler.migrator.guests().values().filter_map(|guest| opening(guest, now_s)).collect();
    let accounts = sample.processes.iter().filter(|process| !process.nested || guests.contains_key(&process.pid)).map(|process| {
        let work_s = work(scheduler, process);
        let fresh = Opening { lag_s: 0.0, work_s, at_s: now_s };
        (process, wants_a_cpu(process), work_s, guests.get(&process.pid).copied().unwrap_or(fresh))
    });
    let mut shares = scheduler.measured.fairness.borrow_mut();
    shares.take(fair, now_s, accounts);
    scheduler.measured.lags.set(shares.summary(sample.processes.iter().filter(|process| wants_a_cpu(process)).map(|process| process.pid)));
}

fn learn_ties(scheduler: &Scheduler, sample: &Sample) {
    if sample.watched_s <= 0.0 {
        return;
    }
    let (trip_s, byte_s) = (|other| scheduler.trip_s(other), scheduler.costs.borrow().byte_s());
    let costs =
        Costs { trip_s: &trip_s, byte_s, speed: scheduler.measured.speed.get().value, effective_speed: scheduler.effective_speed() };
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

fn opening(guest: &Guest, now_s: f64) -> Option<(u32, Opening)> {
    let at_s = now_s - guest.since.elapsed().as_secs_f64();
    Some((u32::try_from(guest.outer_pid?).ok()?, Opening { lag_s: guest.lag_before_s, work_s: 0.0, at_s }))
}

/// Memory that has come of processes that are not here yet: their reservations count all of it.
fn arriving_bytes(sample: &Sample, unborn: &BTreeSet<u32>) -> u64 {
    let arriving = |process: &&ProcessSample| &*process.comm == "criu" || unborn.contains(&process.pid);
    sample.processes.iter().filter(arriving).map(|process| process.rss_bytes).sum()
}

/// Copies that have been restored and wait for home's word: the reservation counts them already, and they may never run. Counted twice, they make nodes look
/// fuller than they are, and processes are moved for nothing.
fn unborn(scheduler: &Scheduler, sample: &Sample) -> BTreeSet<u32> {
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

/// How many CPUs a process wants, for the committed count.
fn wants(scheduler: &Scheduler, process: &ProcessSample) -> f64 {
    let young_s = (NO_HISTORY_PERIODS * scheduler.params.period_s).max(NO_HISTORY_S);
    if process.state == State::Running && age_s(process) < young_s { process.demand.max(1.0) } else { process.demand }
}

/// Seconds since a process was started.
pub fn age_s(process: &ProcessSample) -> f64 {
    seconds_since(process.start_time_ns)
}

/// Since a time after the boot.
fn seconds_since(boottime_ns: u64) -> f64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from);
    now.saturating_sub(Duration::from_nanos(boottime_ns)).as_secs_f64()
}

/// Work that a process has done on this node: CPU seconds times speed.
pub(crate) fn work_of(scheduler: &Scheduler, pid: i32) -> f64 {
    let sample = scheduler.measured.sample.borrow();
    sample.processes.iter().find(|process| process.pid as i32 == pid).map_or(0.0, |process| work(scheduler, process))
}

/// The same, from its sample.
pub(crate) fn work(scheduler: &Scheduler, process: &ProcessSample) -> f64 {
    process.cpu_ns as f64 / 1e9 * scheduler.measured.speed.get().value
}

/// The name of a process here.
pub(crate) fn comm_of(scheduler: &Scheduler, pid: i32) -> Option<Comm> {
    scheduler.measured.sample.borrow().processes.iter().find(|process| process.pid as i32 == pid).map(|process| process.comm)
}

/// What homes were told of their guests last, by group.
type Told = BTreeMap<u64, (GuestFigures, Instant)>;

fn tell_homes(scheduler: &Scheduler, told: &mut Told) {
    let (sample, guests) = (scheduler.measured.sample.borrow(), scheduler.migrator.guests());
    told.retain(|group, _| guests.contains_key(group));
    let (first, work) = (Family::new(&sample.processes), work_of_guests(scheduler, &sample));
    for (group, guest) in &*guests {
        let Some(process) = guest.outer_pid.filter(|_| guest.running).and_then(|pid| first.get(pid.unsigned_abs())) else { continue };
        let figures = figures_of(scheduler, guest, &work, process);
        if told.get(group).is_none_or(|(known, at)| *known != figures || at.elapsed() >= FIGURES_AGAIN) {
            told.insert(*group, (figures, Instant::now()));
            scheduler.migrator.report(*group, figures);
        }
    }
}

/// Work of the processes of each guest since they came, by the guest's agent.
pub(crate) fn work_of_guests(scheduler: &Scheduler, sample: &Sample) -> BTreeMap<u32, f64> {
    let (family, mut all) = (Family::new(&sample.processes), BTreeMap::new());
    for process in sample.processes.iter().filter(|process| process.nested) {
        if let Some(agent) = family.agent(process) {
            *all.entry(agent).or_default() += work(scheduler, process);
        }
    }
    all
}

/// What a home is told of its guest here: work of all its processes since its start; memory and lag of `first`.
pub(crate) fn figures_of(scheduler: &Scheduler, guest: &Guest, work: &BTreeMap<u32, f64>, first: &ProcessSample) -> GuestFigures {
    let work_s = work.get(&first.ppid).copied().unwrap_or_default();
    let lag_s = scheduler.measured.fairness.borrow().lag_s(first.pid);
    GuestFigures { work_s: guest.work_before_s + work_s, rss_bytes: first.rss_bytes, lag_s }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_just_left_wants_nothing_here() {
        let busy = |pid| ProcessSample { pid, demand: 0.7, cpu_rate: 0.7, ..ProcessSample::default() };
        let mut processes = [busy(5), busy(6)];
        calm(&mut processes, &BTreeSet::from([5]));
        assert_eq!(processes.map(|process| process.demand), [0.0, 0.7]);
    }
}
