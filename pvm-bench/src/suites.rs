//! `pvm-bench suites`: test suites and programs of others, moved all the time.
//!
//! CPython's own tests, the stressors of stress-ng that verify what they do, and programs for Node, Java, R and others judge whether a program notices that it is moved. Each *case*
//! ([`catalog`]) runs twice on the first workstation of a lab: once unmoved, and once moved on to the next node every few seconds, with all the
//! processes that it has started. Its *verdict* must be the same: exit status, and the lines in which the suite counts what passed and names what did not.

pub mod catalog;
pub mod command;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, StopFlag};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, ClusterSpec, ConfigItem};
use crate::soak::reason;
use crate::{BenchError, Result, failed, folders};
use catalog::Case;

/// Before the first move: the program has opened what it needs to start.
const FIRST_MOVE: Duration = Duration::from_millis(500);
/// After a refusal, which is often about something that passes.
const AGAIN: Duration = Duration::from_millis(500);
/// Between two moves of workers.
const WORKER_PAUSE: Duration = Duration::from_millis(20);
/// Most lines of a verdict that are kept.
const MAX_LINES: usize = 2000;
/// A program that takes so many times longer than unmoved, and a minute, hangs.
const PATIENCE: u32 = 20;

/// How a case went, moved.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Its name.
    pub case: String,
    /// The suite said the same as unmoved.
    pub same: bool,
    /// What it said unmoved and did not say moved (`-`), and the other way round (`+`).
    pub differences: Vec<String>,
    /// Moves made.
    pub moves: u32,
    /// Moves that were refused while it ran on, by reason.
    pub stayed: BTreeMap<String, u32>,
    /// Run time unmoved, seconds.
    pub unmoved_s: f64,
    /// Run time moved, seconds.
    pub moved_s: f64,
}

/// What a run of a case said.
struct Verdict {
    lines: Vec<String>,
    seconds: f64,
}

/// Runs `cases` one after the other, in the folder `work`, which only the first node has if they are to be apart; tells of each when it is done.
///
/// # Errors
/// If the cluster does not come up, a program cannot be started or hangs, or the user wants to stop.
pub fn run(
    lab: &Lab,
    cases: &[Case],
    (work, apart): (&Path, bool),
    config: &[ConfigItem],
    stop: &StopFlag,
    mut tell: impl FnMut(&Row),
) -> Result<Vec<Row>> {
    lab.set_quota(false)?;
    if apart {
        separate(lab, work)?;
    }
    let spec = ClusterSpec { balance: false, config: config.to_vec(), ..ClusterSpec::default() };
    let cluster = Cluster::boot(lab, &spec, stop)?;
    let mut rows = Vec::new();
    for case in cases {
        let bench = Bench { lab, cluster: &cluster, case, seen: apart.then(|| (work, Path::new(APART))), stop };
        let unmoved = bench.run(&work.join(case.name).join("unmoved"), None, &mut Row::default())?;
        let mut row = Row { case: case.name.into(), unmoved_s: unmoved.seconds, ..Row::default() };
        let moved = bench.run(&work.join(case.name).join("moved"), Some(Duration::from_secs_f64(unmoved.seconds)), &mut row)?;
        row.moved_s = moved.seconds;
        row.differences = differences(&unmoved.lines, &moved.lines);
        row.same = row.differences.is_empty();
        tell(&row);
        rows.push(row);
    }
    Ok(rows)
}

struct Bench<'a> {
    lab: &'a Lab,
    cluster: &'a Cluster,
    case: &'a Case,
    /// The folder of all cases, and where the first node has it.
    seen: Option<(&'a Path, &'a Path)>,
    stop: &'a StopFlag,
}

/// Where each node has a folder of its own.
const APART: &str = "/srv";

/// Shows `work` to the first node only.
fn separate(lab: &Lab, work: &Path) -> Result<()> {
    fs::create_dir_all(work).map_err(failed(format!("making {}", work.display())))?;
    let Some((first, others)) = lab.nodes().split_first() else { return Ok(()) };
    folders::bind(first, work, APART.as_ref())?;
    folders::make_private(others, APART.as_ref())
}

impl Bench<'_> {
    /// Runs it in the folder `dir`, which is cleared first; moved if it is known how long it takes unmoved.
    fn run(&self, dir: &Path, unmoved: Option<Duration>, row: &mut Row) -> Result<Verdict> {
        let _ = fs::remove_dir_all(dir);
        fs::create_dir_all(dir).map_err(failed(format!("making {}", dir.display())))?;
        let home = self.lab.nodes().first().ok_or_else(|| self.bad("the lab has no nodes"))?;
        // Opened inside of the node: a file from outside of its file tree could not be opened elsewhere.
        let argv = ["sh", "-c", "exec \"$@\" >output 2>&1", "sh"].into_iter().chain(self.case.argv.iter().copied());
        let seen = self.seen.and_then(|(work, place)| Some(place.join(dir.strip_prefix(work).ok()?))).unwrap_or_else(|| dir.to_owned());
        let started = Instant::now();
        let exec = Exec::new(argv).cwd(&seen).env("HOME", &seen);
        let exec = if self.seen.is_some() { exec.env("TMPDIR", &seen) } else { exec };
        let mut child = home.spawn(exec.signal_on_disconnect(Signal::SIGKILL))?;
        let status = match unmoved {
            None => self.wait(&mut child, None)?,
            Some(unmoved) => {
                let until = started + unmoved * PATIENCE + Duration::from_secs(60);
                let is_pool = catalog::POOLS.iter().any(|pool| pool.name == self.case.name);
                if is_pool { self.move_workers(&mut child, until, row) } else { self.go_round(&mut child, until, row) }?
            }
        };
        let seconds = started.elapsed().as_secs_f64();
        let output = fs::read(dir.join("output")).map_err(failed("reading what the suite said"))?;
        let mut lines: Vec<String> = String::from_utf8_lossy(&output).lines().filter_map(self.case.verdict).take(MAX_LINES).collect();
        lines.push(status.to_string());
        Ok(Verdict { lines, seconds })
    }

    fn wait(&self, child: &mut Child, until: Option<Instant>) -> Result<ExitStatus> {
        loop {
            self.stop.check()?;
            if let Some(status) = child.wait_for(Some(Duration::from_millis(200)))? {
                return Ok(status);
            }
            if until.is_some_and(|until| Instant::now() > until) {
                return Err(self.bad("it hangs"));
            }
        }
    }

    /// From node to node until it ends.
    fn go_round(&self, child: &mut Child, until: Instant, row: &mut Row) -> Result<ExitStatus> {
        let targets: Vec<&str> = self.lab.nodes().iter().map(|node| node.name.as_str()).collect();
        let mut pause = FIRST_MOVE;
        let mut at = 0;
        loop {
            self.stop.check()?;
            if let Some(status) = child.wait_for(Some(pause))? {
                return Ok(status);
            }
            if Instant::now() > until {
                return Err(self.bad(&format!("it hangs after {} moves", row.moves)));
            }
            let next = (at + 1) % targets.len();
            match self.cluster.ask(0, &Request::Migrate { pid: child.pid(), target: targets[next].into() }) {
                Ok(_) => (row.moves, at, pause) = (row.moves + 1, next, Duration::from_secs(self.case.every_s)),
                Err(why) => {
                    *row.stayed.entry(reason(&why.to_string())).or_default() += 1;
                    pause = AGAIN;
                }
            }
        }
    }

    /// Moves the processes that the case has started, one at a time and each to its next node, until the case ends.
    fn move_workers(&self, child: &mut Child, until: Instant, row: &mut Row) -> Result<ExitStatus> {
        let nodes = self.lab.nodes();
        let mut previous = 0;
        loop {
            self.stop.check()?;
            if let Some(status) = child.wait_for(Some(WORKER_PAUSE))? {
                return Ok(status);
            }
            if Instant::now() > until {
                return Err(self.bad(&format!("it hangs after {} moves", row.moves)));
            }
            let Reply::Ps { processes } = self.cluster.ask(0, &Request::Ps { all: true })? else { continue };
            // The node has a PID namespace of its own, and runs no other Python.
            let workers = processes.iter().filter(|worker| worker.pid > child.pid() && worker.command.contains("python"));
            let Some(worker) = workers.min_by_key(|worker| (worker.pid <= previous, worker.pid)) else { continue };
            previous = worker.pid;
            let next = nodes.iter().position(|node| node.name == worker.node).map_or(0, |at| (at + 1) % nodes.len());
            match self.cluster.ask(0, &Request::Migrate { pid: worker.pid, target: nodes[next].name.clone() }) {
                Ok(_) => row.moves += 1,
                Err(why) => *row.stayed.entry(reason(&why.to_string())).or_default() += 1,
            }
        }
    }

    fn bad(&self, why: &str) -> BenchError {
        BenchError::Run { what: self.case.name.into(), why: why.into() }
    }
}

/// What only one of them said, each line as often as it did.
fn differences(unmoved: &[String], moved: &[String]) -> Vec<String> {
    let mut counts: BTreeMap<&str, i64> = BTreeMap::new();
    unmoved.iter().for_each(|line| *counts.entry(line).or_default() -= 1);
    moved.iter().for_each(|line| *counts.entry(line).or_default() += 1);
    let told = counts.into_iter().filter(|(_, count)| *count != 0);
    told.map(|(line, count)| format!("{} {line}", if count < 0 { '-' } else { '+' })).collect()
}

impl Row {
    /// In words, with all that speaks against it.
    #[must_use]
    pub fn text(&self) -> String {
        let verdict = match (self.same, self.moves) {
            (false, _) => "NOT as unmoved",
            (true, 0) => "was never moved: says nothing",
            (true, _) => "the same as unmoved",
        };
        let mut text =
            format!("{:<18} {verdict}, {} moves in {:.0} s (unmoved {:.0} s)\n", self.case, self.moves, self.moved_s, self.unmoved_s);
        for line in &self.differences {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "    {line}");
        }
        for (why, count) in &self.stayed {
            let _ = writeln!(text, "    stayed {count} times: {why}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_differs_is_told() {
        let lines = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert!(differences(&lines("a b b"), &lines("b a b")).is_empty());
        assert_eq!(differences(&lines("a b b"), &lines("a b c")), ["- b", "+ c"]);
    }
}
