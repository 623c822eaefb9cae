//! `pvm-bench soak`: many moves under load among the nodes of a lab, and whether anything was lost, doubled, damaged or left behind.
//!
//! The processes are two `churn`, two `shuffle`, and a `shuffle` whose forked children live beside it and check what they share with it. All check
//! their memory at every fourth move and at the end. With `--postcopy` they are five `churn` that write faster than their pages travel.
//!
//! First each goes round by itself: that gives the CPU time of a move, and what the daemons make once and keep is there before anything is counted.
//! Then all are moved at the same time, each by a thread of its own. What there is on the machine because of the cluster is counted before and
//! when all have ended.
//!
//! * [`census`]: what there is: processes, namespaces, mounts, control groups, descriptors, tmpfs.
//! * [`command`]: the command line.

pub mod census;
pub mod command;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use mosix_lab::{Lab, StopFlag};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::cluster::{Cluster, ClusterSpec, ConfigItem};
use crate::killer::kill_in_turn;
use crate::migrate::load::{Load, Program, Programs};
use crate::migrate::mosix::{ByMosix, postcopy_in};
use crate::migrate::stats::Summary;
use crate::migrate::subject::{MoveCpu, Mover, Subject};
use crate::migrate::{bad, machine};
use census::Census;

/// Environment variable by which the bodies of a process are found on all nodes.
const MARK: &str = "MOSIX_SOAK_MARK";
/// Moves of a process between two reports.
const REPORT_EVERY: u32 = 4;
/// Rounds of each process by itself.
const ROUNDS_ALONE: u32 = 2;
/// Between two moves of a process; the remains of the first go meanwhile.
const PAUSE: Duration = Duration::from_millis(30);
/// For the remains of a move to go, and for a second body.
const SETTLED: Duration = Duration::from_secs(30);
/// The process that has children.
const FAMILY: &str = "family";
/// As many at a time.
const CHILDREN: usize = 3;
/// Processes that stay so often in a row are not tried any more.
const MAX_STAYS: u32 = 200;
/// Nobody gives way: not a sender to the process that it copies, nor one move to others. That would only make fewer moves a second.
const SETTINGS: [&str; 2] = ["moving.share=1.0", "policy.max_in=8"];
/// Makes the processes of [`Moves::PostCopies`] write faster than their pages travel.
const SLOW_PAGES: &str = "moving.limit_mib_per_s=24";
/// Failures that are kept in words.
const MAX_FAILURES: usize = 50;

/// The moves that count towards [`Options::moves`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moves {
    Any,
    PostCopies,
}

/// What to do.
#[derive(Debug, Clone)]
pub struct Options {
    /// Completed moves, all processes together.
    pub moves: u32,
    /// Start of `shuffle`'s random numbers.
    pub seed: u64,
    /// Added to the daemons' configuration.
    pub config: Vec<ConfigItem>,
    /// After so long the next node's `mosixd` is killed and started again.
    pub kill_every: Option<Duration>,
}

/// What came of it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Completed moves of all processes at once.
    pub moves: u32,
    /// Those of them that ended with a post-copy, by process.
    #[serde(default)]
    pub postcopies: BTreeMap<String, u32>,
    /// Daemons that were killed meanwhile.
    #[serde(default)]
    pub killed: u32,
    /// CPU time of a move (median), by process, when nothing else moved.
    pub cpu: BTreeMap<String, MoveCpu>,
    /// Moves that did not happen while the process ran on, by reason.
    pub stayed: BTreeMap<String, u32>,
    /// Pages checked.
    pub checked_pages: u64,
    /// Pages that were wrong.
    pub bad_pages: u64,
    /// Processes that ended without having been told to, or badly.
    pub lost: u32,
    /// Times that a process had two bodies between moves.
    pub doubled: u32,
    /// What went wrong, in words; at most 50.
    pub failures: Vec<String>,
    /// What there is more of than before.
    pub left_behind: Vec<String>,
    /// What there was before.
    pub before: Census,
    /// And afterwards.
    pub after: Census,
    /// Time for the moves, seconds.
    pub seconds: f64,
    /// Kernel release.
    pub kernel: String,
    /// Load averages at the end.
    pub load_average: String,
}

impl Report {
    /// Nothing was lost, doubled, damaged or left behind, and so many moves were made.
    pub fn is_sound(&self, moves: u32) -> bool {
        self.moves >= moves
            && (self.bad_pages, self.lost, self.doubled) == (0, 0, 0)
            && self.failures.is_empty()
            && self.left_behind.is_empty()
            && self.checked_pages > 0
    }
}

/// One of the processes.
struct Walker<'a> {
    mover: ByMosix<'a>,
    subject: Subject,
    name: String,
    mark: String,
    /// It and its children.
    most_bodies: usize,
}

/// What the threads share.
struct Shared<'a> {
    done: AtomicU32,
    wanted: u32,
    counted: Moves,
    report: Mutex<Report>,
    stop: &'a StopFlag,
}

impl<'a> Shared<'a> {
    fn new(wanted: u32, counted: Moves, report: Report, stop: &'a StopFlag) -> Self {
        Self { done: AtomicU32::new(0), wanted, counted, report: Mutex::new(report), stop }
    }

    /// Post-copies are wanted, and none happens: the nodes cannot make any.
    fn is_futile(&self) -> bool {
        self.done.load(Ordering::Relaxed) == 0 && lock(&self.report).moves >= MAX_STAYS && self.counted == Moves::PostCopies
    }

    /// What came of it, unless the user wants to stop.
    fn into_report(self) -> Result<Report> {
        self.stop.check()?;
        Ok(self.report.into_inner().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Soaks, in a lab of at least two nodes.
///
/// # Errors
/// If the cluster does not come up, a process cannot be started, or the user wants to stop. What goes wrong with moves is in the report.
pub fn run(lab: &Lab, options: &Options, stop: &StopFlag) -> Result<Report> {
    soak(lab, options, Moves::Any, stop)
}

fn soak(lab: &Lab, options: &Options, counted: Moves, stop: &StopFlag) -> Result<Report> {
    lab.set_quota(false)?;
    let settings = SETTINGS.iter().chain((counted == Moves::PostCopies).then_some(&SLOW_PAGES));
    let mut config = settings.map(|item| item.parse()).collect::<std::result::Result<Vec<ConfigItem>, _>>().map_err(bad)?;
    config.extend_from_slice(&options.config);
    let spec = ClusterSpec { balance: false, config, ..ClusterSpec::default() };
    let cluster = Cluster::boot(lab, &spec, stop)?;
    let programs = processes(&Programs::find(lab.dir())?, options.seed, counted);
    let start = |(name, argv): &(&str, Vec<OsString>)| Walker::start(lab, &cluster, name, argv);
    let mut report = Report::default();
    for program in &programs {
        let shared = Shared::new(ROUNDS_ALONE * lab.nodes().len() as u32, Moves::Any, report, stop);
        let cpu = start(program)?.go_round(&shared);
        report = shared.into_report()?;
        report.cpu.extend(median(&cpu).map(|cpu| (program.0.to_owned(), cpu)));
    }
    (report.moves, report.postcopies) = (0, BTreeMap::new());
    let before = Census::settled(lab, &cluster, SETTLED, |census| census.guests == 0)?;
    let walkers = programs.iter().map(start).collect::<Result<Vec<_>>>()?;
    let shared = Shared::new(options.moves, counted, report, stop);
    let started = Instant::now();
    std::thread::scope(|scope| {
        let walking: Vec<_> = walkers
            .into_iter()
            .map(|walker| {
                let shared = &shared;
                scope.spawn(move || walker.go_round(shared))
            })
            .collect();
        if let Some(pause) = options.kill_every {
            let result = kill_in_turn(lab, &cluster, pause, || walking.iter().all(std::thread::ScopedJoinHandle::is_finished));
            let mut report = lock(&shared.report);
            report.killed = *result.as_ref().unwrap_or_else(|(killed, _)| killed);
            if let Err((_, error)) = result {
                fail(&mut report, error.to_string());
            }
        }
    });
    report = shared.into_report()?;
    report.seconds = started.elapsed().as_secs_f64();
    let after = Census::settled(lab, &cluster, SETTLED, |census| census.more_than(&before).is_empty())?;
    report.left_behind = after.more_than(&before);
    (report.before, report.after) = (before, after);
    report.kernel = machine::kernel();
    report.load_average = machine::load_average();
    Ok(report)
}

/// What is moved, by name.
fn processes(programs: &Programs, seed: u64, counted: Moves) -> [(&'static str, Vec<OsString>); 5] {
    let churn = |mib, rate_mib_s, threads| programs.argv(Load { program: Program::Churn, mib, rate_mib_s, threads });
    // The mappings of `shuffle` are too small to be deferred.
    if counted == Moves::PostCopies {
        let loads = [("churn-1", 24, 1), ("churn-2", 16, 2), ("churn-4", 12, 4), ("churn-8", 12, 8), ("churn-16", 12, 16)];
        return loads.map(|(name, mib, threads)| (name, churn(mib, 100.0, threads)));
    }
    let shuffle = |number: u64, child_ms: &str| {
        let mut argv = programs.argv(Load { program: Program::Shuffle, mib: 8, rate_mib_s: 0.0, threads: 1 });
        argv.extend(["--seed".into(), OsString::from((seed + number).to_string()), "--child-ms".into(), child_ms.into()]);
        argv
    };
    [
        ("churn-small", churn(16, 10.0, 2)),
        ("churn-large", churn(64, 50.0, 8)),
        ("shuffle-1", shuffle(0, "0")),
        ("shuffle-2", shuffle(1, "0")),
        (FAMILY, shuffle(2, "300")),
    ]
}

/// Each end by itself.
fn median(moves: &[MoveCpu]) -> Option<MoveCpu> {
    let p50 = |ms: fn(&MoveCpu) -> f64| Summary::of(&moves.iter().map(ms).collect::<Vec<_>>()).map(|summary| summary.p50);
    Some(MoveCpu { source_ms: p50(|cpu| cpu.source_ms)?, target_ms: p50(|cpu| cpu.target_ms)? })
}

impl<'a> Walker<'a> {
    fn start(lab: &'a Lab, cluster: &'a Cluster, name: &str, argv: &[OsString]) -> Result<Self> {
        let mark = format!("{}-{name}-", lab.id());
        let mut marked = vec![OsString::from("env"), format!("{MARK}={mark}").into()];
        marked.extend_from_slice(argv);
        let (mover, subject) = ByMosix::start(lab, cluster, marked, Signal::SIGUSR1)?;
        let most_bodies = if name == FAMILY { 1 + CHILDREN } else { 1 };
        Ok(Self { mover, subject, name: name.into(), mark, most_bodies })
    }

    /// Moves it until all together have moved as often as wanted, and ends it. Gives the CPU time of each of its moves.
    fn go_round(mut self, shared: &Shared<'_>) -> Vec<MoveCpu> {
        let mut cpu = Vec::new();
        if let Err(error) = self.moves(shared, &mut cpu) {
            let mut report = lock(&shared.report);
            report.lost += 1;
            fail(&mut report, format!("{}: {error}", self.mark));
        }
        cpu
    }

    fn moves(&mut self, shared: &Shared<'_>, cpu: &mut Vec<MoveCpu>) -> Result<()> {
        self.subject.expect("ready", shared.stop)?;
        let (mut moves, mut stays) = (0, 0);
        while shared.done.load(Ordering::Relaxed) < shared.wanted && stays < MAX_STAYS && !shared.is_futile() {
            shared.stop.check()?;
            let moved = self.mover.shift()?;
            std::thread::sleep(PAUSE);
            cpu.extend(self.mover.cpu()?);
            match moved {
                Ok(moved) => {
                    let is_postcopy = moved.record.as_ref().and_then(postcopy_in).is_some();
                    shared.done.fetch_add(u32::from(is_postcopy || shared.counted == Moves::Any), Ordering::Relaxed);
                    if is_postcopy {
                        *lock(&shared.report).postcopies.entry(self.name.clone()).or_default() += 1;
                    }
                    (moves, stays) = (moves + 1, 0);
                    lock(&shared.report).moves += 1;
                    if moves % REPORT_EVERY == 0 {
                        self.look(shared)?;
                    }
                }
                Err(why) => {
                    stays += 1;
                    *lock(&shared.report).stayed.entry(reason(&why)).or_default() += 1;
                }
            }
        }
        if stays == MAX_STAYS {
            fail(&mut lock(&shared.report), format!("{}: could not be moved any more", self.mark));
        }
        self.look(shared)?;
        let (said, status) = self.subject.end(&mut self.mover, shared.stop)?;
        self.note(shared, said.checked_pages, said.bad_pages, said.first_bad);
        if status.success() { Ok(()) } else { Err(bad(format!("it ended with {status}"))) }
    }

    /// Its memory, and how many bodies it has.
    fn look(&mut self, shared: &Shared<'_>) -> Result<()> {
        let said = self.subject.report(&mut self.mover, shared.stop)?;
        self.note(shared, said.checked_pages, said.bad_pages, said.first_bad);
        let deadline = Instant::now() + SETTLED;
        loop {
            let bodies = census::with_environment(&format!("{MARK}={}", self.mark));
            if (1..=self.most_bodies).contains(&bodies) {
                return Ok(());
            }
            // A second one may be the frozen source of the last move, which is on its way out.
            if Instant::now() > deadline {
                let mut report = lock(&shared.report);
                report.doubled += u32::from(bodies > self.most_bodies);
                fail(&mut report, format!("{}: {bodies} bodies", self.mark));
                return Ok(());
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn note(&self, shared: &Shared<'_>, checked: u64, bad: u64, first_bad: Option<String>) {
        let mut report = lock(&shared.report);
        report.checked_pages += checked;
        report.bad_pages += bad;
        if let Some(first) = first_bad {
            fail(&mut report, format!("{}: {first}", self.mark));
        }
    }
}

fn lock(report: &Mutex<Report>) -> std::sync::MutexGuard<'_, Report> {
    report.lock().unwrap_or_else(PoisonError::into_inner)
}

fn fail(report: &mut Report, what: String) {
    if report.failures.len() < MAX_FAILURES {
        report.failures.push(what);
    }
}

/// The reason of a stay without what differs each time.
pub(crate) fn reason(why: &str) -> String {
    let why = why.rsplit("runs on: ").next().unwrap_or(why);
    why.chars().map(|letter| if letter.is_ascii_digit() { '#' } else { letter }).take(160).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_counted_without_their_numbers() {
        let why = |pid| {
            format!("moving a process: node1: process {pid} was not moved and runs on: churn (process {pid}) stays here: it has a child")
        };
        assert_eq!(reason(&why(12)), reason(&why(13)));
        assert_eq!(reason(&why(12)), "churn (process ##) stays here: it has a child");
    }

    #[test]
    fn soundness_needs_everything() {
        let good = Report { moves: 10, checked_pages: 1, ..Report::default() };
        assert!(good.is_sound(10) && !good.is_sound(11));
        for bad in [
            Report { bad_pages: 1, ..good.clone() },
            Report { lost: 1, ..good.clone() },
            Report { doubled: 1, ..good.clone() },
            Report { failures: vec!["x".into()], ..good.clone() },
            Report { left_behind: vec!["x".into()], ..good.clone() },
            Report { checked_pages: 0, ..good },
        ] {
            assert!(!bad.is_sound(10), "{bad:?}");
        }
    }
}
