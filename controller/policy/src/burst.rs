//! Bursts: more jobs of one program start on a node than it has CPUs.
//!
//! A new job has no history, so it is judged by its [`Siblings`]. [`dispatch`] decides whether it runs at home, waits, or leaves.

use mosix_model::{Affinity, Figures, NodeId, Params, time_per_work};

/// Work of both nodes for placing one job with CRIU, in seconds of a reference CPU (`pvm-bench burst`).
pub const PLACEMENT_WORK_S: f64 = 0.14;
/// The same for executing it at the destination.
const EXECUTION_WORK_S: f64 = 0.04;
/// The first placements also start shims, connections and environments. Jobs that gain only by being executed there stay until their siblings
/// have done this much work at home, so a small burst of them never pays for that.
const SET_UP_WORK_S: f64 = 0.8;
/// The same for one call to home.
pub const SERVED_CALL_WORK_S: f64 = 100e-6;
/// Pause between two rounds of decisions. It bounds the wake-ups that a loop of short programs causes.
pub const TICK_S: f64 = 0.015;
/// A job sleeps until this age at most, unless it is leaving. With the next round and its release, it starts within 0.25 s.
pub const MAX_SLEEP_S: f64 = 0.2;
/// A job that has not left at this age is left to balancing.
const MAX_QUEUE_S: f64 = 10.0;
/// The part of that work, and of serving files, that home does.
const HOME_SHARE: f64 = 0.4;
/// Jobs leave if that relieves home of this many times the work that it causes there.
const MIN_GAIN: f64 = 1.5;
/// The same once placed jobs have shown what they cost.
const MIN_PROVEN_GAIN: f64 = 1.0;
/// Jobs that would gain with this many times their work are a close call, which the next few of them may turn.
const CLOSE_CALL: f64 = 3.0;
/// Fewer surplus jobs gain too little if they turn out to be short.
const MIN_SURPLUS: usize = 3;
/// So many are enough if their siblings have done so much work: they are worth a placement, but end before balancing has moved them.
const MIN_MEDIUM_SURPLUS: usize = 2;
const MEDIUM_WORK_S: std::ops::Range<f64> = 2.0 * PLACEMENT_WORK_S..3.0;
/// The mean follows about this many of the last jobs.
const MEMORY: u32 = 16;
/// The same for the calls of placed jobs, where a mistake must show sooner.
const SERVED_MEMORY: u32 = 8;

/// Whether so many busy siblings are a burst on a node with so many CPUs.
pub fn is_burst(jobs: usize, cpus: u16) -> bool {
    let cpus = usize::from(cpus);
    jobs >= cpus + MIN_SURPLUS.max(cpus / 2)
}

/// How many jobs may leave a node with so many CPUs at once.
pub fn max_leaving(cpus: u16) -> u16 {
    cpus.clamp(3, 16)
}

/// How a job would reach its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It has begun to run, so CRIU moves it.
    Moved,
    /// It is held before its first instruction, and the destination executes it.
    Executed,
}

/// What a job has used at home. Times are seconds of a reference CPU.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    /// The work that another node could have done instead.
    pub work_s: f64,
    /// What its input and output would have added there.
    pub remote_io_s: f64,
    /// Its resident memory.
    pub memory_bytes: u64,
}

impl Usage {
    fn overhead_s(&self, way: Way) -> f64 {
        self.remote_io_s + if way == Way::Executed { EXECUTION_WORK_S } else { PLACEMENT_WORK_S }
    }

    /// A job that would mostly wait for home stays, even if home would be relieved.
    fn gains(&self, way: Way, min_gain: f64) -> bool {
        self.work_s > self.remote_io_s && self.work_s >= min_gain * HOME_SHARE * self.overhead_s(way)
    }

    /// Makes this the mean of `count` jobs, of which `other` is the last. For memory the peak counts, and fades.
    fn add(&mut self, other: Self, count: u32) {
        self.work_s += (other.work_s - self.work_s) / f64::from(count);
        self.remote_io_s += (other.remote_io_s - self.remote_io_s) / f64::from(count);
        self.memory_bytes = other.memory_bytes.max(self.memory_bytes - self.memory_bytes / u64::from(MEMORY));
    }
}

/// The jobs of one program that have ended.
#[derive(Debug, Clone, Copy, Default)]
pub struct Siblings {
    mean: Usage,
    ended: u32,
    /// Mean cost of the calls that placed jobs have really made to home.
    served_s: f64,
    ended_away: u32,
    /// Jobs that have ended at home since the last one that was placed.
    ended_in_a_row: u32,
    /// The work of all jobs that have ended at home.
    work_at_home_s: f64,
}

/// What to expect of the next job.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Forecast {
    /// Its siblings have only just started, or have nearly gained.
    Unknown,
    /// It is too short to leave, or has too much input and output.
    Stays,
    /// It gains by a CPU elsewhere, and uses at least this much.
    Gains(Usage),
}

impl Siblings {
    /// A job has ended at home.
    pub fn ended_at_home(&mut self, usage: Usage) {
        self.ended = (self.ended + 1).min(MEMORY);
        self.ended_in_a_row = self.ended_in_a_row.saturating_add(1);
        self.work_at_home_s += usage.work_s;
        self.mean.add(usage, self.ended);
    }

    /// A new wave of jobs has begun after a pause, as in the next directory of a build. It may turn a close call again.
    pub fn begin_wave(&mut self) {
        self.ended_in_a_row = 0;
    }

    /// Whether enough jobs have ended at home for their mean to count.
    pub fn are_known(&self) -> bool {
        self.ended as usize >= MIN_SURPLUS
    }

    /// Like [`is_burst`], for more jobs of this program.
    pub fn make_burst(&self, jobs: usize, cpus: u16) -> bool {
        let is_medium = self.are_known() && MEDIUM_WORK_S.contains(&self.mean.work_s);
        is_burst(jobs, cpus) || is_medium && jobs >= usize::from(cpus) + MIN_MEDIUM_SURPLUS.max(usize::from(cpus) / 2)
    }

    /// A job that ran at home has moved. Its usage is a lower bound, so it counts only if it raises the mean.
    pub fn left_home(&mut self, usage: Usage) {
        if usage.work_s > self.mean.work_s {
            self.ended_at_home(usage);
        }
    }

    /// A placed job has ended, and its calls to home have cost this much.
    pub fn ended_away(&mut self, served_s: f64) {
        self.ended_away = (self.ended_away + 1).min(SERVED_MEMORY);
        self.ended_in_a_row = 0;
        self.served_s += (served_s - self.served_s) / f64::from(self.ended_away + 1);
    }

    /// Whether several jobs have ended at home, on average before this much work.
    pub fn end_before(&self, work_s: f64) -> bool {
        self.are_known() && self.mean.work_s < work_s
    }

    /// See [`Self::forecast_for`], with [`Way::Moved`].
    pub fn forecast(&self, running: impl IntoIterator<Item = Usage>) -> Forecast {
        self.forecast_for(Way::Moved, running)
    }

    /// `running` are the jobs at home. Their usage is a lower bound, so it counts only where it raises the mean.
    ///
    /// [`Forecast::Stays`] needs clear evidence: it starts all waiting jobs at home, where they end late and so correct a mistake late.
    pub fn forecast_for(&self, way: Way, running: impl IntoIterator<Item = Usage>) -> Forecast {
        let (mut mean, mut count, mut work_s) = (self.mean, self.ended, self.work_at_home_s);
        for usage in running {
            work_s += usage.work_s;
            if usage.work_s > mean.work_s {
                count += 1;
                mean.add(usage, count);
            }
            mean.memory_bytes = mean.memory_bytes.max(usage.memory_bytes);
        }
        mean.remote_io_s = mean.remote_io_s.max(self.served_s);
        // Holding a job costs a few ms, so the doubt must end.
        let is_close = self.ended_in_a_row < MEMORY && Usage { work_s: CLOSE_CALL * mean.work_s, ..mean }.gains(way, MIN_GAIN);
        let min_gain = if self.ended_away > 0 { MIN_PROVEN_GAIN } else { MIN_GAIN };
        let is_worth_set_up = self.ended_away > 0 || work_s >= SET_UP_WORK_S;
        if mean.gains(if is_worth_set_up { way } else { Way::Moved }, min_gain) {
            Forecast::Gains(mean)
        } else if !self.are_known() || is_close || mean.gains(way, min_gain) {
            Forecast::Unknown
        } else {
            Forecast::Stays
        }
    }
}

/// A job that has no node yet.
#[derive(Debug, Clone, Copy)]
pub struct Waiting<'a> {
    /// By its siblings.
    pub forecast: Forecast,
    /// Extra time per unit of work that its program is known to need away from home.
    pub kappa: f64,
    /// Its user's rules.
    pub affinity: &'a Affinity,
    /// Seconds since its start.
    pub age_s: f64,
    /// Number of waiting jobs, including this one.
    pub queue: u16,
    /// Siblings are on other nodes, and others have been seen to end. So a place there becomes free after the work of the forecast.
    pub is_spread: bool,
}

/// Another node that takes guests.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// Including the jobs that are on their way there.
    pub figures: Figures,
    /// No further transfer to it can begin now.
    pub is_busy: bool,
}

/// What happens to a waiting job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dispatch {
    /// It runs at home.
    Run,
    /// It sleeps. That wastes nothing, because all CPUs of home are taken.
    Wait,
    /// It has slept for long enough, and runs at home until its turn comes.
    Defer,
    /// It moves to this node.
    Leave(NodeId),
}

impl Dispatch {
    /// For a job of this age whose turn has not come.
    pub fn later(age_s: f64) -> Self {
        if age_s < MAX_SLEEP_S { Self::Wait } else { Self::Defer }
    }
}

/// See [`dispatch_for`], with [`Way::Moved`].
pub fn dispatch(params: &Params, job: &Waiting<'_>, home: &Figures, targets: &[Target]) -> Dispatch {
    dispatch_for(Way::Moved, params, job, home, targets)
}

/// Decides about the oldest waiting job. The figures of `home` do not count the waiting jobs.
pub fn dispatch_for(way: Way, params: &Params, job: &Waiting<'_>, home: &Figures, targets: &[Target]) -> Dispatch {
    let (usage, kappa) = match job.forecast {
        Forecast::Stays => return Dispatch::Run,
        Forecast::Unknown => (Usage::default(), job.kappa),
        Forecast::Gains(usage) => (usage, job.kappa + usage.overhead_s(way) / usage.work_s),
    };
    if home.has_free_cpu() || job.age_s >= MAX_QUEUE_S {
        return Dispatch::Run;
    }
    let time = |node: &Figures, kappa| (1.0 + job.affinity.at_birth(node.node, home.node)) * time_per_work(node, kappa);
    let at_home = time(&home.with_more(job.queue, 0), 0.0);
    let better = targets.iter().filter_map(|target| {
        let after = target.figures.with_one_more(usage.memory_bytes);
        let (there, fits) = (time(&after, kappa), after.memory_within(params.memory_limit) && job.affinity.allows(after.node));
        (fits && there < at_home - params.margin).then_some((there, target))
    });
    let work_per_s: f64 = targets.iter().map(|target| &target.figures).chain([home]).map(|node| node.speed * f64::from(node.cpus)).sum();
    let is_place_near = job.is_spread && usage.work_s > 0.0 && job.age_s + usage.work_s / work_per_s < MAX_SLEEP_S;
    match better.min_by(|(a, one), (b, other)| a.total_cmp(b).then(one.is_busy.cmp(&other.is_busy))) {
        None if is_place_near => Dispatch::Wait,
        None => Dispatch::Run,
        Some((_, best)) if best.is_busy || job.forecast == Forecast::Unknown => Dispatch::later(job.age_s),
        Some((_, best)) => Dispatch::Leave(best.figures.node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Usage = Usage { work_s: 2.0, remote_io_s: 0.0, memory_bytes: 100 };

    fn node(id: u32, committed: u16) -> Figures {
        Figures { node: NodeId(id), speed: 1.0, cpus: 1, committed, memory_total_bytes: 1000, memory_used_bytes: 0 }
    }

    fn job(affinity: &Affinity) -> Waiting<'_> {
        Waiting { forecast: Forecast::Gains(LONG), kappa: 0.0, affinity, age_s: 0.0, queue: 3, is_spread: false }
    }

    fn on_busy_home(job: Waiting<'_>) -> Dispatch {
        let targets = [node(1, 1), node(2, 0)].map(|figures| Target { figures, is_busy: false });
        dispatch(&Params::default(), &job, &node(0, 1), &targets)
    }

    #[test]
    fn siblings_show_whether_a_job_gains() {
        let (mut siblings, short) = (Siblings::default(), Usage { work_s: 0.01, ..LONG });
        assert_eq!(siblings.forecast([short; 32]), Forecast::Unknown, "many short runs are not one long run");
        assert_eq!(siblings.forecast([LONG, short]), Forecast::Gains(LONG));
        assert_eq!(siblings.forecast([Usage { remote_io_s: 2.0, ..LONG }]), Forecast::Unknown);
        for expected in [Forecast::Unknown, Forecast::Unknown, Forecast::Stays] {
            siblings.ended_at_home(short);
            assert_eq!(siblings.forecast([short]), expected);
        }
        siblings.ended_at_home(LONG);
        assert!(matches!(siblings.forecast([]), Forecast::Gains(_)));
        siblings.ended_away(4.0);
        assert_eq!(siblings.forecast([]), Forecast::Stays, "placed jobs have made many calls to home");
    }

    #[test]
    fn a_close_call_neither_starts_nor_ends_placement() {
        let (mut siblings, usage) = (Siblings::default(), Usage { work_s: 0.12, remote_io_s: 0.1, ..LONG });
        (1..MEMORY).for_each(|_| siblings.ended_at_home(usage));
        assert_eq!(siblings.forecast([]), Forecast::Unknown);
        (0..SERVED_MEMORY).for_each(|_| siblings.ended_away(0.02));
        siblings.ended_away(0.4);
        assert_eq!(siblings.forecast([]), Forecast::Gains(usage), "one job has found a cold cache");
    }

    #[test]
    fn a_close_call_ends_when_many_jobs_have_stayed() {
        let (mut siblings, usage) = (Siblings::default(), Usage { work_s: 0.05, ..LONG });
        for _ in 0..2 {
            (1..MEMORY).for_each(|_| siblings.ended_at_home(usage));
            assert_eq!(siblings.forecast([]), Forecast::Unknown);
            siblings.ended_at_home(usage);
            assert_eq!(siblings.forecast([]), Forecast::Stays);
            siblings.ended_away(0.0);
        }
    }

    #[test]
    fn short_jobs_are_executed_elsewhere_once_they_have_done_more_work_than_the_set_up() {
        let (mut siblings, usage) = (Siblings::default(), Usage { work_s: 0.025, ..LONG });
        let forecasts = |siblings: &Siblings| [Way::Moved, Way::Executed].map(|way| siblings.forecast_for(way, []));
        (0..20).for_each(|_| siblings.ended_at_home(usage));
        assert_eq!(forecasts(&siblings), [Forecast::Stays, Forecast::Unknown]);
        (0..15).for_each(|_| siblings.ended_at_home(usage));
        assert_eq!(forecasts(&siblings), [Forecast::Stays, Forecast::Gains(usage)]);
        (0..100).for_each(|_| siblings.ended_at_home(Usage { work_s: 0.01, ..LONG }));
        assert_eq!(forecasts(&siblings), [Forecast::Stays; 2]);
        siblings.begin_wave();
        assert_eq!(forecasts(&siblings), [Forecast::Stays, Forecast::Unknown]);
    }

    #[test]
    fn a_short_job_joins_a_busy_node_only_if_it_is_executed_there() {
        let any = Affinity::default();
        let short = Waiting { forecast: Forecast::Gains(Usage { work_s: 0.1, ..LONG }), ..job(&any) };
        let targets = [Target { figures: node(1, 1), is_busy: false }];
        let decisions = [Way::Moved, Way::Executed].map(|way| dispatch_for(way, &Params::default(), &short, &node(0, 1), &targets));
        assert_eq!(decisions, [Dispatch::Run, Dispatch::Leave(NodeId(1))]);
    }

    #[test]
    fn a_job_leaves_only_if_it_gains_and_fits() {
        let any = Affinity::default();
        assert_eq!(on_busy_home(job(&any)), Dispatch::Leave(NodeId(2)));
        assert_eq!(on_busy_home(Waiting { kappa: 3.0, ..job(&any) }), Dispatch::Run);
        assert_eq!(on_busy_home(Waiting { forecast: Forecast::Gains(Usage { memory_bytes: 999, ..LONG }), ..job(&any) }), Dispatch::Run);
        assert_eq!(on_busy_home(job(&Affinity { avoid: vec![NodeId(2)], ..Affinity::default() })), Dispatch::Leave(NodeId(1)));
        assert_eq!(on_busy_home(job(&Affinity { stays: true, ..Affinity::default() })), Dispatch::Run);
    }

    #[test]
    fn a_job_waits_for_a_place_only_if_a_sibling_is_about_to_end() {
        let (any, full) = (Affinity::default(), [Target { figures: node(1, 9), is_busy: false }]);
        let decide = |work_s, age_s| {
            let waiting = Waiting { forecast: Forecast::Gains(Usage { work_s, ..LONG }), is_spread: true, age_s, ..job(&any) };
            dispatch(&Params::default(), &waiting, &node(0, 1), &full)
        };
        assert_eq!([decide(0.1, 0.0), decide(0.1, 0.16), decide(2.0, 0.0)], [Dispatch::Wait, Dispatch::Run, Dispatch::Run]);
    }

    #[test]
    fn a_job_waits_only_briefly_and_only_while_home_is_busy() {
        let any = Affinity::default();
        let unknown = Waiting { forecast: Forecast::Unknown, ..job(&any) };
        assert_eq!(on_busy_home(unknown), Dispatch::Wait);
        assert_eq!(on_busy_home(Waiting { age_s: MAX_SLEEP_S, ..unknown }), Dispatch::Defer);
        assert_eq!(on_busy_home(Waiting { age_s: MAX_QUEUE_S, ..unknown }), Dispatch::Run);
        assert_eq!(dispatch(&Params::default(), &unknown, &node(0, 1), &[]), Dispatch::Run, "no node could take it");
        assert_eq!(dispatch(&Params::default(), &unknown, &node(0, 0), &[Target { figures: node(1, 0), is_busy: false }]), Dispatch::Run);
    }
}
