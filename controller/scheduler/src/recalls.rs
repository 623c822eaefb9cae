//! Weighs the recalls of each program: the time that its moves have taken, against the work that it has done away from home.
//!
//! The policy gets their ratio as a slowdown. Time at home counts as a little work, so a program is tried again, and more rarely after each
//! futile attempt.

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_probe::Comm;
use mosix_protocol::local::Stay;

use super::Scheduler;
use super::programs::{Program, Programs};

/// The slowdown of a process that must never leave again: no node is that much faster than home.
const MAX_KAPPA: f64 = 1000.0;
/// This fraction of the time since the last recall counts as work away. It limits the time that is spent on further attempts.
const RETRY_SHARE: f64 = 0.02;
/// A smaller slowdown is not given as a reason to stay.
const NOTABLE_KAPPA: f64 = 0.1;

/// Advice for common recalls, by the beginning of the call's description.
const REMEDIES: [(&str, &str); 4] = [
    ("socket(2)", "only TCP and UDP sockets can be created away, and none if home's packet filter drops outgoing packets"),
    ("a direct ", "a program without glibc makes this call at home if it has signal handlers; try a glibc build"),
    ("execve(2)", "privileged programs, debuggers and code for home's CPU start only at home; run them outside the long job"),
    (
        "mmap(2) of /dev/shm/",
        "shared memory that is written cannot span nodes; if the file is your own, send its data through a pipe or a queue",
    ),
];

/// What the stays away from home that ended in a recall have cost and gained, in seconds of home.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Trips {
    pub(crate) moving_s: f64,
    pub(crate) working_s: f64,
}

#[derive(Debug)]
struct Account {
    trips: Trips,
    /// The last call, and its time.
    call: String,
    at: Instant,
}

impl Account {
    fn kappa(&self, now: Instant) -> f64 {
        let at_home_s = now.saturating_duration_since(self.at).as_secs_f64();
        (self.trips.moving_s / (self.trips.working_s + RETRY_SHARE * at_home_s)).min(MAX_KAPPA)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Recalls {
    /// The program of each recalled process, and the call that keeps it here for good, by PID. An entry is removed when its process exits.
    processes: BTreeMap<i32, (Program, Option<String>)>,
    programs: Programs<Account>,
}

impl Recalls {
    fn learn(&mut self, pid: i32, program: Program, (call, stay): (String, Stay), trip: Trips, now: Instant) {
        let before = self.processes.remove(&pid);
        let counts = stay != Stay::IfRepeated || before.is_some();
        let for_good = before.and_then(|(_, call)| call).or_else(|| (stay == Stay::ForGood).then(|| call.clone()));
        self.processes.insert(pid, (program.clone(), for_good));
        if counts {
            let earlier = self.programs.get(&program, now).map(|account| account.trips).unwrap_or_default();
            let trips = Trips { moving_s: earlier.moving_s + trip.moving_s, working_s: earlier.working_s + trip.working_s };
            self.programs.learn(program, Account { trips, call, at: now }, now);
        }
    }

    pub(crate) fn forget(&mut self, pid: i32) {
        self.processes.remove(&pid);
    }

    fn for_good(&self, pid: i32) -> Option<&String> {
        self.processes.get(&pid)?.1.as_ref()
    }

    fn account(&self, pid: i32, comm: Option<Comm>, now: Instant) -> Option<&Account> {
        let own = self.processes.get(&pid).and_then(|(program, _)| self.programs.get(program, now));
        own.or_else(|| self.programs.of_process(pid.cast_unsigned(), comm?, now))
    }

    /// Extra time per unit of work that recalls are expected to cost this process.
    pub(crate) fn kappa(&self, pid: i32, comm: Option<Comm>, now: Instant) -> f64 {
        if self.for_good(pid).is_some() { MAX_KAPPA } else { self.account(pid, comm, now).map_or(0.0, |account| account.kappa(now)) }
    }

    /// The same in words, with the remedy.
    pub(crate) fn describe(&self, pid: i32, comm: Option<Comm>, now: Instant) -> Option<String> {
        if let Some(call) = self.for_good(pid) {
            return Some(format!("this program had to come home for {call}, and this process stays until it exits"));
        }
        let Account { trips, call, .. } = self.account(pid, comm, now).filter(|account| account.kappa(now) >= NOTABLE_KAPPA)?;
        let remedy =
            REMEDIES.iter().find(|(start, _)| call.starts_with(start)).map_or("`mosixctl migrate` can try sooner", |(_, text)| text);
        Some(format!(
            "this program had to come home for {call}. Its moves took {:.1} s for {:.1} s of work away, so it leaves again only if it still \
             gains, or for a later attempt: {remedy}",
            trips.moving_s, trips.working_s
        ))
    }
}

/// Handles a shim's report that the group of this process is recalled by `call`, in the move with this admission request.
pub(crate) fn heard(scheduler: &Scheduler, pid: i32, request: u64, call: String, stay: Stay) {
    scheduler.recorder.privately_because(request, format!("{call} must run on the home node"));
    scheduler.remember("recall", Some(pid as u64), format!("comes home for {call}, which cannot run on another node"));
    let Some(process) = scheduler.migrator.processes().get(&pid).cloned() else { return };
    // A process that was placed or forked away has not moved yet. The way home is assumed to take as long as the way there.
    let last = scheduler.history(pid).map(|history| history.last);
    let (move_s, work_before_s) = last.unwrap_or_else(|| (scheduler.whole_move_s(process.rss_bytes), 0.0));
    let working_s = (process.work_s - work_before_s).max(0.0) / scheduler.measured.speed.get().value;
    let (program, trip) = (Program::of(pid.cast_unsigned(), &process.comm), Trips { moving_s: 2.0 * move_s, working_s });
    scheduler.results.borrow_mut().recalls.learn(pid, program, (call, stay), trip, Instant::now());
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const FUTILE: Trips = Trips { moving_s: 1.0, working_s: 0.0 };

    fn learn(recalls: &mut Recalls, pid: i32, stay: Stay, trip: Trips, now: Instant) {
        recalls.learn(pid, Program::of(0, "solver"), ("shmget(2)".into(), stay), trip, now);
    }

    #[test]
    fn a_recall_weighs_by_the_work_before_it() {
        let kappa_after = |working_s| {
            let (mut recalls, now) = (Recalls::default(), Instant::now());
            learn(&mut recalls, -7, Stay::ForAWhile, Trips { working_s, ..FUTILE }, now);
            assert_eq!(recalls.kappa(-8, Some("other".into()), now), 0.0);
            assert_eq!(recalls.kappa(-7, None, now), recalls.kappa(-8, Some("solver".into()), now), "for the whole program");
            (recalls.kappa(-7, None, now), recalls.describe(-7, None, now).is_some())
        };
        assert_eq!([0.0, 0.5, 100.0].map(kappa_after), [(MAX_KAPPA, true), (2.0, true), (0.01, false)]);
    }

    #[test]
    fn each_futile_attempt_delays_the_next_one_more() {
        let (mut recalls, mut now) = (Recalls::default(), Instant::now());
        let waits = [(); 3].map(|()| {
            learn(&mut recalls, -7, Stay::ForAWhile, FUTILE, now);
            let wait_s = (1..).find(|s| recalls.kappa(-7, None, now + Duration::from_secs(*s)) < 0.999).unwrap();
            now += Duration::from_secs(wait_s);
            wait_s
        });
        assert_eq!(waits, [51, 101, 151]);
    }

    #[test]
    fn hidden_state_keeps_only_its_process_for_good() {
        let (mut recalls, now) = (Recalls::default(), Instant::now());
        learn(&mut recalls, -7, Stay::ForGood, FUTILE, now);
        learn(&mut recalls, -7, Stay::ForAWhile, FUTILE, now);
        let later = now + Duration::from_secs(24 * 3600);
        assert_eq!([-7, -8].map(|pid| recalls.kappa(pid, Some("solver".into()), later)), [MAX_KAPPA, 0.0]);
        assert!(recalls.describe(-7, None, later).unwrap().ends_with("until it exits"));
    }

    #[test]
    fn a_call_of_the_start_counts_only_when_it_is_repeated() {
        let (mut recalls, now) = (Recalls::default(), Instant::now());
        for stays in [false, true] {
            learn(&mut recalls, -7, Stay::IfRepeated, FUTILE, now);
            assert_eq!([-7, -8].map(|pid| recalls.kappa(pid, Some("solver".into()), now) > 0.0), [stays; 2]);
        }
    }
}
