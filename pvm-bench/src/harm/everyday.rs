//! Runs the [everyday jobs](super::scripts) as an ordinary user, and compares their outputs with balancing off and on.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mosix_api::control::{Reply, Request};
use mosix_lab::{DATA_DISK, Exec, Node};
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::scripts::Script;
use super::{Bench, PATIENCE, Report, Row, SETTLE, TICK, bad, prepare, sizes, turns};
use crate::cluster::tool_folders;
use crate::{Result, USER, failed};

/// Kills the processes whose working directory is at or below `$1`: servers that a failed job has left.
const KILL_REST: &str =
    r#"for p in /proc/[0-9]*; do case $(readlink $p/cwd) in "$1" | "$1"/*) kill -9 ${p#/proc/} 2>/dev/null ;; esac; done; true"#;

/// Between two questions about a job that has not moved.
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(4);
/// A job gets its time limit once for each so many percent of its size.
const PATIENT_SIZE: u32 = 400;
/// The directories that `cargo xtask setup --jobs` installs.
const ENVIRONMENTS: [&str; 6] = ["venv", "conda", "musl", "torch", "julia", "apptainer"];

/// A new directory in `parent` that everybody may read.
pub(super) fn temporary(parent: &str) -> Result<TempDir> {
    let dir = tempfile::Builder::new().prefix("mosix-harm-").permissions(Permissions::from_mode(0o755)).tempdir_in(parent);
    dir.map_err(failed(format!("making a folder in {parent}")))
}

/// How a job is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// With balancing off and without quota, for its CPU time.
    Trial,
    Off,
    On,
}

/// Seconds and the last line of output, or why the job failed.
type Run = std::result::Result<(f64, String), String>;

pub(super) struct Everyday<'a> {
    bench: &'a Bench<'a>,
    top: &'a Path,
    home: PathBuf,
    data: PathBuf,
    opt: TempDir,
    venv: Option<PathBuf>,
    /// What `explain` has last said of each job before its first move.
    pub(super) reasons: RefCell<BTreeMap<String, String>>,
    /// If set, each job gets a size of its own, which is kept in `sizes`.
    pub(super) worker_seconds: Option<u32>,
    pub(super) sizes: RefCell<BTreeMap<String, u32>>,
    /// The file for [`turns`].
    pub(super) turns: Option<&'a Path>,
}

impl<'a> Everyday<'a> {
    /// Gives the user a home directory in `top`, with the environments and Rust's toolchain mounted in it.
    pub(super) fn new(bench: &'a Bench<'a>, top: &'a Path, environments: Option<&Path>) -> Result<Self> {
        let (home, opt) = (top.join("home"), temporary("/opt")?);
        make_users(&home)?;
        make_users(opt.path())?;
        let places: Vec<PathBuf> =
            environments.map_or_else(|| tool_folders().map(|tools| tools.join("jobs")).collect(), |dir| vec![dir.into()]);
        let find = |name: &str| places.iter().map(|place| place.join(name)).find(|dir| dir.is_dir());
        for (name, dir) in ENVIRONMENTS.map(|name| (name, find(name))).into_iter().chain([("rust", rust_toolchain())]) {
            let Some(dir) = dir else { continue };
            for node in bench.lab.nodes() {
                if node.index == 0 || !node.has_own(&home)? {
                    node.show(&dir, &home.join(name))?;
                }
            }
        }
        let data = if bench.home()?.has_own(DATA_DISK.as_ref())? { DATA_DISK.into() } else { home.clone() };
        Ok(Self {
            bench,
            top,
            home,
            data,
            opt,
            venv: find("venv"),
            reasons: RefCell::default(),
            worker_seconds: None,
            sizes: RefCell::default(),
            turns: None,
        })
    }

    /// Installs the environment `venv` on the other nodes, too.
    pub(super) fn share_venv(&self) -> Result<()> {
        let Some(venv) = &self.venv else { return Ok(()) };
        Ok(self.bench.lab.nodes().iter().skip(1).try_for_each(|node| node.show(venv, &self.home.join("venv")))?)
    }

    /// Jobs that fail or whose output differs are added to `wrong`, with the reason, and get no row.
    pub(super) fn run(&self, scripts: &[&Script<'_>], repeat: u32, wrong: &mut Vec<(String, String)>) -> Result<Report> {
        let mut report = Report { rows: Vec::new(), skipped: Vec::new() };
        for script in scripts {
            if let Some(missing) = self.missing(script)? {
                eprintln!("{}: skipped, {missing} is not installed", script.name);
                report.skipped.push((script.name.into(), missing.into()));
                continue;
            }
            let changed = self.change_library(script)?;
            let result = self.compare(script, repeat)?;
            if let Some((node, library)) = changed {
                prepare(node, ["umount".into(), "-l".into(), library.into()].into())?;
            }
            match result {
                Ok(row) => {
                    eprintln!("{}: {:.2} of the time with balancing off", script.name, row.ratio().unwrap_or_default().0);
                    report.rows.push(row);
                }
                Err(why) => {
                    eprintln!("{}: {why}", script.name);
                    wrong.push((script.name.into(), why));
                }
            }
        }
        Ok(report)
    }

    fn missing<'s>(&self, script: &Script<'s>) -> Result<Option<&'s str>> {
        for program in script.needs() {
            if !self.bench.home()?.output(self.exec(&format!("command -v {program}"), Path::new("/")))?.0.success() {
                return Ok(Some(program));
            }
        }
        Ok(script.changed_library().map(|(library, _)| library).filter(|library| !Path::new(library).exists()))
    }

    /// Mounts another build of the script's library, if it has one, on the second node.
    fn change_library(&self, script: &Script<'_>) -> Result<Option<(&Node, PathBuf)>> {
        let (Some((library, change)), Some(node)) = (script.changed_library(), self.bench.lab.nodes().get(1)) else { return Ok(None) };
        let library = fs::canonicalize(library).map_err(failed(format!("finding {library}")))?;
        let original = fs::read(&library).map_err(failed(format!("reading {}", library.display())))?;
        let changed = change.apply(original).ok_or_else(|| bad(script.name, format!("{} has no build ID", library.display())))?;
        let copy = self.bench.lab.dir().join(script.name);
        fs::write(&copy, changed).map_err(failed(format!("writing {}", copy.display())))?;
        node.show(&copy, &library)?;
        Ok(Some((node, library)))
    }

    fn compare(&self, script: &Script<'_>, repeat: u32) -> Result<std::result::Result<Row, String>> {
        if let Some(seconds) = self.worker_seconds {
            let [small, large] = sizes::TRIALS;
            let used_s = match (self.run_once(script, small, Mode::Trial)?, self.run_once(script, large, Mode::Trial)?) {
                (Ok((small_s, _)), Ok((large_s, _))) => [small_s, large_s],
                (Err(why), _) | (_, Err(why)) => return Ok(Err(format!("fails in a trial run: {why}"))),
            };
            self.sizes.borrow_mut().insert(script.name.into(), sizes::size_for(f64::from(seconds * script.workers()), used_s));
        }
        let before = self.bench.cluster.migrations()?;
        let mut row = Row { kind: script.name.into(), off_s: Vec::new(), on_s: Vec::new(), moves: 0 };
        while row.needs_run(repeat) {
            match judge(self.time(script, false)?, self.time(script, true)?) {
                Ok((off_s, on_s)) => {
                    row.off_s.push(off_s);
                    row.on_s.push(on_s);
                }
                Err(why) => return Ok(Err(why)),
            }
        }
        Ok(Ok(Row { moves: self.bench.cluster.migrations()? - before, ..row }))
    }

    /// Runs the script at its size.
    pub(super) fn time(&self, script: &Script<'_>, balance: bool) -> Result<Run> {
        let size = self.sizes.borrow().get(script.name).copied().unwrap_or(self.bench.amount);
        self.run_once(script, size, if balance { Mode::On } else { Mode::Off })
    }

    /// Runs the script in a new directory. That has the same name each time: outputs may contain it.
    fn run_once(&self, script: &Script<'_>, size: u32, mode: Mode) -> Result<Run> {
        let (balance, patience) = (mode == Mode::On, PATIENCE * size.div_ceil(PATIENT_SIZE));
        let (Bench { lab, cluster, stop, .. }, home, dir) = (self.bench, self.bench.home()?, self.top.join(script.name));
        lab.set_quota(false)?;
        make_users(&dir)?;
        fs::write(dir.join("job.sh"), script.text).map_err(failed(format!("writing to {}", dir.display())))?;
        let (status, said) = home.output(self.exec(&format!("N={size} bash job.sh prepare"), &dir))?;
        if !status.success() {
            return Err(bad(script.name, format!("cannot prepare the job: {status}: {}", said.trim())));
        }
        std::thread::sleep(SETTLE);
        let _turn = self.turns.filter(|_| mode != Mode::Off).map(|path| turns::take(path, stop)).transpose()?;
        lab.set_quota(mode != Mode::Trial)?;
        cluster.set_balance(balance)?;
        let (moves, used, started) = (cluster.migrations()?, lab.usage(home)?, Instant::now());
        let mut asked = started;
        let mut job =
            home.spawn(self.exec(&format!("N={size} bash job.sh >stdout 2>stderr"), &dir).signal_on_disconnect(Signal::SIGKILL))?;
        let mut status = None;
        while status.is_none() && started.elapsed() < patience {
            stop.check()?;
            if balance && asked.elapsed() >= EXPLAIN_INTERVAL {
                asked = Instant::now();
                if cluster.migrations()? == moves {
                    self.reasons.borrow_mut().extend(self.reason_to_stay().map(|why| (script.name.into(), why)));
                }
            }
            status = job.wait_for(Some(TICK))?;
        }
        let seconds = if mode == Mode::Trial { lab.usage(home)?.saturating_sub(used) } else { started.elapsed() }.as_secs_f64();
        cluster.set_balance(false)?;
        prepare(home, ["sh".into(), "-c".into(), KILL_REST.into(), "sh".into(), dir.clone().into()].into())?;
        let last_line = |name: &str| {
            String::from_utf8_lossy(&fs::read(dir.join(name)).unwrap_or_default()).trim_end().lines().last().unwrap_or_default().to_owned()
        };
        let run = match status {
            Some(status) if status.success() => Ok((seconds, last_line("stdout"))),
            Some(status) => Err(format!("{status}: {}", last_line("stderr"))),
            None => Err(format!("no end after {seconds:.0} s")),
        };
        fs::remove_dir_all(&dir).map_err(failed(format!("removing {}", dir.display())))?;
        Ok(run)
    }

    /// Why the busiest process is at home. `None` if there is none, or it exits meanwhile.
    fn reason_to_stay(&self) -> Option<String> {
        let ask = |request| self.bench.cluster.ask(0, &request).ok();
        let Reply::Ps { processes } = ask(Request::Ps { all: false })? else { return None };
        let busiest = processes.into_iter().filter(|row| row.uid == USER).max_by(|one, other| one.cpu_s.total_cmp(&other.cpu_s))?;
        let Reply::Explained(said) = ask(Request::Explain { pid: busiest.pid, cases: false })? else { return None };
        said.refusals.into_iter().chain(said.not_automatic).chain(said.balancing).next()
    }

    /// A line of bash, in the environment of a login.
    pub(super) fn exec(&self, line: &str, dir: &Path) -> Exec {
        let paths = [("HOME", self.home.as_path()), ("DATA", &self.data), ("OPT", self.opt.path())];
        let paths = paths.map(|(name, path)| format!("{name}={}", path.display()));
        // hwloc would look for an X server.
        let fixed = ["PATH=/usr/local/bin:/usr/bin:/bin", "SHELL=/bin/bash", "LANG=C.UTF-8", "TERM=xterm", "HWLOC_COMPONENTS=-gl"];
        let words = ["env", "-i"].into_iter().chain(fixed).map(str::to_owned).chain(paths).chain([format!("N={}", self.bench.amount)]);
        Exec::new(words.chain(["bash", "-c", line].map(str::to_owned))).cwd(dir).run_as(USER, USER)
    }
}

/// Both times, if both runs ended well with the same output.
fn judge(off: Run, on: Run) -> std::result::Result<(f64, f64), String> {
    let (off_s, wanted) = off.map_err(|why| format!("fails with balancing off: {why}"))?;
    let (on_s, output) = on.map_err(|why| format!("fails with balancing on: {why}"))?;
    if output == wanted { Ok((off_s, on_s)) } else { Err(format!("prints `{output}` with balancing on, and `{wanted}` with it off")) }
}

fn make_users(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).and_then(|()| chown(dir, Some(USER), Some(USER))).map_err(failed(format!("making {}", dir.display())))
}

fn rust_toolchain() -> Option<PathBuf> {
    let output = Command::new("rustc").args(["--print", "sysroot"]).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_or_another_output_is_wrong() {
        let run = |seconds, output: &str| Ok((seconds, output.to_owned()));
        assert_eq!(judge(run(9.0, "sum"), run(4.0, "sum")), Ok((9.0, 4.0)));
        assert!(judge(run(9.0, "sum"), run(4.0, "other")).unwrap_err().contains("`other` with balancing on"));
        assert_eq!(judge(run(9.0, "sum"), Err("killed".into())), Err("fails with balancing on: killed".into()));
    }
}
