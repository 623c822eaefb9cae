//! `pvm-bench differential`: random programs must give the same results with moves as at home.
//!
//! A [`program`] is a list of operations that two or three processes run in turns. It runs twice, each time in a new directory of the first
//! node: by a team of processes that never move, and by one that moves where the program says so. The answers must be equal, errors included.
//!
//! A move takes longer than a whole program. So a team runs many programs, and each begins where the last one left its processes. A program
//! that differs is repeated by new processes, with moves to these places in front, and reduced to the steps that matter.

pub mod command;
pub mod program;
mod shrink;
mod team;

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mosix_lab::{DATA_DISK, Lab, Node, StopFlag, find_beside};

use crate::cluster::{Cluster, ClusterSpec, ConfigItem};
use crate::{BenchError, Result, failed, folders};
use program::{Step, Subject};
use team::Team;

/// The programs run as an ordinary user, so that permissions count.
const USER: u32 = 1000;
/// Maximum number of programs of one team. A first move differs from later ones, so new processes are needed regularly.
const TEAM_PROGRAMS: u64 = 25;
/// Limit for data from a stream.
const WAIT: Duration = Duration::from_secs(15);
/// The same while a program is reduced, at home and with moves. Many attempts wait for data whose `send` was removed.
const REDUCING_WAITS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(3)];
/// Maximum time for reducing one program.
const REDUCING: Duration = Duration::from_secs(60);
/// Maximum number of kinds of differences, and of reasons for refusals, that are kept.
const MAX_KINDS: usize = 100;
/// Answers at home that show an invalid program: its results could depend on timing.
const INVALID: [&str; 7] = ["TimedOut", "EPIPE", "ECONNRESET", "InvalidInput", "unknown", "exited", "hangs"];

/// What to run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Seed of the first program; the others count up from it.
    pub seed: u64,
    /// Number of programs.
    pub programs: u64,
    /// What they may work on.
    pub subjects: Vec<Subject>,
    /// Runs these steps in place of random ones.
    pub replay: Option<Vec<Step>>,
    /// Directories of the first node, used in turn. Empty: one in `/tmp`, one in `/dev/shm`, and the data disk.
    pub dirs: Vec<PathBuf>,
    /// Programs that run at once.
    pub jobs: usize,
    /// Continues after a difference.
    pub keep_going: bool,
    /// Settings of the daemons.
    pub config: Vec<ConfigItem>,
}

/// Counts of moves.
#[derive(Debug, Clone, Default)]
pub struct Moves {
    /// Completed moves that a program asked for.
    pub done: u64,
    /// Refused moves by reason, without numbers and paths.
    pub refused: BTreeMap<String, u64>,
}

impl Moves {
    fn refuse(&mut self, why: &str) {
        let words = why.split(' ').map(|word| if word.contains(|c: char| c.is_ascii_digit() || c == '/') { "_" } else { word });
        self.add_refused(words.collect::<Vec<_>>().join(" "), 1);
    }

    fn add_refused(&mut self, why: String, count: u64) {
        let why = if self.refused.len() < MAX_KINDS || self.refused.contains_key(&why) { why } else { "other reasons".into() };
        *self.refused.entry(why).or_default() += count;
    }
}

/// The first operation of a program whose answers differ.
#[derive(Debug, Clone)]
pub struct Difference {
    /// The program's seed.
    pub seed: u64,
    /// The directory in which it had its own.
    pub dir: PathBuf,
    /// Steps for new processes; the last one differs.
    pub steps: Vec<Step>,
    /// Answer without moves.
    pub at_home: String,
    /// Answer with moves.
    pub moved: String,
    /// New processes showed it again, and the steps were reduced.
    pub is_reduced: bool,
}

impl Difference {
    /// The operation, and how it ended in both runs.
    fn kind(&self) -> String {
        let end = |answer: &str| answer.split(' ').next().unwrap_or_default().to_owned();
        format!("{}: {} at home, {} moved", self.steps.last().map_or("", Step::verb), end(&self.at_home), end(&self.moved))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let last = self.steps.last().map(Step::to_string).unwrap_or_default();
        writeln!(
            f,
            "seed {}, in {}: `{last}` differs\n  at home: {}\n  moved:   {}",
            self.seed,
            self.dir.display(),
            self.at_home,
            self.moved
        )?;
        writeln!(f, "  {}:", if self.is_reduced { "reduced steps, for --replay" } else { "steps (new processes did not show it again)" })?;
        self.steps.iter().try_for_each(|step| writeln!(f, "    {step}"))
    }
}

/// The result.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Programs that ran.
    pub programs: u64,
    /// Operations that were compared.
    pub operations: u64,
    /// Moves, without those for reducing programs.
    pub moves: Moves,
    /// Number of programs that differ, by kind of difference.
    pub differences: BTreeMap<String, u64>,
}

/// Runs the programs in a lab of three nodes. `tell` gets the first difference of each kind.
///
/// # Errors
/// The cluster does not come up, a program is invalid at home, or the user wants to stop.
pub fn run(lab: &Lab, options: &Options, stop: &StopFlag, tell: impl Fn(&Difference) + Sync) -> Result<Report> {
    let [home, _, _, ..] = lab.nodes() else { return Err(bad("the lab needs three nodes".into())) };
    lab.set_quota(false)?;
    // The user may be unable to enter the workspace.
    let actor = folders::install_as(lab, &find_beside("actor")?, "actor")?;
    let limits = ["policy.max_in", "policy.max_out"].map(|key| format!("{key}={}", options.jobs).parse().map_err(bad));
    let config = limits.into_iter().chain(options.config.iter().cloned().map(Ok)).collect::<Result<_>>()?;
    let cluster = Cluster::boot(lab, &ClusterSpec { balance: false, config, ..ClusterSpec::default() }, stop)?;

    let has_disk = home.has_own(DATA_DISK.as_ref())?;
    let defaults = ["/tmp", "/dev/shm"].into_iter().chain(has_disk.then_some(DATA_DISK)).map(PathBuf::from).collect();
    let bases: Vec<PathBuf> = if options.dirs.is_empty() { defaults } else { options.dirs.clone() };
    let dirs = bases.into_iter().map(|base| WorkDir::new(home, base)).collect::<Result<Vec<_>>>()?;
    let counters = Default::default();
    let tester = Tester { home, actor, cluster: &cluster, options, dirs, counters, report: Mutex::default(), stop };
    std::thread::scope(|scope| {
        let lanes: Vec<_> = (0..options.jobs).map(|_| scope.spawn(|| tester.lane(&tell).inspect_err(|_| tester.finish()))).collect();
        lanes.into_iter().try_for_each(|lane| lane.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(tester.report().clone())
}

/// A temporary directory of the user on the first node.
struct WorkDir {
    base: PathBuf,
    /// As the node sees it.
    path: PathBuf,
    _outside: tempfile::TempDir,
}

impl WorkDir {
    fn new(home: &Node, base: PathBuf) -> Result<Self> {
        let creating = || format!("creating a directory in {} of {}", base.display(), home.name);
        // The machine's directories must be reachable for cleaning up even if the node is gone.
        let root = home.holder.filter(|_| !base.exists()).map(|holder| format!("/proc/{}/root", holder.pid)).unwrap_or_default();
        let outside = tempfile::tempdir_in(format!("{root}{}", base.display())).map_err(failed(creating()))?;
        chown(outside.path(), Some(USER), Some(USER)).map_err(failed(creating()))?;
        Ok(Self { path: base.join(outside.path().file_name().unwrap_or_default()), base, _outside: outside })
    }
}

#[derive(Default)]
struct Counters {
    programs: AtomicU64,
    dirs: AtomicU64,
}

struct Tester<'a> {
    home: &'a Node,
    actor: PathBuf,
    cluster: &'a Cluster,
    options: &'a Options,
    dirs: Vec<WorkDir>,
    counters: Counters,
    report: Mutex<Report>,
    stop: &'a StopFlag,
}

enum Verdict {
    Same,
    /// This step had this answer at home.
    Invalid(String),
    Differs(Difference),
}

impl Tester<'_> {
    fn report(&self) -> MutexGuard<'_, Report> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets no further program begin.
    fn finish(&self) {
        self.counters.programs.store(self.options.programs, Ordering::Relaxed);
    }

    /// The team that stays, and the one that moves.
    fn teams(&self, [at_home, moved]: [Duration; 2]) -> Result<[Team; 2]> {
        Ok([Team::start(self.home, &self.actor, at_home)?, Team::start(self.home, &self.actor, moved)?])
    }

    /// Runs programs until none is left.
    fn lane(&self, tell: &impl Fn(&Difference)) -> Result<()> {
        loop {
            let mut teams = self.teams([WAIT; 2])?;
            for _ in 0..if self.options.replay.is_some() { 1 } else { TEAM_PROGRAMS } {
                self.stop.check()?;
                let number = self.counters.programs.fetch_add(1, Ordering::Relaxed);
                if number >= self.options.programs {
                    return Ok(());
                }
                let seed = self.options.seed.wrapping_add(number);
                let steps = self.options.replay.clone().unwrap_or_else(|| program::generate(seed, &self.options.subjects));
                let (placement, mut counts) = (teams[1].placement(), Report::default());
                let verdict = self.compare(&mut teams, seed, &steps, &mut counts);
                self.add(counts);
                match verdict {
                    Verdict::Same => {}
                    Verdict::Invalid(why) => return Err(bad(format!("the program of seed {seed} is invalid at home: {why}"))),
                    Verdict::Differs(found) => {
                        self.record(Difference { steps: [placement, found.steps].concat(), ..found }, tell)?;
                        break;
                    }
                }
            }
        }
    }

    fn add(&self, counts: Report) {
        let mut report = self.report();
        report.programs += 1;
        report.operations += counts.operations;
        report.moves.done += counts.moves.done;
        counts.moves.refused.into_iter().for_each(|(why, count)| report.moves.add_refused(why, count));
    }

    fn record(&self, found: Difference, tell: &impl Fn(&Difference)) -> Result<()> {
        let mut report = self.report();
        let count = report.differences.entry(found.kind()).or_default();
        *count += 1;
        let is_new = *count == 1;
        if !self.options.keep_going || report.differences.len() >= MAX_KINDS {
            self.finish();
        }
        drop(report);
        if is_new {
            tell(&self.reduce(found)?);
        }
        Ok(())
    }

    fn reduce(&self, found: Difference) -> Result<Difference> {
        let (deadline, mut smallest) = (Instant::now() + REDUCING, found.clone());
        let mut still_differs = |steps: &[Step]| -> Result<bool> {
            self.stop.check()?;
            if Instant::now() > deadline {
                return Ok(false);
            }
            match self.compare(&mut self.teams(REDUCING_WAITS)?, found.seed, steps, &mut Report::default()) {
                Verdict::Differs(again) if again.kind() == found.kind() => {
                    smallest = Difference { is_reduced: true, ..again };
                    Ok(true)
                }
                _ => Ok(false),
            }
        };
        if still_differs(&found.steps)? {
            shrink::shrink(found.steps.clone(), still_differs)?;
        }
        Ok(smallest)
    }

    /// Runs a program by both teams, step by step, up to the first difference.
    fn compare(&self, [staying, moving]: &mut [Team; 2], seed: u64, steps: &[Step], counts: &mut Report) -> Verdict {
        let dir = &self.dirs[(seed % self.dirs.len() as u64) as usize];
        let new_dir = || dir.path.join(self.counters.dirs.fetch_add(1, Ordering::Relaxed).to_string());
        let mut has_begun = false;
        for (index, step) in steps.iter().enumerate() {
            let differs = |at_home, moved| {
                Verdict::Differs(Difference {
                    seed,
                    dir: dir.base.clone(),
                    steps: steps[..=index].to_vec(),
                    at_home,
                    moved,
                    is_reduced: false,
                })
            };
            if let Some(node) = step.destination() {
                match moving.migrate(self.cluster, step.who, node, &mut counts.moves) {
                    moved if moved == "ok" => continue,
                    moved => return differs("ok".into(), moved),
                }
            }
            // After the leading moves, as for processes that an earlier program has left there.
            if !std::mem::replace(&mut has_begun, true) {
                match (staying.begin(&new_dir()), moving.begin(&new_dir())) {
                    (at_home, _) if at_home != "ok" => {
                        return Verdict::Invalid(format!("a directory in {}: {at_home}", dir.base.display()));
                    }
                    (at_home, moved) if moved != "ok" => return differs(at_home, format!("{moved} before it, on entering the directory")),
                    _ => {}
                }
            }
            let at_home = staying.ask(step);
            if INVALID.contains(&at_home.as_str()) {
                return Verdict::Invalid(format!("`{step}`: {at_home}"));
            }
            let moved = moving.ask(step);
            counts.operations += 1;
            if moved != at_home {
                return differs(at_home, moved);
            }
        }
        staying.end();
        moving.end();
        Verdict::Same
    }
}

fn bad(why: String) -> BenchError {
    BenchError::Run { what: "the differential test".into(), why }
}
