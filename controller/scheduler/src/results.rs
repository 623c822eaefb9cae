//! Evaluates moves by their results ([`mosix_policy::judge`]).
//!
//! Home knows the progress rate of a process before it left, and the holder reports its work since then. A process that would now progress faster at home is
//! recalled, and does not leave again soon. If it waited for its home, other processes of its [program](super::programs) are expected to do the same. This
//! applies only to moves that the balancer made for speed, not to those caused by a user, a memory shortage or the node's owner.
//!
//! `mosix-shim` counts the calls to home. Without such calls, less work may just mean that the process has less to do, or that others use more of the CPU than
//! nodes report; then only a large loss counts: in the first seconds, or on a crowded node, where guests yield to the owner's programs.
//!
//! A call that a guest's tracer stops costs the guest about as much CPU time as the tracer. That part of its work is no progress.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_policy::burst::SERVED_CALL_WORK_S;
use mosix_policy::{Balancing, Figures, Judgement, Move, NodeId, Pace, Rule, Stance, judge};
use mosix_probe::Comm;
use mosix_protocol::local::{Moment, Process};

use super::loading::Loading;
use super::moves::migrate;
use super::process_tree::{Top, Tree};
use super::programs::{LIFETIME, Program, Programs, Slowdown};
use super::recalls::Recalls;
use super::{Scheduler, measure, moves};

/// Weight of the newest sample in a process's progress rate.
const SMOOTHING: f64 = 0.5;
/// A loss is large if the process would progress this many times as fast at home.
const LARGE_LOSS_RATIO: f64 = 2.0;
/// A small loss counts only after this many reports, when the measurement is precise.
const EXACT_REPORTS: u32 = 3;
/// The measurement restarts after this many reports.
const MAX_REPORTS: u32 = 6;
/// A process counts as waiting if round trips take this fraction of the time, or stops this fraction of its earlier work.
const WAIT_RATIO: f64 = 0.1;
/// Stops count from this part of its work on. A script seems to have up to half, because samples miss much of the work of short commands.
const MOSTLY_STOPPED: f64 = 0.6;
/// The estimate of that part is too rough to be higher.
const MAX_STOPPED: f64 = 0.9;
/// This many calls per second explain a large, immediate loss, however short the usual round trip is.
const FREQUENT_CALLS_PER_S: f64 = 10.0;
/// CPU time that a process spends in a call that is answered by FUSE. It is measured as work, but is no progress.
const CALL_WORK_S: f64 = 10e-6;
/// For this long after a move, a loss is attributed to the move even if the process does not wait for home ...
const TRIAL_PERIOD: Duration = Duration::from_secs(10);
/// ... unless its progress is below this fraction of that at home, which means that it sleeps.
const SLEEP_RATIO: f64 = 0.01;
/// A placed job first reads its headers, modules and inputs from home. So many calls say nothing about its later speed.
const START_UP_CALLS: u64 = 1000;
/// Delay before another attempt to recall a process; it doubles with each attempt.
const RECALL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 8;

/// Progress of this home's processes, here and away.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// Progress rates of local processes that want a CPU, by pid.
    paces: BTreeMap<u32, Pace>,
    /// Processes that have left, by their pid at home. An entry is removed when its process exits.
    trials: BTreeMap<i32, Trial>,
    pub(crate) programs: Programs,
    pub(crate) recalls: Recalls,
    pub(crate) yielding: crate::yielding::Yielding,
    pub(crate) gains: crate::gains::Gains,
    pub(crate) histories: crate::history::Histories,
}

/// Evaluation of a process that the balancer has moved.
#[derive(Debug, Clone)]
pub(crate) struct Trial {
    program: Program,
    before: Pace,
    /// Its current node and time of arrival.
    place: Option<(NodeId, Moment)>,
    baseline: Option<Baseline>,
    loading: Loading,
    is_placed: bool,
    /// The last report of its start-up, which does not use up the [`TRIAL_PERIOD`].
    started_up: Option<Instant>,
    evaluation: Option<Evaluation>,
    backoff_until: Option<Instant>,
    recalls: u32,
    /// The slowdown for which it was recalled, and when that expires.
    slowdown: Option<(Slowdown, Instant)>,
}

/// Baseline of a measurement.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    at: Instant,
    work_s: f64,
    traced_s: f64,
    calls: u64,
    last: (f64, u64),
    reports: u32,
}

/// Measured progress of a process away from home.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Evaluation {
    judgement: Judgement,
    waits: bool,
    /// The part of its work that its tracer's stops take.
    stopped_share: f64,
    /// Calls to home per second.
    calls_per_s: f64,
    /// The file or channel with the most calls.
    busiest: Option<String>,
}

impl Evaluation {
    fn needs_home(&self) -> bool {
        self.waits || self.calls_per_s >= FREQUENT_CALLS_PER_S
    }

    /// Describes what the process waits for.
    fn why(&self) -> String {
        let about = match &self.busiest {
            Some(file) if file.starts_with('/') => format!(", mostly for {file}, which stays at home"),
            Some(_) => ", mostly for a pipe or socket".to_owned(),
            None => String::new(),
        };
        match self.calls_per_s {
            _ if self.stopped_share > 0.0 => "it mostly makes calls that are slower away, such as open, stat and fork".to_owned(),
            ..1.0 => String::new(),
            calls_per_s => format!("it makes {calls_per_s:.0} calls per second to its home{about}"),
        }
    }

    fn in_words(&self, there: &str) -> String {
        let Judgement { away, at_home, .. } = self.judgement;
        let why = self.why();
        format!("on {there} its speed is {away:.3}, at home it would be {at_home:.3}{}{why}", if why.is_empty() { "" } else { ": " })
    }
}

/// Inputs of an evaluation besides the process itself.
#[derive(Debug, Clone, Copy)]
struct Conditions {
    home: Figures,
    there: Figures,
    /// Round-trip time to home, in seconds.
    trip_s: f64,
    now: Instant,
}

impl Results {
    /// Updates the progress rates from the trees of a sample.
    pub(crate) fn watch(&mut self, trees: &BTreeMap<Top, Tree>, speed: f64) {
        let mut old = std::mem::take(&mut self.paces);
        for (top, tree) in trees {
            let Top::Process(pid) = top else { continue };
            let newest = Pace { demand: tree.demand, work_per_s: tree.cpu_rate * speed };
            let mut pace = old.remove(pid).unwrap_or(newest);
            pace.follow(newest, SMOOTHING);
            self.paces.insert(*pid, pace);
        }
    }

    /// Captures the state against which a move will be evaluated, before the process leaves. `None` if the move is not for speed, or the progress rate is
    /// unknown.
    pub(crate) fn trial(&self, action: &Move, comm: Comm) -> Option<Trial> {
        let pid = u32::try_from(action.key).ok()?;
        let before = *self.paces.get(&pid).filter(|_| matches!(action.rule, Rule::Balance | Rule::Together))?;
        Some(Trial::new(Program::of(pid, &comm), before))
    }

    /// Starts the evaluation of a process that has left.
    pub(crate) fn begin(&mut self, pid: i32, trial: Trial) {
        self.trials.insert(pid, trial);
    }

    /// Ends the evaluation of a process.
    pub(crate) fn end(&mut self, pid: i32) {
        self.trials.remove(&pid);
        self.recalls.forget(pid);
    }

    /// The known slowdown of a process that has returned home, or else that of its program.
    pub(crate) fn of_returned(&self, pid: i32, now: Instant) -> Option<&Slowdown> {
        let trial = self.trials.get(&pid)?;
        let own = trial.slowdown.as_ref().filter(|(_, until)| *until > now);
        own.map(|(slowdown, _)| slowdown).or_else(|| self.programs.get(&trial.program, now))
    }

    /// By holder: the CPUs that balanced processes wanted at home, as far as they are now loading libraries from there.
    pub(crate) fn loading_cpus(&self, now: Instant) -> BTreeMap<NodeId, u16> {
        let mut by_node = BTreeMap::<NodeId, u16>::new();
        for trial in self.trials.values().filter(|trial| !trial.is_placed && trial.loading.is_under_way(now)) {
            let Some((node, _)) = trial.place else { continue };
            let cpus = by_node.entry(node).or_default();
            *cpus = cpus.saturating_add(trial.before.cpus());
        }
        by_node
    }

    /// Describes the progress of a process that is away, for `explain`.
    pub(crate) fn in_words(&self, pid: i32, there: &str) -> Option<String> {
        self.trials.get(&pid)?.evaluation.as_ref().map(|evaluation| evaluation.in_words(there))
    }
}

impl Trial {
    pub(crate) fn new(program: Program, before: Pace) -> Self {
        Self {
            program,
            before,
            place: None,
            baseline: None,
            loading: Loading::default(),
            is_placed: false,
            started_up: None,
            evaluation: None,
            backoff_until: None,
            recalls: 0,
            slowdown: None,
        }
    }

    /// The trial of a job that was placed at its start.
    pub(crate) fn placed(program: Program, before: Pace) -> Self {
        Self { is_placed: true, ..Self::new(program, before) }
    }

    fn has_just_started_up(&self, now: Instant) -> bool {
        self.started_up.is_some_and(|at| now < at + TRIAL_PERIOD)
    }

    /// Processes a report about the process. Returns true if it should be recalled.
    fn on_report(&mut self, process: &Process, conditions: Conditions) -> bool {
        let Conditions { home, there, trip_s, now } = conditions;
        let place = (process.node, process.since);
        let is_away = process.is_stub && process.node != home.node && !process.moving && !process.stopped;
        if !is_away || self.place != Some(place) {
            (self.place, self.baseline) = (Some(place), None);
            return false;
        }
        let reported = (process.work_s, process.calls);
        let begin = Baseline { at: now, work_s: reported.0, traced_s: process.traced_s, calls: reported.1, last: reported, reports: 0 };
        let is_starting = self.loading.on_report(process, now)
            || self.is_placed && process.calls < START_UP_CALLS && process.since.elapsed() < TRIAL_PERIOD;
        if is_starting && (process.since.elapsed() < TRIAL_PERIOD || self.has_just_started_up(now)) {
            self.started_up = Some(now);
        }
        let Some(baseline) = self.baseline.as_mut().filter(|_| !is_starting) else {
            self.baseline = Some(begin);
            return false;
        };
        // The report is about another change.
        if reported == baseline.last {
            return false;
        }
        let passed_s = now.saturating_duration_since(baseline.at).as_secs_f64();
        let calls = reported.1.saturating_sub(baseline.calls);
        let away = (reported.0 - baseline.work_s) / passed_s;
        let stops = ((process.traced_s - baseline.traced_s) / passed_s).max(0.0);
        (baseline.last, baseline.reports) = (reported, baseline.reports + 1);
        let reports = baseline.reports;
        if reports >= MAX_REPORTS || away < 0.0 {
            self.baseline = Some(begin);
        }
        let calls_per_s = calls as f64 / passed_s;
        let stopped_share = if away > 0.0 && stops >= MOSTLY_STOPPED * away { (stops / away).min(MAX_STOPPED) } else { 0.0 };
        let progress = (away * (1.0 - stopped_share) - calls_per_s * CALL_WORK_S).max(0.0);
        let Some(judgement) = judge(&self.before, &home, &there, progress).filter(|_| passed_s > 0.0 && away >= 0.0) else { return false };
        let waits = calls_per_s * trip_s >= WAIT_RATIO || stopped_share > 0.0 && stops >= WAIT_RATIO * self.before.work_per_s;
        self.evaluation = Some(Evaluation { judgement, waits, stopped_share, calls_per_s, busiest: process.busiest.clone() });
        let (is_exact, is_large) = (reports >= EXACT_REPORTS, judgement.at_home > LARGE_LOSS_RATIO * judgement.away);
        let is_awake = judgement.away > SLEEP_RATIO * judgement.at_home;
        let is_explained = process.since.elapsed() < TRIAL_PERIOD || self.has_just_started_up(now) || there.committed > there.cpus;
        let counts = if waits { is_exact || is_large } else { is_exact && is_large && is_awake && is_explained };
        // Its siblings pay for that, even if it is not slower itself.
        let burdens_home = self.is_placed && calls_per_s * SERVED_CALL_WORK_S > progress.max(WAIT_RATIO * home.speed);
        (burdens_home || judgement.is_slower() && counts) && self.backoff_until.is_none_or(|until| now >= until)
    }
}

/// Handles a shim's report about a process of this home that has left, and recalls the process if it is slower away.
pub(crate) fn heard(scheduler: &Rc<Scheduler>, pid: i32) {
    if scheduler.balance.get() != Balancing::On || scheduler.constraints.stance.get() != Stance::Open {
        return;
    }
    let mut results = scheduler.results.borrow_mut();
    let Results { trials, programs, yielding, .. } = &mut *results;
    let Some(trial) = trials.get_mut(&pid) else { return };
    let there = {
        let processes = scheduler.migrator.processes();
        let Some(process) = processes.get(&pid) else { return };
        let home = scheduler.figures();
        // For an unknown node assume the best case: the process runs there alone.
        let alone = Figures { node: process.node, committed: trial.before.cpus(), ..home };
        let there = scheduler.peers.window.borrow().get(process.node).map_or(alone, |heard| heard.record.figures());
        let conditions = Conditions { home, there, trip_s: scheduler.trip_s(process.node), now: Instant::now() };
        if !trial.on_report(process, conditions) {
            return;
        }
        // Fair share crowds the processes of a user with many on purpose.
        if !trial.evaluation.as_ref().is_some_and(Evaluation::needs_home) && crate::shares::forbids_return(scheduler, process.uid, &there) {
            return;
        }
        process.node
    };
    let Some(evaluation) = trial.evaluation.clone() else { return };
    let now = Instant::now();
    let slowdown = Slowdown { kappa: evaluation.judgement.kappa, why: evaluation.why() };
    let needs_home = evaluation.needs_home();
    if needs_home {
        programs.learn(trial.program.clone(), slowdown.clone(), now);
    }
    if needs_home || !scheduler.peers.window.borrow().get(there).is_some_and(|heard| yielding.explains(&heard.record, slowdown.kappa, now))
    {
        trial.slowdown = Some((slowdown, now + LIFETIME));
    }
    drop(results);
    recall(scheduler, pid, format!("comes home: {}", evaluation.in_words(&scheduler.node.name_of(there))));
}

/// Whether the balancer has moved this process for speed, and may recall it now.
pub(crate) fn may_recall(scheduler: &Scheduler, pid: i32) -> bool {
    let is_due = |trial: &Trial| trial.backoff_until.is_none_or(|until| Instant::now() >= until);
    let is_balancing = scheduler.balance.get() == Balancing::On && scheduler.constraints.stance.get() == Stance::Open;
    is_balancing && scheduler.results.borrow().trials.get(&pid).is_some_and(is_due)
}

pub(crate) fn recall(scheduler: &Rc<Scheduler>, pid: i32, why: String) {
    if let Some(trial) = scheduler.results.borrow_mut().trials.get_mut(&pid) {
        trial.backoff_until = Some(Instant::now() + RECALL_BACKOFF * 2_u32.pow(trial.recalls.min(MAX_DOUBLINGS)));
        trial.recalls += 1;
    }
    let request = moves::request(scheduler, pid);
    scheduler.remember(Rule::Return.name(), Some(pid as u64), why);
    scheduler.recorder.because(request.id, "it runs faster at home".to_owned());
    let scheduler = scheduler.clone();
    tokio::task::spawn_local(async move {
        if let Err(error) = migrate(&scheduler, pid, scheduler.node.id(), request, None).await {
            scheduler.remember("stays", Some(pid as u64), format!("it could not come home: {}", error.why));
        }
    });
}

/// Extra time per unit of work that a local process would need away from home, as learnt from other processes of its program.
pub(crate) fn kappa(scheduler: &Scheduler, pid: u32, comm: Comm) -> f64 {
    let (results, now) = (scheduler.results.borrow(), Instant::now());
    let known = results.of_returned(pid.cast_signed(), now).or_else(|| results.programs.of_process(pid, comm, now));
    let waiting = known.map_or(0.0, |slowdown| slowdown.kappa * scheduler.measured.phases.borrow().remaining_share(pid));
    waiting + results.recalls.kappa(pid.cast_signed(), Some(comm), now)
}

/// Like [`kappa`], for a group of this home that has returned. `busiest` is one of its processes.
pub(crate) fn kappa_of_returned(scheduler: &Scheduler, group: u64, busiest: u32) -> f64 {
    let processes = scheduler.migrator.processes();
    let Some(root) = processes.values().find(|process| process.group == group).map(|process| process.root) else { return 0.0 };
    let (results, now, share) = (scheduler.results.borrow(), Instant::now(), scheduler.measured.phases.borrow().remaining_share(busiest));
    results.of_returned(root, now).map_or(0.0, |slowdown| slowdown.kappa * share) + results.recalls.kappa(root, None, now)
}

/// For `explain`: why a process stays, if it or another process of its program was slower away from home.
pub(crate) fn stays(scheduler: &Scheduler, pid: i32) -> Option<String> {
    let (results, now) = (scheduler.results.borrow(), Instant::now());
    let comm = measure::comm_of(scheduler, pid);
    if let Some(recall) = results.recalls.describe(pid, comm, now) {
        return Some(recall);
    }
    let known = results.of_returned(pid, now).or_else(|| results.programs.of_process(pid.cast_unsigned(), comm?, now));
    let Slowdown { kappa, why } = known?;
    let why = if why.is_empty() { String::new() } else { format!(": {why}") };
    Some(format!(
        "this program took {:.1} times as long away from home{why}. It leaves only if it still gains, or reads and writes much less",
        1.0 + kappa
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: NodeId = NodeId(1);

    fn figures(node: NodeId, committed: u16) -> Figures {
        Figures { node, speed: 1.0, cpus: 1, committed, memory_total_bytes: 1 << 33, memory_used_bytes: 1 << 30 }
    }

    fn trial() -> Trial {
        let mut results = Results::default();
        let tree = Tree { demand: 1.0, cpu_rate: 0.33, ..Tree::default() };
        results.watch(&BTreeMap::from([(Top::Process(7), tree)]), 1.0);
        let action = |rule| Move { key: 7, target: NodeId(2), predicted_gain_s: 1.0, rule, terms: mosix_policy::Terms::Faster };
        assert!(results.trial(&action(Rule::Usher), "gzip".into()).is_none(), "not moved to be faster");
        results.trial(&action(Rule::Balance), "gzip".into()).unwrap()
    }

    fn process(work_s: f64, calls: u64, away_s: u64) -> Process {
        let text = r#"{"group":5,"root":7,"node":2,"is_stub":true,"since":0,"work_s":0,"rss_bytes":0,"needs":{"instructions":0,"state_bytes":0},"moves":1,"moving":false,"stopped":false,"comm":"gzip","uid":0}"#;
        let older: Process = serde_json::from_str(text).unwrap();
        Process { work_s, calls, since: Moment::ago(Duration::from_secs(away_s)), busiest: Some("/x/jobs.db".into()), ..older }
    }

    const REPORT_INTERVAL: Duration = Duration::from_secs(1);

    /// The number of the report at which the process is recalled, given its work and calls per second.
    fn recalled_after(work_s: f64, calls: u64, others_at_home: u16, away_s: u64) -> Option<u32> {
        let (mut trial, start) = (trial(), Instant::now());
        let first = process(0.0, 0, away_s);
        (0..20_u32).find(|report| {
            let reported = Process { work_s: work_s * f64::from(*report), calls: calls * u64::from(*report), ..first.clone() };
            let conditions = Conditions {
                home: figures(HOME, others_at_home),
                there: figures(NodeId(2), 1),
                trip_s: 1e-3,
                now: start + REPORT_INTERVAL * *report,
            };
            trial.on_report(&reported, conditions)
        })
    }

    #[test]
    fn process_that_is_slower_away_is_recalled() {
        assert_eq!(recalled_after(1.0, 0, 2, 1), None);
        assert_eq!(recalled_after(0.05, 900, 2, 1), Some(2), "at the second report");
        assert_eq!(recalled_after(0.25, 700, 2, 1), Some(4), "a small difference must be exact");
        assert_eq!(recalled_after(0.25, 700, 5, 1), None, "home is busy");
        assert_eq!(recalled_after(0.25, 18_000, 5, 1), Some(2), "most of its work is the calls themselves");
    }

    #[test]
    fn work_in_the_stops_of_a_tracer_is_no_progress() {
        let recalled_after = |work_s: f64, traced_s: f64| {
            let (mut trial, start, first) = (trial(), Instant::now(), process(0.0, 0, 60));
            (0..20_u32).find(|report| {
                let reported = Process { work_s: work_s * f64::from(*report), traced_s: traced_s * f64::from(*report), ..first.clone() };
                let (home, there) = (figures(HOME, 2), figures(NodeId(2), 1));
                trial.on_report(&reported, Conditions { home, there, trip_s: 1e-3, now: start + REPORT_INTERVAL * *report })
            })
        };
        assert_eq!(
            [(0.55, 0.45), (0.55, 0.0), (0.85, 0.15)].map(|(work_s, traced_s)| recalled_after(work_s, traced_s)),
            [Some(2), None, None]
        );
        assert_eq!(recalled_after(0.45, 0.2), None, "a loop of short commands");
        assert_eq!(recalled_after(0.01, 0.01), None, "it has less to do");
    }

    #[test]
    fn process_with_less_to_do_is_not_recalled() {
        assert_eq!(recalled_after(0.05, 0, 2, 60), None, "for some time it got on");
        assert_eq!(recalled_after(0.05, 0, 2, 1), Some(4), "a large loss at once, whatever the reason");
        assert_eq!(recalled_after(0.2, 0, 2, 1), None, "others may use the CPU");
        assert_eq!(recalled_after(0.0, 1, 2, 1), None, "it sleeps");
        assert_eq!(recalled_after(0.0, 900, 2, 60), Some(2), "it only waits for home");
    }

    #[test]
    fn process_that_yields_to_the_owner_of_a_crowded_node_is_recalled() {
        let (mut trial, start, first) = (trial(), Instant::now(), process(0.0, 0, 60));
        let recalled = (0..20_u32).find(|report| {
            let reported = Process { work_s: 0.09 * f64::from(*report), ..first.clone() };
            let (home, there) = (figures(HOME, 2), figures(NodeId(2), 2));
            trial.on_report(&reported, Conditions { home, there, trip_s: 1e-3, now: start + REPORT_INTERVAL * *report })
        });
        assert_eq!(recalled, Some(4));
    }

    #[test]
    fn process_is_judged_only_after_it_has_loaded_its_libraries() {
        // It makes little progress all the time; only its files change.
        let recalled_after_loading_for = |reports| {
            let (mut trial, start, first) = (trial(), Instant::now(), process(0.0, 0, 1));
            (0..60_u32).find(|report| {
                let busiest = (*report < reports && report % 2 == 0).then(|| "/home/u/venv/numpy/core.so".to_owned());
                let reported = Process { work_s: 0.05 * f64::from(*report), calls: 900 * u64::from(*report), busiest, ..first.clone() };
                let (home, there) = (figures(HOME, 2), figures(NodeId(2), 1));
                trial.on_report(&reported, Conditions { home, there, trip_s: 1e-3, now: start + REPORT_INTERVAL * *report })
            })
        };
        assert_eq!([0, 11, 60].map(recalled_after_loading_for), [Some(2), Some(13), Some(32)]);
    }

    #[test]
    fn description_names_what_the_process_waits_for() {
        let (mut trial, start) = (trial(), Instant::now());
        let conditions =
            |s| Conditions { home: figures(HOME, 2), there: figures(NodeId(2), 1), trip_s: 1e-3, now: start + Duration::from_secs(s) };
        let first = process(0.0, 0, 1);
        for second in 0..3 {
            let reported = Process { work_s: 0.1 * second as f64, calls: 500 * second, ..first.clone() };
            assert!(!trial.on_report(&reported, conditions(second)) || second == 2);
        }
        let text = trial.evaluation.unwrap().in_words("ws2");
        assert!(
            text.contains("on ws2 its speed is 0.09")
                && text.ends_with("500 calls per second to its home, mostly for /x/jobs.db, which stays at home"),
            "{text}"
        );
    }
}
