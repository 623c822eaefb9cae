//! Ushering: frees memory before it runs out, by [`mosix_policy::relieve`]. It works with balancing off, too: the alternative is the OOM killer.
//!
//! While memory is short, processes are copied at full speed. With balancing off, the node's own processes leave only 3 s before the limit.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_api::format::bytes;
use mosix_eligibility::batch;
use mosix_policy::{Balancing, Growth, Pool, Shortage, Urgency, relieve};
use mosix_probe::{ProcessSample, Sample};
use mosix_protocol::local::PostCopyEnd;
use mosix_sys::job_namespace::JobNamespace;
use mosix_sys::pause::Pause;

use crate::memory::Usage;
use crate::process_tree::{self, Family};
use crate::{Scheduler, balance};

const RULE: &str = "memory";
/// Longest time between two samples while a pool fills up.
const CLOSE_WATCH: Duration = Duration::from_millis(200);
/// A pool fills up if it would be short for a copy of this many seconds.
const CLOSE_WATCH_COPY_S: f64 = 10.0;
/// Time for the kernel to free the memory of a process that has left.
const FREEING: Duration = Duration::from_millis(300);
/// Longest stop of a grower that is not being moved itself, and their largest number.
const MAX_PAUSE: Duration = Duration::from_secs(120);
const MAX_PAUSED: usize = 64;
/// A grower is stopped if it causes this part of the fastest one's growth.
const TELLING_GROWTH: f64 = 0.25;
/// A process of this home is ushered if it has a part of the node's memory of at least one in this many.
const TELLING_SIZE: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct Usher {
    /// Of the node's memory, and of the guests'.
    urgencies: [Urgency; 2],
    /// Since when growers are stopped, and those that are not being moved.
    paused: Option<(Instant, BTreeMap<u32, Pause>)>,
    /// When the last process has left, until a sample shows its memory as free.
    departed: Option<Instant>,
    /// What is short, in words.
    trouble: Option<String>,
}

impl Usher {
    /// A process has left: nobody is to follow it on figures that still include it.
    pub(crate) fn note_departure(&mut self) {
        self.departed = Some(Instant::now());
    }
}

impl Scheduler {
    /// Which memory of this node is short, in words.
    pub fn memory_trouble(&self) -> Option<String> {
        self.usher.borrow().trouble.clone()
    }

    /// The large processes of users, with their owners, if the node is short of memory and none is leaving.
    pub fn without_room(&self) -> Vec<(i32, u32)> {
        let (usher, sample, memory) = (self.usher.borrow(), self.sample(), self.measured.memory.borrow());
        if usher.urgencies[0] == Urgency::None || usher.departed.is_some() || !self.leaving.borrow().is_empty() {
            return Vec::new();
        }
        let own = sample.processes.iter().filter(|process| !process.nested && process.uid >= self.node.config.automatic.min_uid);
        let large = own.filter(|process| memory.of(process.pid).bytes >= sample.memory_total_bytes / TELLING_SIZE);
        let large = large.filter(|process| !is_batch_job(process)).map(|process| (process.pid.cast_signed(), process.uid));
        // A pager works only in the node's PID namespace.
        large.filter(|(pid, _)| JobNamespace::of(*pid).is_none()).collect()
    }

    /// Whether processes have to leave whatever that costs: the node is being emptied, or is short of memory.
    pub(crate) fn must_shed(&self) -> bool {
        self.stance() != mosix_policy::Stance::Open || self.usher.borrow().trouble.is_some()
    }

    /// What all guests together may use: the owner's limit, or that of their cgroup.
    pub(crate) fn guest_limit_bytes(&self) -> u64 {
        self.constraints.guest_limits.get().memory_bytes.min(self.measured.memory.borrow().guest_limit_bytes())
    }
}

/// The node's pool and the guests'.
fn pools(scheduler: &Scheduler) -> [Pool; 2] {
    let (memory, total_bytes) = (scheduler.measured.memory.borrow(), scheduler.sample().memory_total_bytes);
    [memory.of_node(&scheduler.params, total_bytes), memory.of_guests(scheduler.guest_limit_bytes())]
}

/// Predicted time to copy the fastest grower.
fn copy_s(scheduler: &Scheduler) -> f64 {
    let (memory, sample) = (scheduler.measured.memory.borrow(), scheduler.sample());
    let all = sample.processes.iter().map(|process| memory.of(process.pid));
    let fastest = all.max_by(|a, b| a.growth.bytes_per_s.total_cmp(&b.growth.bytes_per_s));
    scheduler.costs.borrow().copying_s(fastest.map_or(0, |usage| usage.bytes))
}

/// Time until the next sample.
pub(crate) fn interval(scheduler: &Scheduler) -> Duration {
    let [node, guests] = pools(scheduler);
    let fills = |pool: &Pool| pool.growth.is_some() && pool.shortfall(CLOSE_WATCH_COPY_S) > 0;
    let is_close = fills(&node) || fills(&guests) || scheduler.usher.borrow().urgencies.contains(&Urgency::Stop);
    if is_close { CLOSE_WATCH.min(scheduler.node.config.period()) } else { scheduler.node.config.period() }
}

/// Tells for each process of a sample its policy keys: the PIDs of its ancestors, and the group of its guest.
struct Keys<'a> {
    family: Family<'a>,
    /// Groups by the PIDs of their agents.
    groups: BTreeMap<u32, u64>,
}

impl<'a> Keys<'a> {
    fn new(scheduler: &Scheduler, sample: &'a Sample) -> Self {
        let (family, guests) = (Family::new(&sample.processes), scheduler.migrator.guests());
        let agents = guests.iter().filter_map(|(group, guest)| Some((family.get(guest.outer_pid?.unsigned_abs())?.ppid, *group)));
        Self { groups: agents.collect(), family }
    }

    fn group(&self, process: &'a ProcessSample) -> Option<u64> {
        self.groups.get(&self.family.agent(process)?).copied()
    }

    fn of(&self, process: &'a ProcessSample) -> impl Iterator<Item = u64> {
        self.family.line(process).map(|member| u64::from(member.pid)).chain(self.group(process))
    }
}

fn is_foreign(scheduler: &Scheduler, group: u64) -> bool {
    scheduler.migrator.guests().get(&group).is_some_and(|guest| guest.home != scheduler.node.identity.name())
}

/// A guest has left by post-copy, and its memory is not free yet.
fn is_supplying(scheduler: &Scheduler) -> bool {
    scheduler.migrator.guests().values().any(|guest| matches!(guest.postcopy, Some(PostCopyEnd::Supplying { .. })))
}

fn is_moving(scheduler: &Scheduler, key: u64) -> bool {
    scheduler.is_leaving(key) || scheduler.pending.borrow().contains(key)
}

/// Judges the last sample: tells moves to hurry, and stops growers or lets them continue.
pub(crate) fn take_sample(scheduler: &Scheduler) {
    measure_guests(scheduler);
    let (pools, copy_s) = (pools(scheduler), copy_s(scheduler));
    let is_relieved = scheduler.node.config.policy.usher && !scheduler.leaving.borrow().is_empty();
    let before = scheduler.usher.borrow().urgencies;
    // A grower that is stopped does not grow, but would again.
    let urgency = |at: usize| if is_relieved && before[at] == Urgency::Stop { Urgency::Stop } else { pools[at].urgency(copy_s) };
    let urgencies = [urgency(0), urgency(1)];
    let most = urgencies[0].max(urgencies[1]);
    if scheduler.node.config.policy.usher && (most != Urgency::None || before != urgencies) {
        scheduler.migrator.hurry(most);
    }
    let trouble = describe(pools, urgencies);
    if let Some(text) = trouble.clone().filter(|_| before == [Urgency::None; 2]) {
        tracing::warn!("{text}");
        scheduler.remember(RULE, None, text);
    }
    let mut usher = scheduler.usher.borrow_mut();
    (usher.urgencies, usher.trouble) = (urgencies, trouble);
    usher.departed = usher.departed.filter(|at| at.elapsed() < FREEING);
    if most == Urgency::Stop && is_relieved {
        let (since, paused) = usher.paused.get_or_insert_with(|| (Instant::now(), BTreeMap::new()));
        if since.elapsed() < MAX_PAUSE { pause_growers(scheduler, paused, urgencies[0] != Urgency::Stop) } else { paused.clear() }
    } else {
        usher.paused = None;
    }
}

fn measure_guests(scheduler: &Scheduler) {
    let (sample, mut memory) = (scheduler.sample(), scheduler.measured.memory.borrow_mut());
    memory.guests.clear();
    if scheduler.migrator.guests().is_empty() {
        return;
    }
    let keys = Keys::new(scheduler, &sample);
    for process in sample.processes.iter().filter(|process| process.nested) {
        if let Some(group) = keys.group(process).filter(|group| is_foreign(scheduler, *group)) {
            let sum = memory.guests.remove(&group).into_iter().chain([memory.of(process.pid)]).sum();
            memory.guests.insert(group, sum);
        }
    }
}

fn describe(pools: [Pool; 2], urgencies: [Urgency; 2]) -> Option<String> {
    let names = ["memory", "the memory for guests"];
    let (name, pool) = names.into_iter().zip(pools).zip(urgencies).find(|(_, urgency)| *urgency != Urgency::None)?.0;
    let growth =
        if pool.growth.is_some() { format!(", and {} more each second", bytes(pool.growth.bytes_per_s as u64)) } else { String::new() };
    Some(format!("{name} is short: {} of {} are in use{growth}", bytes(pool.used_bytes), bytes(pool.limit_bytes)))
}

/// A batch system manages the memory of its jobs.
fn is_batch_job(process: &ProcessSample) -> bool {
    batch::system_of(process.pid.cast_signed()).is_some()
}

/// Stops the growers that stay. Those that leave are stopped by their moves. Services are left alone: a move may need them.
fn pause_growers(scheduler: &Scheduler, paused: &mut BTreeMap<u32, Pause>, only_guests: bool) {
    let (sample, memory) = (scheduler.sample(), scheduler.measured.memory.borrow());
    let keys = Keys::new(scheduler, &sample);
    let stays = |process| !keys.of(process).any(|key| is_moving(scheduler, key));
    paused.retain(|pid, _| keys.family.get(*pid).is_some_and(stays));
    let counts = |process: &&ProcessSample| match keys.group(process) {
        Some(group) if is_foreign(scheduler, group) => true,
        _ => !only_guests && process.uid >= scheduler.node.config.automatic.min_uid,
    };
    let rate = |process: &ProcessSample| memory.of(process.pid).growth.bytes_per_s;
    let all: Vec<&ProcessSample> = sample.processes.iter().filter(counts).collect();
    let fastest = all.iter().copied().map(rate).fold(0.0, f64::max);
    for process in all.into_iter().filter(|process| rate(process) > TELLING_GROWTH * fastest && stays(process) && !is_batch_job(process)) {
        if paused.len() < MAX_PAUSED && !paused.contains_key(&process.pid) {
            paused.insert(process.pid, Pause::begin(process.pid.cast_signed()));
            scheduler.remember(RULE, Some(process.pid.into()), format!("{} is stopped until other processes have left", process.comm));
        }
    }
}

/// Sends a process away if memory is short. Returns whether it has.
pub(crate) fn decide_once(scheduler: &Rc<Scheduler>) -> bool {
    let Usher { urgencies, departed, .. } = *scheduler.usher.borrow();
    if urgencies == [Urgency::None; 2]
        || departed.is_some()
        || is_supplying(scheduler)
        || !scheduler.node.config.policy.usher
        || scheduler.balancing() == Balancing::Observe
    {
        return false;
    }
    let sample = scheduler.sample();
    let (keys, memory) = (Keys::new(scheduler, &sample), scheduler.measured.memory.borrow());
    let mut usages: BTreeMap<u64, Usage> = BTreeMap::new();
    for process in &sample.processes {
        for key in keys.of(process) {
            let sum = usages.remove(&key).into_iter().chain([memory.of(process.pid)]).sum();
            usages.insert(key, sum);
        }
    }
    let usage = |key: u64| usages.get(&key).copied().unwrap_or_default();
    let is_large = |process: &ProcessSample| process.nested || memory.of(process.pid).bytes >= sample.memory_total_bytes / TELLING_SIZE;
    let (bound, now) = (scheduler.measured.bound.borrow(), Instant::now());
    // A guest leaves as a whole.
    let trees = process_tree::find(&sample.processes, is_large, |process| process.nested || bound.holds(process, now));
    let local = balance::local_state(scheduler, &trees);
    let growths: Vec<Growth> = local.candidates.iter().map(|candidate| usage(candidate.key).growth).collect();
    let (copy_s, tried) = (copy_s(scheduler), balance::recent_refusers(scheduler));
    let action = pools(scheduler).into_iter().zip([true, false]).find_map(|(pool, moves_own)| {
        let leaving = scheduler.leaving.borrow();
        let gone: Usage = leaving.keys().filter(|key| moves_own || memory.guests.contains_key(key)).map(|key| usage(*key)).sum();
        let growth = Growth { bytes_per_s: (pool.growth.bytes_per_s - gone.growth.bytes_per_s).max(0.0), ..pool.growth };
        let pool = Pool { used_bytes: pool.used_bytes.saturating_sub(gone.bytes), growth, ..pool };
        // With balancing off, a process leaves at the last moment.
        let copy_s = if scheduler.balancing() == Balancing::Off && memory.guests.is_empty() { 0.0 } else { copy_s };
        let shortage = Shortage { pool, copy_s, growths: &growths, moves_own };
        let (window, now_s) = (scheduler.peers.window.borrow(), scheduler.node.now_s());
        relieve(&scheduler.params, (&local, &shortage), &window, now_s, &mut *scheduler.node.rng.borrow_mut(), &tried)
    });
    let Some(action) = action else { return false };
    // A paused process cannot be examined or dumped.
    if let Some((_, paused)) = &mut scheduler.usher.borrow_mut().paused {
        paused.retain(|pid, _| keys.family.get(*pid).is_some_and(|process| keys.of(process).all(|key| key != action.key)));
    }
    let why = format!("it goes to {}: {}", scheduler.node.name_of(action.target), scheduler.memory_trouble().unwrap_or_default());
    scheduler.remember(action.rule.name(), Some(action.key), why);
    balance::execute(scheduler, &local, &action);
    true
}
