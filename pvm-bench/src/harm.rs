//! `pvm-bench harm`: ordinary jobs, three at a time on one workstation, with balancing off and on. Balancing should make no kind of job slower.
//!
//! Most such jobs are no loops: they read and write, talk, start programs. A balancer that looks only at the load makes some of them much slower than they were.
//! The everyday jobs, scripts of real programs, must also give the same output both times.

mod dask_cluster;
mod everyday;
pub(crate) mod gains;
mod kinds;
pub mod pools;
mod scripts;
mod sizes;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use mosix_lab::{Child, Exec, Folders, Lab, LabSpec, Link, Node, StopFlag, default_run_dir};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, ClusterSpec, tool_folders};
use crate::stats::{extremes_and_median, upper_median};
use crate::study::conditions::Conditions;
use crate::{BenchError, Result, failed};
use everyday::Everyday;
pub use kinds::{KINDS, Kind};
use scripts::SCRIPTS;

/// At a time.
const JOBS: usize = 3;
/// Gossip and decision period for the basic jobs, which live for seconds. The everyday jobs get the default one.
const PERIOD_MS: u64 = 250;
/// Between two looks at the jobs.
const TICK: Duration = Duration::from_millis(5);
/// A kind takes seconds.
const PATIENCE: Duration = Duration::from_secs(600);
/// For guests and deputies to go, and for a server to come up.
const SETTLE: Duration = Duration::from_millis(500);
/// `$N` of the jobs; a second of a CPU is 100.
const FULL: u32 = 100;
const QUICK: u32 = 40;
/// No kind may take more than this part longer with balancing on.
const MOST_SLOWER: f64 = 0.05;
/// A kind that seems to do so is run so often at least: single runs differ by more.
const SURE: usize = 5;
/// The jobs work below it. It is on a disk, and only the first workstation has the machine's.
const WORK: &str = "/var/tmp";
/// Names for `--only` that stand for all of [`KINDS`], and for all everyday jobs.
const BASIC: &str = "basic";
const EVERYDAY: &str = "everyday";
/// All kinds together should take no more than this part of their time with balancing off.
const WANTED_MEAN: f64 = 0.55;

/// Ordinary jobs, three at a time on one workstation, with balancing off and on
#[derive(Debug, Args)]
pub struct HarmArgs {
    /// Only these kinds, e.g. loop,sqlite; `basic` and `everyday` stand for a whole table
    #[arg(long, value_delimiter = ',', value_name = "KINDS", value_parser = clap::builder::PossibleValuesParser::new(names()))]
    only: Vec<String>,
    /// How often each kind runs; the table then shows medians and spread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: u32,
    /// Shorter jobs
    #[arg(long)]
    quick: bool,
    /// Size of the jobs in percent
    #[arg(long, default_value_t = FULL, conflicts_with = "quick", value_parser = clap::value_parser!(u32).range(10..=sizes::MAX_SIZE.into()))]
    percent: u32,
    /// Size each everyday job by two trial runs, so that it needs about so many CPU seconds for each worker
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["quick", "percent"], value_parser = clap::value_parser!(u32).range(1..=3600))]
    worker_seconds: Option<u32>,
    /// Everyday jobs lock this file while they may use more than one node, so that a second benchmark can run beside this one
    #[arg(long, value_name = "FILE")]
    take_turns: Option<PathBuf>,
    /// Daemons and CRIU use the CPU time of their workstation, as on a real machine
    #[arg(long)]
    inside_quota: bool,
    /// Jobs work in a folder that only their home has, and that it serves to those that are moved [default]
    #[arg(long)]
    separate: bool,
    /// All workstations have the machine's folders, as if from one file server
    #[arg(long, conflicts_with = "separate")]
    shared: bool,
    /// Folder with the environments of the everyday jobs [default: .tools/jobs]
    #[arg(long, value_name = "DIR")]
    environments: Option<PathBuf>,
    /// Workstations
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Speed of a workstation as a share of one core
    #[arg(long, default_value_t = 0.2)]
    speed: f64,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "harm")]
    id: String,
    /// Folder for its files [default: .lab in the workspace]
    #[arg(long)]
    run_dir: Option<PathBuf>,
}

fn names() -> Vec<&'static str> {
    [BASIC, EVERYDAY]
        .into_iter()
        .chain(KINDS.iter().chain(&kinds::LARGE_KINDS).map(|kind| kind.name))
        .chain(SCRIPTS.iter().map(|script| script.name))
        .collect()
}

/// How one kind of job got on. Times are until the last of the three had ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Kind of job.
    pub kind: String,
    /// Seconds with balancing off, of each repetition.
    pub off_s: Vec<f64>,
    /// Seconds with balancing on.
    pub on_s: Vec<f64>,
    /// Processes that were moved, in all repetitions.
    pub moves: u64,
}

impl Row {
    /// On by off: median, least and most of the repetitions.
    pub fn ratio(&self) -> Option<(f64, f64, f64)> {
        let (least, median, most) = extremes_and_median(self.on_s.iter().zip(&self.off_s).map(|(on, off)| on / off))?;
        Some((median, least, most))
    }

    fn needs_run(&self, repeat: u32) -> bool {
        self.off_s.len() < repeat as usize || (self.is_slower() && self.off_s.len() < SURE)
    }

    /// Whether balancing makes it slower than it may.
    fn is_slower(&self) -> bool {
        self.ratio().is_some_and(|(ratio, ..)| ratio > 1.0 + MOST_SLOWER)
    }
}

/// The whole result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// One for each kind.
    pub rows: Vec<Row>,
    /// Kinds that were left out, with the program that is missing.
    pub skipped: Vec<(String, String)>,
}

impl Report {
    /// Mean of the medians of all kinds.
    pub fn mean(&self) -> Option<f64> {
        let ratios: Vec<f64> = self.rows.iter().filter_map(|row| Some(row.ratio()?.0)).collect();
        (!ratios.is_empty()).then(|| ratios.iter().sum::<f64>() / ratios.len() as f64)
    }

    /// As a table, with what follows from it.
    pub fn text(&self) -> String {
        self.text_with(&format!(", wanted at most {WANTED_MEAN}"), "cargo xtask harm")
    }

    /// `goal` follows the mean; the command `install` gets missing programs.
    fn text_with(&self, goal: &str, install: &str) -> String {
        let median = |times: &[f64]| upper_median(times).unwrap_or_default();
        let mut table = comfy_table::Table::new();
        table.load_preset(comfy_table::presets::NOTHING).set_header(["kind", "off, s", "on, s", "on / off", "least-most", "moves"]);
        for row in &self.rows {
            let Some((ratio, least, most)) = row.ratio() else { continue };
            let [off, on] = [&row.off_s, &row.on_s].map(|times| format!("{:.1}", median(times)));
            table.add_row([row.kind.clone(), off, on, format!("{ratio:.2}"), format!("{least:.2}-{most:.2}"), row.moves.to_string()]);
        }
        let mut text = format!("{table}\n");
        if let Some(mean) = self.mean() {
            let slower: Vec<&str> = self.rows.iter().filter(|row| row.is_slower()).map(|row| row.kind.as_str()).collect();
            let slower = if slower.is_empty() { "none".to_owned() } else { slower.join(", ") };
            text += &format!("mean of all kinds {mean:.2}{goal}; more than {:.0} % slower: {slower}\n", MOST_SLOWER * 100.0);
        }
        if !self.skipped.is_empty() {
            let all: Vec<String> =
                self.skipped.iter().map(|(kind, program)| format!("{kind} ({program} is not installed; `{install}` gets it)")).collect();
            text += &format!("{} of {} kinds skipped: {}\n", all.len(), all.len() + self.rows.len(), all.join(", "));
        }
        text
    }
}

/// Starts a lab, runs all kinds, prints, and takes it down.
///
/// # Errors
/// The lab or the cluster does not come up, a job fails, or balancing changes the output of an everyday job.
pub fn command(args: &HarmArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let run_dir = args.run_dir.clone().unwrap_or_else(default_run_dir);
    let top = everyday::temporary(WORK)?;
    let folders = if args.separate { Folders::Own } else { Folders::chosen(args.shared) };
    let spec = LabSpec { id: args.id.clone(), run_dir, nodes: args.nodes.into(), speed: args.speed, ..LabSpec::default() };
    let lab = Lab::up_with(&spec, folders)?.with_failure_logs();
    lab.set_quota(false)?;
    let boot = if args.inside_quota { Cluster::boot_inside_quota } else { Cluster::boot };
    let cluster = boot(&lab, &ClusterSpec { period_ms: PERIOD_MS, balance: false, ..ClusterSpec::default() }, &stop)?;
    let amount = if args.quick { QUICK } else { args.percent };
    let bench = Bench { lab: &lab, cluster: &cluster, work: top.path().join("work"), amount, python: find_python(&lab)?, stop: &stop };
    let is_wanted = |table: &str, name: &str| args.only.is_empty() || args.only.iter().any(|only| only == name || only == table);
    let files = if folders == Folders::Own { ", in a folder that only it has" } else { "" };
    let large = kinds::LARGE_KINDS.iter().filter(|kind| is_wanted(kind.name, kind.name));
    let mut report = bench.run(KINDS.iter().filter(|kind| is_wanted(BASIC, kind.name)).chain(large), args.repeat)?;
    if report.rows.len() + report.skipped.len() > 0 {
        print!("{JOBS} jobs at a time on one of {} workstations{files}:\n{}", args.nodes, report.text());
    }
    let scripts: Vec<_> = SCRIPTS.iter().filter(|script| is_wanted(EVERYDAY, script.name)).collect();
    let (mut wrong, mut reasons, mut sizes) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    if !scripts.is_empty() {
        let defaults =
            ["timing.period_ms", "automatic.min_age_ms"].map(|key| format!("{key}={}", ClusterSpec::default().period_ms).parse());
        lab.set_quota(false)?;
        cluster.configure(&lab, &defaults.into_iter().flatten().collect::<Vec<_>>(), &stop)?;
        let mut runner = Everyday::new(&bench, top.path(), args.environments.as_deref())?;
        (runner.worker_seconds, runner.turns) = (args.worker_seconds, args.take_turns.as_deref());
        let everyday = runner.run(&scripts, args.repeat, &mut wrong)?;
        (reasons, sizes) = (runner.reasons.take(), runner.sizes.take());
        print!("Everyday jobs on one of {} workstations{files}:\n{}", args.nodes, everyday.text_with("", "cargo xtask setup --jobs"));
        wrong.iter().for_each(|(kind, why)| println!("WRONG: {kind}: {why}"));
        report.rows.extend(everyday.rows);
        report.skipped.extend(everyday.skipped);
    }
    if let Some(path) = &args.json {
        let link = Link::chosen().ok().flatten().map(|link| format!(", links of {link}")).unwrap_or_default();
        let quota = if args.inside_quota { ", daemons inside the quota" } else { "" };
        let size = args.worker_seconds.map_or(format!("size {amount} %"), |seconds| format!("{seconds} CPU seconds for each worker"));
        let setting = format!("{} nodes with {} of a core each ({size}{link}{quota})", args.nodes, args.speed);
        let conditions = Some(Conditions::here(&setting).now());
        let all = serde_json::json!(gains::Stored { conditions, report, wrong: wrong.clone(), reasons, sizes });
        fs::write(path, format!("{all:#}")).map_err(failed(format!("writing {}", path.display())))?;
    }
    if !wrong.is_empty() {
        return Err(bad("the everyday jobs", format!("{} failed or gave another output", wrong.len())));
    }
    drop(cluster);
    Ok(lab.down()?)
}

struct Bench<'a> {
    lab: &'a Lab,
    cluster: &'a Cluster,
    work: PathBuf,
    amount: u32,
    python: String,
    stop: &'a StopFlag,
}

impl Bench<'_> {
    fn run<'k>(&self, kinds: impl Iterator<Item = &'k Kind>, repeat: u32) -> Result<Report> {
        let mut report = Report { rows: Vec::new(), skipped: Vec::new() };
        for kind in kinds {
            if let Some(program) = self.missing(kind)? {
                eprintln!("{}: skipped, {program} is not installed", kind.name);
                report.skipped.push((kind.name.into(), program.into()));
                continue;
            }
            let before = self.cluster.migrations()?;
            let mut row = Row { kind: kind.name.into(), off_s: Vec::new(), on_s: Vec::new(), moves: 0 };
            while row.needs_run(repeat) {
                row.off_s.push(self.time(kind, false)?);
                row.on_s.push(self.time(kind, true)?);
            }
            row.moves = self.cluster.migrations()? - before;
            if let Some((ratio, ..)) = row.ratio() {
                eprintln!("{}: {ratio:.2} of the time with balancing off", kind.name);
            }
            report.rows.push(row);
        }
        Ok(report)
    }

    fn missing(&self, kind: &Kind) -> Result<Option<&'static str>> {
        for program in kind.needs {
            if !self.home()?.output(self.exec(&format!("command -v {program}"), Path::new("/"))?)?.0.success() {
                return Ok(Some(program));
            }
        }
        Ok(None)
    }

    /// Seconds until all jobs have ended.
    fn time(&self, kind: &Kind, balance: bool) -> Result<f64> {
        self.lab.set_quota(false)?;
        clear(self.home()?, &self.work)?;
        let dirs: Vec<PathBuf> = (1..=JOBS).map(|number| self.work.join(format!("{}-{number}", kind.name))).collect();
        for dir in &dirs {
            prepare(self.home()?, ["mkdir".into(), "-p".into(), "-m".into(), "755".into(), dir.into()].into())?;
            let (status, said) = self.home()?.output(self.exec(kind.prepare, dir)?)?;
            if !status.success() {
                return Err(bad(kind.name, format!("it cannot be prepared: {status}: {}", said.trim())));
            }
        }
        let server = if kind.server.is_empty() { None } else { Some(self.spawn(kind.server, &self.work)?) };
        std::thread::sleep(SETTLE);
        self.lab.set_quota(true)?;
        self.cluster.set_balance(balance)?;
        let started = Instant::now();
        let jobs = dirs.iter().map(|dir| self.spawn(kind.run, dir)).collect::<Result<Vec<_>>>()?;
        let result = self.wait(kind, jobs, started);
        self.cluster.set_balance(false)?;
        if let Some(mut server) = server {
            server.kill(Signal::SIGTERM)?;
            server.wait_for(Some(PATIENCE))?;
        }
        result
    }

    fn wait(&self, kind: &Kind, mut jobs: Vec<Child>, started: Instant) -> Result<f64> {
        let mut ended = BTreeSet::new();
        while ended.len() < jobs.len() {
            self.stop.check()?;
            for (number, job) in jobs.iter_mut().enumerate().filter(|(number, _)| !ended.contains(number)).collect::<Vec<_>>() {
                match job.try_wait()? {
                    Some(status) if status.success() => drop(ended.insert(number)),
                    Some(status) => return Err(bad(kind.name, format!("job {} ended with {status}", number + 1))),
                    None if started.elapsed() > PATIENCE => return Err(bad(kind.name, format!("job {} does not end", number + 1))),
                    None => {}
                }
            }
            std::thread::sleep(TICK);
        }
        Ok(started.elapsed().as_secs_f64())
    }

    fn spawn(&self, line: &str, dir: &Path) -> Result<Child> {
        Ok(self.home()?.spawn(self.exec(line, dir)?.signal_on_disconnect(Signal::SIGKILL))?)
    }

    /// A line of the shell, with its own folder for temporary files.
    fn exec(&self, line: &str, dir: &Path) -> Result<Exec> {
        // The set-up unpacks some programs there.
        let unpacked = tool_folders().map(|tools| tools.join("services/usr/bin"));
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths(std::env::split_paths(&path).chain(unpacked)).unwrap_or(path);
        let exec = Exec::new(["sh", "-c", line]).cwd(dir).env("TMPDIR", dir).env("PATH", path);
        Ok(exec.env("N", self.amount.to_string()).env("PYTHON", &self.python))
    }

    fn home(&self) -> Result<&Node> {
        self.lab.nodes().first().ok_or_else(|| bad("the lab", "it has no nodes".into()))
    }
}

/// The program itself: `python3` may be a script that looks for it. Empty if there is none.
fn find_python(lab: &Lab) -> Result<String> {
    let home = lab.nodes().first().ok_or_else(|| bad("the lab", "it has no nodes".into()))?;
    let (_, said) = home.output(Exec::new(["sh", "-c", "python3 -c 'import sys; print(sys.executable)' 2>/dev/null"]).throttled(false))?;
    Ok(said.trim().to_owned())
}

fn clear(home: &Node, work: &Path) -> Result<()> {
    prepare(home, ["rm".into(), "-rf".into(), work.into()].into())
}

/// On a workstation, whose folders may not be ours.
fn prepare(node: &Node, argv: Vec<OsString>) -> Result<()> {
    let (status, said) = node.output(Exec::new(argv).cwd("/").throttled(false))?;
    if status.success() { Ok(()) } else { Err(bad(&node.name, said)) }
}

fn bad(what: &str, why: String) -> BenchError {
    BenchError::Run { what: what.into(), why }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_names_who_was_harmed_and_who_was_left_out() {
        let row = |kind: &str, on_s: &[f64]| Row { kind: kind.into(), off_s: vec![10.0; on_s.len()], on_s: on_s.to_vec(), moves: 2 };
        let rows = vec![row("loop", &[4.0, 5.0, 3.0]), row("git", &[10.6])];
        assert_eq!((rows[0].ratio(), row("none", &[]).ratio()), (Some((0.4, 0.3, 0.5)), None));
        let report = Report { rows, skipped: vec![("redis".into(), "redis-server".into())] };
        let text = report.text();
        assert!(text.contains("mean of all kinds 0.73") && text.contains("more than 5 % slower: git"), "{text}");
        assert!(text.contains("1 of 3 kinds skipped: redis (redis-server is not installed; `cargo xtask harm` gets it)"), "{text}");
    }
}
