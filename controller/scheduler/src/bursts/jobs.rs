//! The table of new programs and their bursts. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use mosix_policy::burst::{Forecast, PLACEMENT_WORK_S, Siblings, Usage, Way};
use mosix_policy::{Figures, NodeId};
use mosix_probe::Comm;

use crate::programs::Program;

/// Further programs are left to balancing.
const MAX_JOBS: usize = 4096;
const MAX_BURSTS: usize = 256;
/// A burst without jobs is forgotten after this time.
const BURST_LIFETIME: Duration = Duration::from_secs(5);
/// A gate stays open for this long after its burst was large. A build has such pauses between its waves of jobs.
const GATE_LINGER: Duration = Duration::from_secs(5);
/// A burst that is large again after this time begins a new wave.
const WAVE_PAUSE: Duration = Duration::from_secs(1);
/// Time in which the release of a hold has usually ended.
const RELEASE_TIME: Duration = Duration::from_millis(50);
/// A job that is found asleep this many times in a row wants no CPU.
const ASLEEP_LOOKS: u8 = 3;
/// So little work does not show how a job's time is divided between itself and the kernel.
const START_WORK_S: f64 = 0.02;
/// Placements keep a CPU of home for at most this long. A sibling must then run there, or changes in the jobs would go unnoticed.
const MAX_PRECEDENCE: Duration = Duration::from_secs(2);
/// The least share of its cost that a call keeps: the holder's file server answers those that do not go home.
const MIN_MISS_RATE: f64 = 0.25;
/// Until a placed job has ended. Reads of the destination's own `/usr` never go home.
const FIRST_MISS_RATE: f64 = 0.5;

/// What siblings have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    pub(super) uid: u32,
    pub(super) session: i32,
    pub(super) program: Program,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It runs at home, and nothing is decided.
    New,
    /// A thread is about to hold it.
    Stopping,
    Held,
    /// It runs at home, because it may sleep no longer, and is still placed when its turn comes.
    Deferred,
    Leaving(NodeId),
    Away(NodeId),
    /// It runs at home, and only balancing moves it.
    Home,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) uid: u32,
    pub(super) comm: Comm,
    pub(super) started: Instant,
    /// Known from the first look on.
    pub(super) kind: Option<Kind>,
    pub(super) state: State,
    /// When it entered this state.
    pub(super) since: Instant,
    pub(super) looked: Instant,
    pub(super) asleep_looks: u8,
    pub(super) usage: Usage,
    /// Its whole work at the last look, including that in the kernel.
    pub(super) total_s: f64,
    /// Its own memory during its start-up.
    pub(super) anonymous_kib: u64,
    /// Its reads and writes while it is at home, or its calls to home while it is away.
    pub(super) calls: f64,
    /// Cost of its calls to home.
    pub(super) served_s: f64,
    /// It will start the real job as its child, and has that one's kind.
    pub(super) is_driver: bool,
    /// A gate has held it before its first instruction.
    pub(super) is_caught: bool,
    /// An attempt to place it has failed.
    pub(super) has_failed: bool,
}

impl Job {
    pub(super) fn is_awake(&self) -> bool {
        self.kind.is_some() && self.asleep_looks == 0
    }

    pub(super) fn is_undecided(&self) -> bool {
        matches!(self.state, State::New | State::Stopping | State::Held | State::Deferred)
    }

    /// Whether it runs its program at home, and is not about to be held.
    pub(super) fn runs_at_home(&self) -> bool {
        matches!(self.state, State::Home | State::Deferred)
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        if let State::Leaving(node) | State::Away(node) = self.state { Some(node) } else { None }
    }
}

#[derive(Debug, Default)]
pub(super) struct Burst {
    pub(super) siblings: Siblings,
    last_seen: Option<Instant>,
    /// It has had enough jobs at once to be placed, and has more than home has CPUs: still, or again soon after some were placed.
    pub(super) is_large: bool,
    /// When it was last large.
    pub(super) last_large: Option<Instant>,
    /// Jobs that have left.
    pub(super) placed: u64,
    /// The last job that a gate had caught could not be executed at its destination.
    pub(super) needs_criu: bool,
    /// A job could not leave, so its siblings stay until this time.
    pub(super) barred_until: Option<Instant>,
    pub(super) failures: u32,
    /// Nodes that could not take a job, and until when they get no other.
    pub(super) unfit: BTreeMap<NodeId, Instant>,
    /// When a running sibling was last found able to leave.
    pub(super) examined: Option<Instant>,
    /// Until this time, placing its jobs takes precedence over running one more at home.
    precedes_until: Option<Instant>,
    /// Moving averages of [`Job::calls`] for the jobs that have ended.
    calls_at_home: Option<f64>,
    calls_away: Option<f64>,
}

impl Burst {
    fn was_large(&self, now: Instant) -> bool {
        self.last_large.is_some_and(|at| now < at + GATE_LINGER)
    }

    fn way_of_caught(&self) -> Way {
        if self.needs_criu { Way::Moved } else { Way::Executed }
    }

    /// The share of a job's reads and writes that becomes calls to home. The caches of its environment answer the others.
    pub(super) fn miss_rate(&self) -> f64 {
        let known = self.calls_away.zip(self.calls_at_home.filter(|calls| *calls > 0.0));
        known.map_or(FIRST_MISS_RATE, |(away, at_home)| (away / at_home).clamp(MIN_MISS_RATE, 1.0))
    }
}

fn average(mean: &mut Option<f64>, value: f64) {
    *mean = Some(mean.map_or(value, |mean| mean + (value - mean) / 4.0));
}

#[derive(Debug, Default)]
pub(crate) struct Jobs {
    pub(super) all: BTreeMap<i32, Job>,
    pub(super) bursts: BTreeMap<Kind, Burst>,
    /// The last jobs that have ended on other nodes, or left them.
    gone: VecDeque<(NodeId, Instant)>,
    /// Placements that the event log does not have yet, by program.
    pub(super) unreported: BTreeMap<Comm, u32>,
    /// Jobs that have ended since the last sample, which may still list them.
    pub(super) exited: BTreeSet<i32>,
    /// CPU demand of all other processes in the last sample.
    pub(super) other_load: f64,
}

impl Jobs {
    pub(super) fn started(&mut self, pid: i32, uid: u32, comm: Comm, now: Instant) {
        if self.all.len() < MAX_JOBS {
            let (state, usage) = (State::New, Usage::default());
            let job = Job {
                uid,
                comm,
                started: now,
                kind: None,
                state,
                since: now,
                looked: now,
                asleep_looks: 0,
                usage,
                total_s: 0.0,
                anonymous_kib: 0,
                calls: 0.0,
                served_s: 0.0,
                is_driver: false,
                is_caught: false,
                has_failed: false,
            };
            self.all.insert(pid, job);
        }
    }

    /// `total_s` is the whole work of the process at home.
    pub(super) fn exited(&mut self, pid: i32, total_s: f64, now: Instant) {
        let Some(job) = self.forget(pid, now) else { return };
        if job.kind.is_some() && self.exited.len() < MAX_JOBS {
            self.exited.insert(pid);
        }
        // A job that was too short to be looked at counts for all bursts with its name.
        let is_sibling = |kind: &Kind| job.kind.as_ref().map_or(kind.uid == job.uid && kind.program.is_only(&job.comm), |own| own == kind);
        for (_, burst) in self.bursts.iter_mut().filter(|(kind, _)| is_sibling(kind)) {
            if job.node().is_some() {
                burst.siblings.ended_away(job.served_s);
                average(&mut burst.calls_away, job.calls);
            } else if !job.is_driver {
                let share = (job.usage.work_s + START_WORK_S) / (job.total_s + START_WORK_S);
                let work_s = share * total_s;
                burst.siblings.ended_at_home(Usage { work_s, ..job.usage });
                average(&mut burst.calls_at_home, job.calls);
                burst.precedes_until = (work_s >= PLACEMENT_WORK_S).then_some(now + MAX_PRECEDENCE);
            }
        }
    }

    /// A job whose `parent` is a driver at home takes over that one's CPU.
    pub(super) fn succeed_driver(&mut self, pid: i32, parent: i32, now: Instant) {
        let kind = self.all.get(&pid).and_then(|job| job.kind.clone());
        if let Some(driver) = self.all.get_mut(&parent).filter(|job| job.is_driver && job.runs_at_home() && job.kind == kind) {
            (driver.asleep_looks, driver.state) = (1, State::Home);
            self.set(pid, Some(State::Home), now);
        }
    }

    /// Whether the new jobs of a burst should be held before their first instruction.
    pub(super) fn wants_gate(&self, kind: &Kind, now: Instant) -> bool {
        self.bursts.get(kind).filter(|burst| burst.was_large(now)).is_some_and(|burst| {
            match self.forecast_for(burst.way_of_caught(), kind, now) {
                Forecast::Gains(_) => true,
                Forecast::Unknown => burst.placed > 0 || burst.siblings.are_known(),
                Forecast::Stays => false,
            }
        })
    }

    pub(super) fn forget(&mut self, pid: i32, now: Instant) -> Option<Job> {
        self.set(pid, None, now);
        self.all.remove(&pid)
    }

    /// Changes the state of a job, or only notes that it is leaving its node.
    pub(super) fn set(&mut self, pid: i32, state: Option<State>, now: Instant) {
        let Some(job) = self.all.get_mut(&pid).filter(|job| Some(job.state) != state) else { return };
        let age_ms = now.saturating_duration_since(job.started).as_millis();
        tracing::trace!(pid, comm = &*job.comm, age_ms, job.total_s, usage = ?job.usage, job.served_s, "{:?} -> {state:?}", job.state);
        if let State::Away(node) = job.state {
            self.gone.truncate(MAX_JOBS - 1);
            self.gone.push_front((node, now));
        }
        if let (State::Home, Some(State::Away(_)), Some(kind)) = (job.state, state, &job.kind)
            && let Some(burst) = self.bursts.get_mut(kind)
        {
            burst.siblings.left_home(job.usage);
        }
        job.is_caught &= state != Some(State::Deferred);
        let has_arrived = matches!((job.state, state), (State::Leaving(_), Some(State::Away(_))));
        (job.state, job.since) = (state.unwrap_or(job.state), if has_arrived { job.since } else { now });
    }

    /// Forgets sleeping jobs and old bursts, and notes which bursts are large.
    pub(super) fn update(&mut self, cpus: u16, now: Instant) {
        self.all.retain(|_, job| job.asleep_looks < ASLEEP_LOOKS);
        let mut counts = BTreeMap::new();
        for kind in self.all.values().filter(|job| job.is_awake()).filter_map(|job| job.kind.as_ref()) {
            *counts.entry(kind).or_insert(0) += 1;
        }
        self.bursts.retain(|kind, burst| counts.contains_key(kind) || burst.last_seen.is_some_and(|seen| now < seen + BURST_LIFETIME));
        for (kind, count) in counts {
            if self.bursts.len() < MAX_BURSTS || self.bursts.contains_key(kind) {
                let burst = self.bursts.entry(kind.clone()).or_default();
                let goes_on = burst.is_large || burst.placed > 0 && burst.was_large(now);
                (burst.last_seen, burst.is_large) = (Some(now), goes_on && count > cpus.into() || burst.siblings.make_burst(count, cpus));
                // Single jobs before a burst, such as the tests of `configure`, do not show that its jobs are short.
                if burst.is_large && burst.last_large.is_none() && burst.siblings.forecast([]) == Forecast::Stays {
                    burst.siblings = Siblings::default();
                }
                if burst.is_large && burst.last_large.is_some_and(|at| now >= at + WAVE_PAUSE) {
                    burst.siblings.begin_wave();
                }
                burst.last_large = burst.is_large.then_some(now).or(burst.last_large);
            }
        }
    }

    pub(super) fn at_home<'a>(&'a self, kind: &'a Kind) -> impl Iterator<Item = (&'a i32, &'a Job)> {
        self.all.iter().filter(move |(_, job)| job.runs_at_home() && !job.is_driver && job.kind.as_ref() == Some(kind))
    }

    /// The sibling at home that shows best what the jobs do. One that has just started or been released may still be traced by its gate or hold.
    pub(super) fn most_advanced(&self, kind: &Kind, now: Instant) -> Option<i32> {
        let untraced = self.at_home(kind).filter(|(_, job)| job.total_s > 0.0 && now >= job.since + RELEASE_TIME);
        untraced.max_by(|(_, a), (_, b)| a.total_s.total_cmp(&b.total_s)).map(|(pid, _)| *pid)
    }

    /// How this job would leave.
    pub(super) fn way_of(&self, job: &Job) -> Way {
        job.kind.as_ref().and_then(|kind| self.bursts.get(kind)).filter(|_| job.is_caught).map_or(Way::Moved, Burst::way_of_caught)
    }

    pub(super) fn forecast_for(&self, way: Way, kind: &Kind, now: Instant) -> Forecast {
        let burst = self.bursts.get(kind).filter(|burst| burst.barred_until.is_none_or(|until| now >= until));
        burst.map_or(Forecast::Stays, |burst| burst.siblings.forecast_for(way, self.at_home(kind).map(|(_, job)| job.usage)))
    }

    /// Whether there are large bursts, and the jobs of each end before this much work.
    pub(super) fn all_end_before(&self, work_s: f64) -> bool {
        let mut large = self.bursts.values().filter(|burst| burst.is_large).peekable();
        large.peek().is_some() && large.all(|burst| burst.siblings.end_before(work_s))
    }

    /// Whether all undecided jobs are held until a CPU becomes free.
    pub(super) fn only_waits_for_exits(&self, now: Instant) -> bool {
        let is_unknown = |kind: &Kind, way: Way| {
            self.all.values().any(|job| job.state == State::Held && job.kind.as_ref() == Some(kind) && self.way_of(job) == way)
                && self.forecast_for(way, kind, now) == Forecast::Unknown
        };
        self.count(|job| matches!(job.state, State::New | State::Stopping | State::Deferred | State::Leaving(_))) == 0
            && !self.bursts.iter().any(|(kind, burst)| burst.is_large && (is_unknown(kind, Way::Moved) || is_unknown(kind, Way::Executed)))
    }

    pub(super) fn count(&self, is_counted: impl Fn(&Job) -> bool) -> u16 {
        u16::try_from(self.all.values().filter(|job| is_counted(job)).count()).unwrap_or(u16::MAX)
    }

    /// Number of processes that want a CPU at home, without the undecided jobs.
    ///
    /// The shim counts as one while it places long jobs: each second of its work starts several seconds of work on other nodes.
    pub(super) fn load_at_home(&self, now: Instant) -> u16 {
        let precedes = |kind: &Kind| self.bursts.get(kind).and_then(|burst| burst.precedes_until).is_some_and(|until| now < until);
        let is_placing = self.all.values().any(|job| matches!(job.state, State::Leaving(_)) && job.kind.as_ref().is_some_and(precedes));
        let others = (self.other_load.round() as u16).saturating_add(is_placing.into());
        self.count(|job| job.state == State::Home && job.is_awake()).saturating_add(others)
    }

    /// Brings the figures of another node up to date. Its record is `age` old, and shows ends and growth up to a `period` later than arrivals.
    pub(super) fn corrected(&self, figures: Figures, age: Duration, period: Duration, now: Instant) -> Figures {
        let there = || self.all.values().filter(|job| job.node() == Some(figures.node));
        let sent = there().filter(|job| now < job.since + age).count();
        let gone = self.gone.iter().take_while(|(_, at)| now < *at + age + period).filter(|(node, _)| *node == figures.node).count();
        let committed = (usize::from(figures.committed) + sent).saturating_sub(gone).max(there().count());
        let growing: u64 = there().filter(|job| now < job.since + age + period).map(|job| job.usage.memory_bytes).sum();
        Figures { committed: u16::try_from(committed).unwrap_or(u16::MAX), ..figures.with_more(0, growing) }
    }

    /// Whether the process sleeps until it is placed.
    pub(crate) fn holds(&self, pid: i32) -> bool {
        self.all.get(&pid).is_some_and(|job| matches!(job.state, State::Stopping | State::Held | State::Leaving(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const THERE: NodeId = NodeId(2);

    fn started(count: i32, now: Instant) -> (Jobs, Kind) {
        let (mut jobs, kind) = (Jobs::default(), Kind { uid: 1000, session: 1, program: Program::of(0, "cc1") });
        (0..count).for_each(|pid| jobs.started(pid, 1000, "cc1".into(), now));
        jobs.all.values_mut().for_each(|job| job.kind = Some(kind.clone()));
        jobs.update(1, now);
        (jobs, kind)
    }

    fn end_short_jobs(jobs: &mut Jobs, now: Instant) {
        for pid in 90..93 {
            jobs.started(pid, 1000, "cc1".into(), now);
            jobs.exited(pid, 0.001, now);
        }
    }

    #[test]
    fn an_old_record_is_corrected_by_placements_and_exits() {
        let now = Instant::now();
        let (mut jobs, _) = started(4, now);
        let figures = |committed| Figures { node: THERE, speed: 1.0, cpus: 1, committed, memory_total_bytes: 9, memory_used_bytes: 0 };
        (0..3).for_each(|pid| jobs.set(pid, Some(State::Away(THERE)), now));
        assert_eq!(jobs.corrected(figures(2), SECOND, SECOND, now).committed, 5, "the record lacks our jobs");
        let later = now + 9 * SECOND;
        assert_eq!(jobs.corrected(figures(5), SECOND, SECOND, later).committed, 5, "the record has them");
        jobs.exited(0, 0.0, later);
        assert_eq!(jobs.corrected(figures(5), SECOND, SECOND, later).committed, 4);
        assert_eq!(jobs.corrected(figures(0), SECOND, SECOND, later).committed, 2);
    }

    #[test]
    fn a_job_that_ends_before_its_first_look_counts_as_short() {
        let now = Instant::now();
        let (mut jobs, kind) = started(4, now);
        assert_eq!(jobs.forecast_for(Way::Moved, &kind, now), Forecast::Unknown);
        end_short_jobs(&mut jobs, now);
        assert_eq!(jobs.forecast_for(Way::Moved, &kind, now), Forecast::Stays);
    }

    #[test]
    fn the_forecast_outlasts_a_move_of_the_only_running_sibling() {
        let now = Instant::now();
        let (mut jobs, kind) = started(4, now);
        let usage = Usage { work_s: 1.0, ..Usage::default() };
        jobs.all.get_mut(&0).unwrap().usage = usage;
        for state in [State::Home, State::Away(THERE)] {
            jobs.set(0, Some(state), now);
            assert_eq!(jobs.forecast_for(Way::Moved, &kind, now), Forecast::Gains(usage), "{state:?}");
        }
    }

    #[test]
    fn two_surplus_jobs_are_a_burst_if_their_siblings_took_about_a_second() {
        let is_large = |count, work_s| {
            let now = Instant::now();
            let (mut jobs, kind) = started(count, now);
            (0..3).for_each(|_| jobs.bursts.get_mut(&kind).unwrap().siblings.ended_at_home(Usage { work_s, ..Usage::default() }));
            jobs.update(1, now);
            jobs.bursts[&kind].is_large
        };
        assert_eq!([is_large(3, 1.0), is_large(2, 1.0), is_large(3, 0.1), is_large(3, 20.0)], [true, false, false, false]);
    }

    #[test]
    fn short_jobs_before_a_burst_do_not_count() {
        let now = Instant::now();
        let (mut jobs, kind) = started(1, now);
        end_short_jobs(&mut jobs, now);
        (1..4).for_each(|pid| jobs.started(pid, 1000, "cc1".into(), now));
        jobs.all.values_mut().for_each(|job| job.kind = Some(kind.clone()));
        jobs.update(1, now);
        assert_eq!(jobs.forecast_for(Way::Moved, &kind, now), Forecast::Unknown);
        end_short_jobs(&mut jobs, now);
        jobs.update(1, now);
        assert_eq!(jobs.forecast_for(Way::Moved, &kind, now), Forecast::Stays);
    }

    #[test]
    fn a_burst_ends_when_home_has_a_cpu_for_each_job() {
        let now = Instant::now();
        let (mut jobs, kind) = started(4, now);
        for (pid, is_large) in [(0, true), (1, true), (2, false)] {
            jobs.exited(pid, 1.0, now);
            jobs.update(1, now);
            assert_eq!(jobs.bursts[&kind].is_large, is_large);
        }
    }

    #[test]
    fn a_small_wave_continues_a_burst_that_has_just_been_placed() {
        for (placed, pause, is_large) in [(1, SECOND, true), (0, SECOND, false), (1, GATE_LINGER, false)] {
            let now = Instant::now();
            let (mut jobs, kind) = started(4, now);
            jobs.bursts.get_mut(&kind).unwrap().placed = placed;
            (1..4).for_each(|pid| jobs.exited(pid, 1.0, now));
            jobs.update(1, now);
            jobs.started(9, 1000, "cc1".into(), now + pause);
            jobs.all.get_mut(&9).unwrap().kind = Some(kind.clone());
            jobs.update(1, now + pause);
            assert_eq!(jobs.bursts[&kind].is_large, is_large, "{placed} placed, {pause:?}");
        }
    }

    #[test]
    fn a_driver_and_its_child_take_one_cpu_and_count_as_one_job() {
        let now = Instant::now();
        let (mut jobs, kind) = started(4, now);
        jobs.all.get_mut(&0).unwrap().is_driver = true;
        jobs.succeed_driver(1, 0, now);
        assert_eq!(jobs.all[&1].state, State::New, "the driver has no CPU at home");
        jobs.set(0, Some(State::Home), now);
        jobs.succeed_driver(1, 0, now);
        assert_eq!((jobs.all[&1].state, jobs.load_at_home(now)), (State::Home, 1));
        jobs.exited(0, 0.001, now);
        assert_eq!(jobs.forecast_for(Way::Moved, &kind, now), Forecast::Unknown);
    }

    #[test]
    fn placements_keep_a_cpu_for_a_while_after_a_long_job() {
        let now = Instant::now();
        let (mut jobs, _) = started(5, now);
        jobs.set(0, Some(State::Leaving(THERE)), now);
        assert_eq!(jobs.load_at_home(now), 0, "no job has ended");
        jobs.exited(1, 1.0, now);
        assert_eq!([now, now + MAX_PRECEDENCE].map(|at| jobs.load_at_home(at)), [1, 0]);
        jobs.exited(2, 0.01, now);
        assert_eq!(jobs.load_at_home(now), 0, "the jobs may have become short");
        jobs.exited(3, 1.0, now);
        jobs.set(0, Some(State::Away(THERE)), now);
        assert_eq!(jobs.load_at_home(now), 0, "no job is leaving");
    }

    #[test]
    fn placed_jobs_show_how_many_calls_go_home() {
        for (away, miss_rate) in [(75.0, 0.75), (0.0, MIN_MISS_RATE), (900.0, 1.0)] {
            let now = Instant::now();
            let (mut jobs, kind) = started(4, now);
            jobs.set(1, Some(State::Away(THERE)), now);
            for (pid, calls, expected) in [(0, 100.0, FIRST_MISS_RATE), (1, away, miss_rate)] {
                jobs.all.get_mut(&pid).unwrap().calls = calls;
                jobs.exited(pid, 1.0, now);
                assert_eq!(jobs.bursts[&kind].miss_rate(), expected);
            }
        }
    }

    #[test]
    fn jobs_that_are_too_short_for_criu_get_a_gate_unless_they_need_criu() {
        let now = Instant::now();
        let (mut jobs, kind) = started(4, now);
        (0..30).for_each(|_| jobs.bursts.get_mut(&kind).unwrap().siblings.ended_at_home(Usage { work_s: 0.04, ..Usage::default() }));
        jobs.all.get_mut(&0).unwrap().is_caught = true;
        let ways = |jobs: &Jobs| [0, 1].map(|pid| jobs.way_of(&jobs.all[&pid]));
        assert_eq!((jobs.wants_gate(&kind, now), ways(&jobs)), (true, [Way::Executed, Way::Moved]));
        jobs.bursts.get_mut(&kind).unwrap().needs_criu = true;
        assert_eq!((jobs.wants_gate(&kind, now), ways(&jobs)), (false, [Way::Moved; 2]));
    }

    #[test]
    fn a_sibling_that_may_still_be_traced_is_not_examined() {
        let now = Instant::now();
        let (mut jobs, kind) = started(4, now);
        (0..2).for_each(|pid| jobs.set(pid, Some(State::Home), now));
        assert_eq!(jobs.most_advanced(&kind, now + SECOND), None, "both are still in execve(2)");
        jobs.all.get_mut(&1).unwrap().total_s = 0.01;
        assert_eq!([now, now + SECOND].map(|at| jobs.most_advanced(&kind, at)), [None, Some(1)]);
    }

    #[test]
    fn the_table_is_bounded_and_forgets_sleepers() {
        let now = Instant::now();
        let (mut jobs, kind) = started(5000, now);
        assert!(jobs.all.len() == MAX_JOBS && jobs.bursts[&kind].is_large);
        jobs.all.values_mut().for_each(|job| job.asleep_looks = ASLEEP_LOOKS);
        jobs.update(1, now + BURST_LIFETIME);
        assert!(jobs.all.is_empty() && jobs.bursts.is_empty());
    }
}
