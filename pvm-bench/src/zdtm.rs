//! `pvm-bench zdtm`: CRIU's own test suite, moved.
//!
//! Each test of the suite is a program that makes something (a timer, a pipe with data, a stack of signals), waits for SIGTERM, and then says
//! PASS if all is as it was. Here each is started twice in a workstation of a lab: once CRIU alone dumps and restores it there, with the
//! options that the suite itself gives; and once, if that passed, it is moved from node to node with `mosixctl migrate`.
//!
//! * [`suite`]: which tests there are, and which say nothing about moves.
//! * [`trial`]: one test: start, end, PASS.
//! * [`report`]: what came of it; [`command`]: the command line.
//!
//! On Linux 7.3, `--apart --only file,unlink,ghost,link,fifo,cwd,maps,mmap,write_read,fd,dir,deleted,stat_` passes 82 of 100 tests.

pub mod command;
mod desc;
pub mod report;
mod suite;
mod trial;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use mosix_lab::{Exec, Lab, Node, StopFlag, find_beside};

use crate::cluster::{Cluster, ClusterSpec, ConfigItem, find_criu};
use crate::{BenchError, Result, failed};
use report::{Report, Why};
use suite::{Suite, Test};
use trial::Trial;

pub use suite::LeftOut;

/// For the end of the move before, and for a test that opens files just now.
const PASSING: [&str; 3] = ["being moved already", "try again", "while it was being frozen"];
/// How long such reasons are taken as passing.
const PASSES_WITHIN: Duration = Duration::from_secs(10);
/// Before the daemon's reason.
const STAYED: &str = "was not moved and runs on: ";
/// In the daemon's words for a process that it does not even try to move.
const REFUSED: &str = "stays here: ";

/// What to do.
#[derive(Debug, Clone)]
pub struct Options {
    /// The built suite.
    pub suite: PathBuf,
    /// Moves of each test.
    pub hops: u32,
    /// Only tests whose name contains one of these, if there are any.
    pub only: Vec<String>,
    /// Tests at the same time.
    pub jobs: usize,
    /// Folder for the tests' files; cleared first. What is in there afterwards belongs to tests that did not pass.
    pub work: PathBuf,
    /// Added to the daemons' configuration.
    pub config: Vec<ConfigItem>,
}

/// How one test went.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    Pass,
    /// Passed, but came home as a guest, for this reason.
    Guest(String),
    BareFails(String),
    MovedFails(String),
    Refused(String),
}

/// What all threads share.
struct Shared<'a> {
    lab: &'a Lab,
    options: &'a Options,
    criu: PathBuf,
    mosixctl: PathBuf,
    stop: &'a StopFlag,
    queue: Mutex<VecDeque<Test>>,
    done: Mutex<Vec<(String, Outcome)>>,
    total: usize,
    /// Held for writing by tests that must be alone.
    alone: RwLock<()>,
}

/// Runs the suite in a lab.
///
/// # Errors
/// If the suite is not there, the cluster does not come up, or the user wants to stop. What tests do is in the report.
pub fn run(lab: &Lab, options: &Options, stop: &StopFlag) -> Result<Report> {
    let criu = find_criu()?;
    let suite = Suite::read(&options.suite, &criu, &options.only)?;
    lab.set_quota(false)?;
    if options.work.exists() {
        fs::remove_dir_all(&options.work).map_err(failed("clearing the folder for the tests' files"))?;
    }
    let spec = ClusterSpec { balance: false, config: options.config.clone(), ..ClusterSpec::default() };
    let _cluster = Cluster::boot(lab, &spec, stop)?;
    let criu_version = version_of(&criu);
    let shared = Shared {
        lab,
        options,
        criu,
        mosixctl: find_beside("mosixctl")?,
        stop,
        total: suite.tests.len(),
        queue: Mutex::new(suite.tests.into()),
        done: Mutex::default(),
        alone: RwLock::default(),
    };
    std::thread::scope(|scope| {
        for worker in 0..options.jobs {
            let shared = &shared;
            scope.spawn(move || shared.work(worker));
        }
    });
    stop.check()?;
    let done = shared.done.into_inner().unwrap_or_else(PoisonError::into_inner);
    Ok(Report {
        hops: options.hops,
        left_out: suite.left_out,
        kernel: crate::migrate::machine::kernel(),
        criu: criu_version,
        ..summed_up(done)
    })
}

fn version_of(criu: &Path) -> String {
    let said = std::process::Command::new(criu).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&said);
    let version = text.lines().find_map(|line| line.strip_prefix("Version: ")).unwrap_or("of unknown version");
    format!("CRIU {}", version.trim())
}

fn summed_up(mut done: Vec<(String, Outcome)>) -> Report {
    done.sort_by(|one, other| one.0.cmp(&other.0));
    let mut report = Report::default();
    report.bare.run = done.len();
    for (test, outcome) in done {
        let (list, why) = match outcome {
            Outcome::Pass => {
                report.moved.pass += 1;
                continue;
            }
            Outcome::Guest(why) => {
                report.moved.pass += 1;
                (&mut report.moved.guests, why)
            }
            Outcome::BareFails(why) => (&mut report.bare.fail, why),
            Outcome::MovedFails(why) => (&mut report.moved.fail, why),
            Outcome::Refused(why) => (&mut report.moved.refused, why),
        };
        list.push(Why { test, why });
    }
    report.bare.pass = report.bare.run - report.bare.fail.len();
    report
}

impl Shared<'_> {
    /// Takes tests until there are none. A worker's tests have the same home.
    fn work(&self, worker: usize) {
        let nodes = self.lab.nodes();
        let home = worker % nodes.len().max(1);
        loop {
            let Some(test) = lock(&self.queue).pop_front() else { return };
            if self.stop.check().is_err() {
                return;
            }
            let started = Instant::now();
            let outcome = self.try_with_others(&test, home);
            let outcome = self.without_paths(&test, outcome);
            let mut done = lock(&self.done);
            eprintln!("{}/{} {} {} ({:.1} s)", done.len() + 1, self.total, test.name, in_words(&outcome), started.elapsed().as_secs_f64());
            done.push((test.name, outcome));
        }
    }

    /// The same without the paths of the test's own folders, which say nothing.
    fn without_paths(&self, test: &Test, outcome: Outcome) -> Outcome {
        let work = &self.options.work;
        let folders = ["bare", "moved"].map(|kind| work.join(kind).join(&test.name).display().to_string());
        let short = |why: String| {
            let files = folders.iter().fold(why, |why, folder| why.replace(&format!("{folder}/"), ""));
            folders.iter().fold(files, |why, folder| why.replace(folder, "its folder"))
        };
        match outcome {
            Outcome::Pass => Outcome::Pass,
            Outcome::Guest(why) => Outcome::Guest(short(why)),
            Outcome::BareFails(why) => Outcome::BareFails(short(why)),
            Outcome::MovedFails(why) => Outcome::MovedFails(short(why)),
            Outcome::Refused(why) => Outcome::Refused(short(why)),
        }
    }

    /// Alone if the test wants that, and once more alone if it failed beside others: they share numbers of terminals, and time.
    fn try_with_others(&self, test: &Test, home: usize) -> Outcome {
        if !test.desc.flag("excl") {
            let _together = self.alone.read().unwrap_or_else(PoisonError::into_inner);
            let outcome = self.try_out(test, home);
            if matches!(outcome, Outcome::Pass | Outcome::Refused(_)) {
                return outcome;
            }
        }
        let _alone = self.alone.write().unwrap_or_else(PoisonError::into_inner);
        self.try_out(test, home)
    }

    fn try_out(&self, test: &Test, home: usize) -> Outcome {
        let Some(node) = self.lab.nodes().get(home) else { return Outcome::BareFails("the lab has no nodes".into()) };
        let (bare, moved) = (self.options.work.join("bare").join(&test.name), self.options.work.join("moved").join(&test.name));
        if let Err(why) = self.bare(test, node, &bare) {
            return Outcome::BareFails(why);
        }
        let outcome = self.moved(test, home, &moved);
        if outcome == Outcome::Pass {
            // Nobody wants to look at it; what cannot be removed is removed by the next run.
            let _ = (fs::remove_dir_all(&bare), fs::remove_dir_all(&moved));
        }
        outcome
    }

    /// Dumped and restored by CRIU alone.
    fn bare(&self, test: &Test, node: &Node, dir: &Path) -> std::result::Result<(), String> {
        let trial = Trial::start(node, test, dir)?;
        let images = dir.join("images");
        let result = fs::create_dir(&images).map_err(|error| error.to_string()).and_then(|()| {
            let pid = trial.pid.to_string();
            self.criu(test, node, &images, "dump", &["--tree", &pid])?;
            self.criu(test, node, &images, "restore", &["--restore-detached"])
        });
        match result {
            Ok(()) => trial.end(),
            Err(why) => {
                trial.kill();
                Err(why)
            }
        }
    }

    fn criu(&self, test: &Test, node: &Node, images: &Path, action: &str, arguments: &[&str]) -> std::result::Result<(), String> {
        let log = format!("{action}.log");
        let mut argv: Vec<OsString> = vec![self.criu.clone().into(), action.into(), "--no-default-config".into()];
        argv.extend(["--images-dir".into(), images.as_os_str().to_owned(), "--log-file".into(), log.clone().into(), "-v4".into()]);
        // Else it takes iptables; nobody sends anything that could come in between.
        argv.extend(["--network-lock", "skip"].map(OsString::from));
        // A test in the root of a hierarchy would be restored with all cgroups of the machine, even those removed since the dump.
        if !["opts", "dopts", "ropts"].iter().any(|key| test.desc.words(key).any(|word| word.contains("cgroup"))) {
            argv.push("--manage-cgroups=ignore".into());
        }
        argv.extend(arguments.iter().map(OsString::from));
        let own = if action == "dump" { "dopts" } else { "ropts" };
        argv.extend(test.desc.words("opts").chain(test.desc.words(own)).map(OsString::from));
        let folder = images.parent().unwrap_or(images);
        let output = node.output(Exec::new(argv).cwd(folder).throttled(false)).map_err(|error| error.to_string())?;
        if output.0.success() {
            return Ok(());
        }
        let text = fs::read(images.join(log)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        // A root without all capabilities gets an error about its own limits first, which does no harm.
        let mut errors = text.lines().filter_map(|line| line.split_once("Error (")?.1.split_once("): ")).map(|(_, error)| error);
        let error = errors.find(|error| !error.starts_with("rlimit:"));
        Err(format!("criu {action} ({}): {}", output.0, error.unwrap_or("it does not say why")))
    }

    /// Moved as often as wanted.
    fn moved(&self, test: &Test, home: usize, dir: &Path) -> Outcome {
        let nodes = self.lab.nodes();
        let Some(node) = nodes.get(home) else { return Outcome::MovedFails("the lab has no nodes".into()) };
        let trial = match Trial::start(node, test, dir) {
            Ok(trial) => trial,
            Err(why) => return Outcome::MovedFails(why),
        };
        let targets = (1..=self.options.hops as usize).filter_map(|hop| nodes.get((home + hop) % nodes.len()));
        let (mut stayed, mut as_guest) = (None, None);
        for (target, hop) in targets.zip(1..) {
            match self.migrate(node, trial.pid, &target.name) {
                Ok(why) => as_guest = as_guest.or(why),
                Err(why) => {
                    stayed = Some((hop, why));
                    break;
                }
            }
        }
        let mut ended = trial.end();
        if stayed.is_some() && ended.is_err() && self.fails_unmoved(test, node, dir) {
            ended = Ok(());
        }
        match (stayed, ended) {
            (None, Ok(())) => as_guest.map_or(Outcome::Pass, Outcome::Guest),
            (None, Err(why)) => Outcome::MovedFails(why),
            (Some((hop, why)), ended) => outcome_of_stay(hop, &why, ended),
        }
    }

    /// Some tests want to be restored elsewhere, and do not pass where nothing happens to them: then a stay has harmed nothing.
    fn fails_unmoved(&self, test: &Test, node: &Node, dir: &Path) -> bool {
        Trial::start(node, test, &dir.with_extension("unmoved")).and_then(Trial::end).is_err()
    }

    /// Returns why the test is a guest at home, if it is one.
    fn migrate(&self, node: &Node, pid: i32, target: &str) -> std::result::Result<Option<String>, String> {
        let deadline = Instant::now() + PASSES_WITHIN;
        loop {
            let argv: [OsString; 4] = [self.mosixctl.clone().into(), "migrate".into(), pid.to_string().into(), target.into()];
            let (status, said) = node.output(Exec::new(argv).throttled(false)).map_err(|error| error.to_string())?;
            if status.success() {
                return Ok(said.split_once("it is a guest at home: ").map(|(_, why)| why.trim().to_owned()));
            }
            let is_passing = PASSING.iter().any(|passing| said.contains(passing)) && !said.contains(REFUSED);
            if !is_passing || Instant::now() > deadline {
                // Before it come the stages of the move.
                return Err(said.trim().lines().next_back().unwrap_or_default().to_owned());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// A test that was refused must pass where it stayed.
fn outcome_of_stay(hop: u32, why: &str, ended: std::result::Result<(), String>) -> Outcome {
    let at = if hop == 1 { String::new() } else { format!("at hop {hop}: ") };
    let told = why.split_once(STAYED).map_or(why, |(_, told)| told);
    match (why.split_once(REFUSED), ended) {
        (Some((_, reason)), Ok(())) => Outcome::Refused(format!("{at}{reason}")),
        (_, Ok(())) => Outcome::MovedFails(format!("{at}{told}")),
        (_, Err(end)) => Outcome::MovedFails(format!("{at}{told}; and then it did not pass: {end}")),
    }
}

fn in_words(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Pass => "passes".into(),
        Outcome::Guest(why) => format!("passes as a guest at home: {why}"),
        Outcome::BareFails(why) => format!("fails under bare CRIU: {why}"),
        Outcome::MovedFails(why) => format!("FAILS moved: {why}"),
        Outcome::Refused(why) => format!("stays: {why}"),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn bad(why: impl Into<String>) -> BenchError {
    BenchError::Run { what: "CRIU's test suite".into(), why: why.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_one_only_if_the_test_goes_on() {
        let why = "mosixctl: process 7 was not moved and runs on: x (process 7) stays here: it has a child";
        assert_eq!(outcome_of_stay(1, why, Ok(())), Outcome::Refused("it has a child".into()));
        assert_eq!(outcome_of_stay(2, why, Ok(())), Outcome::Refused("at hop 2: it has a child".into()));
        assert!(matches!(outcome_of_stay(1, why, Err("FAIL".into())), Outcome::MovedFails(_)));
        assert!(matches!(outcome_of_stay(1, "CRIU failed", Ok(())), Outcome::MovedFails(_)));
    }

    #[test]
    fn outcomes_are_counted_once() {
        let done = vec![
            ("d".to_owned(), Outcome::Refused("r".into())),
            ("a".to_owned(), Outcome::Pass),
            ("c".to_owned(), Outcome::MovedFails("m".into())),
            ("b".to_owned(), Outcome::BareFails("b".into())),
        ];
        let report = summed_up(done);
        assert_eq!((report.bare.run, report.bare.pass, report.moved.pass), (4, 3, 1));
        assert_eq!((report.bare.fail.len(), report.moved.fail.len(), report.moved.refused.len()), (1, 1, 1));
    }
}
