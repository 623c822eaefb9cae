//! Moves judged by their results ([`mosix_policy::judge`]).
//!
//! Home knows how a process got on before it left, and hears from the holder how much work it gets done since. A process that would get more done at home now is
//! fetched, and does not leave soon. If it has waited for its home, so will others of its [program](super::programs). This is for what the balancer has moved to make it faster: what a user, a shortage of memory or an owner has moved
//! stays.
//!
//! `mosix-shim` counts the questions to home. Without them work may be less because the process has less to do, or others take more of the CPU than nodes tell:
//! then only a large loss in the first seconds counts.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_link::local::{Moment, Process};
use mosix_policy::{Balancing, Figures, Judgement, Move, NodeId, Pace, Rule, Stance, judge};
use mosix_probe::Comm;

use super::moves::migrate;
use super::process_tree::{Top, Tree};
use super::programs::{LASTS, Lesson, Program, Programs};
use super::{Scheduler, measure, moves};

/// Weight of the newest sample in a process's pace.
const NEWEST: f64 = 0.5;
/// A loss is large if it would get so many times as much done at home.
const LARGE: f64 = 2.0;
/// A small one counts after so many reports, for then the measure is exact.
const EXACT_REPORTS: u32 = 3;
/// After so many the measurement begins anew.
const MAX_REPORTS: u32 = 6;
/// It waits for its home if the answers take this part of the time.
const WAITS: f64 = 0.1;
/// A loss that is large at once is explained by so many questions in a second, however fast answers usually are.
const OFTEN: f64 = 10.0;
/// For so long a loss without that can be the move's ...
const TRIAL: Duration = Duration::from_secs(10);
/// ... unless it does less than this part of what it would at home: then it sleeps.
const SLEEPS: f64 = 0.01;
/// A process that could not be fetched is left alone for so long; each further time doubles it.
const PAUSE: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 8;

/// What is known of processes of this home, here and away.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// Of those that run here and want a CPU, by their number.
    paces: BTreeMap<u32, Pace>,
    /// Of those that have left, by the number that they have here. Ends with them.
    trials: BTreeMap<i32, Trial>,
    pub(crate) programs: Programs,
}

/// A process that the balancer has moved.
#[derive(Debug, Clone)]
pub(crate) struct Trial {
    program: Program,
    before: Pace,
    /// Where it is, and since when.
    place: Option<(NodeId, Moment)>,
    mark: Option<Mark>,
    found: Option<Found>,
    rests_until: Option<Instant>,
    fetched: u32,
    /// Why it was fetched, and until when that counts.
    lesson: Option<(Lesson, Instant)>,
}

/// The begin of a measurement.
#[derive(Debug, Clone, Copy)]
struct Mark {
    at: Instant,
    work_s: f64,
    calls: u64,
    last: (f64, u64),
    reports: u32,
}

/// How a process gets on away.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Found {
    judgement: Judgement,
    waits: bool,
    /// Questions to its home in a second, and what most were about.
    calls_per_s: f64,
    busiest: Option<String>,
}

impl Found {
    /// What it waits for.
    fn why(&self) -> String {
        let about = match &self.busiest {
            Some(file) if file.starts_with('/') => format!(", most often about {file}, which stays at home"),
            Some(_) => ", most often by a pipe or socket".to_owned(),
            None => String::new(),
        };
        if self.calls_per_s < 1.0 { String::new() } else { format!("it asks its home {:.0} times a second{about}", self.calls_per_s) }
    }

    fn in_words(&self, there: &str) -> String {
        let Judgement { away, at_home, .. } = self.judgement;
        let why = self.why();
        format!(
            "on {there} it does {away:.3} s of work in a second, at home it would do {at_home:.3}{}{why}",
            if why.is_empty() { "" } else { ": " }
        )
    }
}

/// Surroundings of a judgement.
#[derive(Debug, Clone, Copy)]
struct Scene {
    home: Figures,
    there: Figures,
    /// A question to home and its answer, in seconds.
    trip_s: f64,
    now: Instant,
}

impl Results {
    /// Takes in how fast the trees of a sample get on.
    pub(crate) fn watch(&mut self, trees: &BTreeMap<Top, Tree>, speed: f64) {
        let mut old = std::mem::take(&mut self.paces);
        for (top, tree) in trees {
            let Top::Process(pid) = top else { continue };
            let newest = Pace { demand: tree.demand, work_per_s: tree.cpu_rate * speed };
            let mut pace = old.remove(pid).unwrap_or(newest);
            pace.follow(newest, NEWEST);
            self.paces.insert(*pid, pace);
        }
    }

    /// Before a process leaves: what its move will be judged by.
    pub(crate) fn trial(&self, action: &Move, comm: Comm) -> Option<Trial> {
        let pid = u32::try_from(action.key).ok()?;
        let before = *self.paces.get(&pid).filter(|_| matches!(action.rule, Rule::Balance | Rule::Together))?;
        let program = Program::of(pid, comm);
        Some(Trial { program, before, place: None, mark: None, found: None, rests_until: None, fetched: 0, lesson: None })
    }

    /// It has left.
    pub(crate) fn begin(&mut self, pid: i32, trial: Trial) {
        self.trials.insert(pid, trial);
    }

    /// It has ended.
    fn end(&mut self, pid: i32) {
        self.trials.remove(&pid);
    }

    /// What is known of a process that has been away and is back.
    pub(crate) fn of_returned(&self, pid: i32, now: Instant) -> Option<&Lesson> {
        let trial = self.trials.get(&pid)?;
        let own = trial.lesson.as_ref().filter(|(_, until)| *until > now);
        own.map(|(lesson, _)| lesson).or_else(|| self.programs.get(&trial.program, now))
    }

    /// For `explain`: how a process gets on away.
    pub(crate) fn in_words(&self, pid: i32, there: &str) -> Option<String> {
        self.trials.get(&pid)?.found.as_ref().map(|found| found.in_words(there))
    }
}

impl Trial {
    /// Takes in what is told of it. True if it should come home.
    fn hear(&mut self, process: &Process, scene: Scene) -> bool {
        let Scene { home, there, trip_s, now } = scene;
        let place = (process.node, process.since);
        let is_away = process.is_stub && process.node != home.node && !process.moving && !process.stopped;
        if !is_away || self.place != Some(place) {
            (self.place, self.mark) = (Some(place), None);
            return false;
        }
        let told = (process.work_s, process.calls);
        let begin = Mark { at: now, work_s: told.0, calls: told.1, last: told, reports: 0 };
        let Some(mark) = self.mark.as_mut() else {
            self.mark = Some(begin);
            return false;
        };
        // Something else has changed. Work becomes less if a child has ended.
        if told == mark.last {
            return false;
        }
        let passed_s = now.saturating_duration_since(mark.at).as_secs_f64();
        let calls = told.1.saturating_sub(mark.calls);
        let away = (told.0 - mark.work_s) / passed_s;
        (mark.last, mark.reports) = (told, mark.reports + 1);
        let reports = mark.reports;
        if reports >= MAX_REPORTS || away < 0.0 {
            self.mark = Some(begin);
        }
        let Some(judgement) = judge(&self.before, &home, &there, away).filter(|_| passed_s > 0.0) else { return false };
        let calls_per_s = calls as f64 / passed_s;
        let waits = calls_per_s * trip_s >= WAITS;
        self.found = Some(Found { judgement, waits, calls_per_s, busiest: process.busiest.clone() });
        let (is_exact, is_large) = (reports >= EXACT_REPORTS, judgement.at_home > LARGE * judgement.away);
        let is_awake = judgement.away > SLEEPS * judgement.at_home;
        let counts = if waits { is_exact || is_large } else { is_exact && is_large && is_awake && process.since.elapsed() < TRIAL };
        judgement.is_slower() && counts && self.rests_until.is_none_or(|until| now >= until)
    }
}

/// A process of this home has ended, or is at home and has no stub.
pub(crate) fn forget(scheduler: &Scheduler, pid: i32) {
    scheduler.results.borrow_mut().end(pid);
}

/// A shim tells of a process of this home that has left.
pub(crate) fn heard(scheduler: &Rc<Scheduler>, pid: i32) {
    if scheduler.balance.get() != Balancing::On || scheduler.constraints.stance.get() != Stance::Open {
        return;
    }
    let mut results = scheduler.results.borrow_mut();
    let Some(trial) = results.trials.get_mut(&pid) else { return };
    let there = {
        let processes = scheduler.migrator.processes();
        let Some(process) = processes.get(&pid) else { return };
        let home = scheduler.figures();
        // Of a node that nothing is known of the best is assumed.
        let alone = Figures { node: process.node, committed: trial.before.cpus(), ..home };
        let there = scheduler.peers.window.borrow().get(process.node).map_or(alone, |heard| heard.record.figures());
        let scene = Scene { home, there, trip_s: scheduler.trip_s(process.node), now: Instant::now() };
        if !trial.hear(process, scene) {
            return;
        }
        process.node
    };
    let Some(found) = trial.found.clone() else { return };
    let now = Instant::now();
    trial.rests_until = Some(now + PAUSE * 2_u32.pow(trial.fetched.min(MAX_DOUBLINGS)));
    trial.fetched += 1;
    let lesson = Lesson { kappa: found.judgement.kappa, why: found.why() };
    trial.lesson = Some((lesson.clone(), now + LASTS));
    if found.waits || found.calls_per_s >= OFTEN {
        let program = trial.program.clone();
        results.programs.learn(program, lesson, now);
    }
    drop(results);
    fetch(scheduler, pid, format!("comes home: {}", found.in_words(&scheduler.node.name_of(there))));
}

fn fetch(scheduler: &Rc<Scheduler>, pid: i32, why: String) {
    let request = moves::request(scheduler, pid);
    scheduler.remember(Rule::Return.name(), Some(pid as u64), why);
    scheduler.recorder.because(request.id, "it gets on faster at home".to_owned());
    let scheduler = scheduler.clone();
    tokio::task::spawn_local(async move {
        if let Err(error) = migrate(&scheduler, pid, scheduler.node.id(), request, None).await {
            scheduler.remember("stays", Some(pid as u64), format!("it could not come home: {}", error.why));
        }
    });
}

/// What being away costs a process here, as far as others of its program have shown it.
pub(crate) fn kappa(scheduler: &Scheduler, pid: u32, comm: Comm) -> f64 {
    scheduler.results.borrow().programs.of_process(pid, comm, Instant::now()).map_or(0.0, |lesson| lesson.kappa)
}

/// The same of a group of this home that has come back.
pub(crate) fn kappa_of_returned(scheduler: &Scheduler, group: u64) -> f64 {
    let processes = scheduler.migrator.processes();
    let root = processes.values().find(|process| process.group == group).map(|process| process.root);
    root.and_then(|root| scheduler.results.borrow().of_returned(root, Instant::now()).map(|lesson| lesson.kappa)).unwrap_or(0.0)
}

/// For `explain`: why a process stays, if one of its program has lost by leaving.
pub(crate) fn stays(scheduler: &Scheduler, pid: i32) -> Option<String> {
    let (results, now) = (scheduler.results.borrow(), Instant::now());
    let comm = measure::comm_of(scheduler, pid);
    let known = results.of_returned(pid, now).or_else(|| results.programs.of_process(pid.cast_unsigned(), comm?, now));
    let Lesson { kappa, why } = known?;
    let why = if why.is_empty() { String::new() } else { format!(": {why}") };
    Some(format!(
        "away from home it, or another process of its program, has needed {:.1} times as long{why}. It leaves if that pays all the same",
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

    const REPORTS: Duration = Duration::from_secs(1);

    /// Whether it is fetched after so many reports, with what it does in each second.
    fn fetched_after(work_s: f64, calls: u64, others_at_home: u16, away_s: u64) -> Option<u32> {
        let (mut trial, start) = (trial(), Instant::now());
        let first = process(0.0, 0, away_s);
        (0..20_u32).find(|report| {
            let told = Process { work_s: work_s * f64::from(*report), calls: calls * u64::from(*report), ..first.clone() };
            let scene =
                Scene { home: figures(HOME, others_at_home), there: figures(NodeId(2), 1), trip_s: 1e-3, now: start + REPORTS * *report };
            trial.hear(&told, scene)
        })
    }

    #[test]
    fn who_gets_less_done_than_at_home_is_fetched() {
        assert_eq!(fetched_after(1.0, 0, 2, 1), None);
        assert_eq!(fetched_after(0.05, 900, 2, 1), Some(2), "at the second report");
        assert_eq!(fetched_after(0.25, 700, 2, 1), Some(4), "a small difference must be exact");
        assert_eq!(fetched_after(0.25, 700, 5, 1), None, "home is busy");
    }

    #[test]
    fn who_has_less_to_do_stays() {
        assert_eq!(fetched_after(0.05, 0, 2, 60), None, "for some time it got on");
        assert_eq!(fetched_after(0.05, 0, 2, 1), Some(4), "a large loss at once, whatever the reason");
        assert_eq!(fetched_after(0.2, 0, 2, 1), None, "others may use the CPU");
        assert_eq!(fetched_after(0.0, 1, 2, 1), None, "it sleeps");
        assert_eq!(fetched_after(0.0, 900, 2, 60), Some(2), "it only waits for home");
    }

    #[test]
    fn it_says_what_it_waits_for() {
        let mut trial = trial();
        let scene =
            |s| Scene { home: figures(HOME, 2), there: figures(NodeId(2), 1), trip_s: 1e-3, now: Instant::now() + Duration::from_secs(s) };
        let first = process(0.0, 0, 1);
        for second in 0..3 {
            let told = Process { work_s: 0.1 * second as f64, calls: 500 * second, ..first.clone() };
            assert!(!trial.hear(&told, scene(second)) || second == 2);
        }
        let text = trial.found.unwrap().in_words("ws2");
        assert!(
            text.contains("on ws2 it does 0.1") && text.ends_with("500 times a second, most often about /x/jobs.db, which stays at home"),
            "{text}"
        );
    }
}
