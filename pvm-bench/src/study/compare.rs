//! The same work started by other tools that place processes once: OpenMPI, GNU parallel and make; alone, and with `mosixd`, which moves what they started.
//!
//! Whatever the tool, its processes wait until all are there, as PVM's tasks do, and are timed from the start signal to the end of the last one. OpenMPI and GNU parallel
//! spread them evenly over all workstations; make starts all on its own.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mosix_lab::state::ProcessId;
use mosix_lab::{Exec, Lab, StopFlag, find_beside};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;

use super::args::{MOVING, Place, Plan, STILL};
use super::ideal::ideal_s;
use super::site::{SPEED, Site, System};
use super::{Bench, Outcome, Run, Step, Study};
use crate::paper::{NODES, WORK_S};
use crate::progress::OVERHEAD_S;
use crate::report::compare as page;
use crate::report::section::Section;
use crate::scale::TimeScale;
use crate::{BenchError, Result, failed};

/// Processes stay where the tool starts them.
pub const ALONE: &str = "alone";
/// They are moved.
pub const MOVED: &str = "moved by mosixd";

/// One of the tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tool {
    /// As people call it.
    pub name: &'static str,
    program: &'static str,
    /// Debian's.
    package: &'static str,
    /// Whether it starts processes on other workstations.
    spreads: bool,
}

/// All of them.
pub const TOOLS: [Tool; 3] = [
    Tool { name: "OpenMPI", program: "mpirun", package: "openmpi-bin", spreads: true },
    Tool { name: "GNU parallel", program: "parallel", package: "parallel", spreads: true },
    Tool { name: "make -j", program: "make", package: "make", spreads: false },
];

/// For all processes to be started, without speed limits; the tools log in on 16 workstations.
const PATIENCE: Duration = Duration::from_secs(120);
/// After the last process was seen, until it waits.
const SETTLE: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(5);
/// A run may take this many times what it should.
const RUN_FACTOR: f64 = 4.0;

/// Work started by other tools.
#[derive(Debug)]
pub struct Compare;

impl Tool {
    /// Debian's moreutils have another `parallel`, which cannot start anything on other workstations.
    fn is_installed(&self) -> bool {
        let version = Command::new(self.program).arg("--version").stdin(Stdio::null()).output();
        version.is_ok_and(|said| self.program != "parallel" || said.stdout.starts_with(b"GNU"))
    }

    /// Where nothing moves, make's processes share one workstation for very long: less time per second of the paper does for them. Where they spread from it, each move takes
    /// its time, so they get more.
    fn scale(&self, scale: TimeScale, system: &str) -> TimeScale {
        match (self.spreads, system) {
            (true, ALONE) => scale.times(STILL),
            (true, _) => scale.times(MOVING),
            (false, ALONE) => scale.times(0.2),
            (false, _) => scale.times(3.0),
        }
    }

    /// Its command line: `processes` times `work`, evenly on all nodes. OpenMPI gives each process a terminal of its own for its output, which cannot move along, so that
    /// goes through a pipe.
    fn argv(&self, lab: &Lab, processes: u32, work: &[OsString]) -> Result<Vec<OsString>> {
        let names: Vec<&str> = lab.nodes().iter().map(|node| node.name.as_str()).collect();
        let each = processes.div_ceil(u32::try_from(names.len()).unwrap_or(u32::MAX).max(1));
        let words = |text: &str| text.split(' ').map(OsString::from).collect::<Vec<_>>();
        let rsh = lab.rsh_program().into_os_string();
        Ok(match self.program {
            "mpirun" => {
                let hosts: Vec<String> = names.iter().map(|name| format!("{name}:{each}")).collect();
                let network =
                    "--mca btl_tcp_if_include eth0 --mca oob_tcp_if_include eth0 --mca plm_rsh_no_tree_spawn 1 --mca plm_rsh_agent";
                let placed = format!("-n {processes} -H {}", hosts.join(","));
                let options = "mpirun --allow-run-as-root --map-by node --bind-to none";
                let piped = ["sh", "-c", r#""$0" "$@" | cat"#].map(OsString::from).to_vec();
                [words(options), words(network), vec![rsh], words(&placed), piped, work.to_vec()].concat()
            }
            "parallel" => {
                let options = format!("parallel --will-cite --quote -N0 --jobs {each} --sshlogin {} --ssh", names.join(","));
                let numbers = (1..=processes).map(|number| OsString::from(number.to_string())).collect();
                [words(&options), vec![rsh], work.to_vec(), vec![":::".into()], numbers].concat()
            }
            _ => {
                let file = lab.dir().join("compare.mk");
                fs::write(&file, makefile(processes, work)).map_err(failed(format!("writing {}", file.display())))?;
                [words(&format!("make --jobs={processes} --file")), vec![file.into_os_string()]].concat()
            }
        })
    }
}

/// So many targets that need nothing but this command.
fn makefile(processes: u32, work: &[OsString]) -> String {
    let targets: Vec<String> = (1..=processes).map(|number| format!("task{number}")).collect();
    let quoted: Vec<String> = work.iter().map(|word| format!("'{}'", word.to_string_lossy().replace('$', "$$"))).collect();
    format!("all: {0}\n.PHONY: all {0}\n{0}:\n\t@{1}\n", targets.join(" "), quoted.join(" "))
}

fn tool(step: &Step) -> Option<Tool> {
    TOOLS.into_iter().find(|tool| tool.name == step.variant)
}

impl Study for Compare {
    fn name(&self) -> &'static str {
        "compare"
    }

    fn steps(&self, plan: &Plan) -> Vec<Step> {
        let installed: Vec<&str> = TOOLS.iter().filter(|tool| tool.is_installed()).map(|tool| tool.name).collect();
        self.all_steps(plan).into_iter().filter(|step| installed.contains(&step.variant.as_str())).collect()
    }

    fn all_steps(&self, plan: &Plan) -> Vec<Step> {
        let mut steps = Vec::new();
        for round in plan.rounds(2) {
            for processes in plan.choose(&[17], &[17, 33]) {
                for tool in &TOOLS {
                    steps.extend([ALONE, MOVED].map(|system| Step {
                        processes: *processes,
                        variant: tool.name.into(),
                        system: system.into(),
                        round,
                        seed: None,
                        time_scale_s: tool.scale(plan.scale, system).t_s(),
                    }));
                }
            }
        }
        steps
    }

    fn missing(&self) -> Vec<String> {
        let missing = TOOLS.iter().filter(|tool| !tool.is_installed());
        missing
            .map(|Tool { name, package, .. }| format!("{name}: not installed (Debian: {package}; `cargo xtask report` installs it)"))
            .collect()
    }

    fn about_s(&self, step: &Step) -> f64 {
        let spreads = tool(step).is_none_or(|tool| tool.spreads);
        let paper_s = match (spreads, step.system.as_str()) {
            (true, ALONE) => f64::from(step.processes.div_ceil(NODES)) * WORK_S,
            (false, ALONE) => f64::from(step.processes) * WORK_S,
            _ => ideal_s(&vec![WORK_S; step.processes as usize], &[1.0; NODES as usize], &[]) * 1.2,
        };
        paper_s * step.time_scale_s / WORK_S + 1.5 * OVERHEAD_S
    }

    fn setting(&self) -> &'static str {
        "16 workstations with 5 % of a core each"
    }

    fn open(&self, place: &Place, _first: &Step, stop: &StopFlag) -> Result<Box<dyn Bench>> {
        Ok(Box::new(OnSite(Site::open(place, Vec::new(), stop)?)))
    }

    fn section(&self, runs: &[Run]) -> Section {
        page::section(runs)
    }
}

struct OnSite(Site);

impl Bench for OnSite {
    fn run(&mut self, step: &Step) -> Result<Vec<Outcome>> {
        let tool = tool(step).ok_or_else(|| bad(format!("there is no tool `{}`", step.variant)))?;
        let system = if step.system == MOVED { System::Moved { rotation: false } } else { System::Static };
        let ideal_s = ideal_s(&vec![WORK_S; step.processes as usize], &vec![1.0; self.0.lab.nodes().len()], &[]);
        self.0.measure(step, system, ideal_s, |lab, scale, stop| start_and_wait(lab, tool, step.processes, scale, stop))
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.0.close()
    }
}

/// Lets a tool start the processes on the first workstation. Real seconds from the start signal to the end of the last one.
fn start_and_wait(lab: &Lab, tool: Tool, processes: u32, scale: TimeScale, stop: &StopFlag) -> Result<f64> {
    let gate = Gate::make(lab)?;
    let cpu_s = format!("{:.6}", scale.cpu_s(SPEED));
    let work = [find_beside("burn")?.into_os_string(), "--cpu-s".into(), cpu_s.into(), "--wait".into(), gate.0.clone().into_os_string()];
    let home = lab.nodes().first().ok_or_else(|| bad("the lab has no nodes".into()))?;
    let log = lab.dir().join("compare.log");
    let output = File::create(&log).map_err(failed(format!("writing {}", log.display())))?;
    let errors = output.try_clone().map_err(failed("writing a log"))?;
    // Each tool finds its settings and its files in a folder of its own; MAKEFLAGS would be those of a make around us.
    let exec = Exec::new(tool.argv(lab, processes, &work)?).env("HOME", lab.dir()).env("MAKEFLAGS", "").cwd("/");
    lab.set_quota(false)?;
    let mut started = home.spawn(exec.stdout(output).stderr(errors).signal_on_disconnect(Signal::SIGTERM))?;
    let failure = |why: &str| {
        let said = fs::read_to_string(&log).unwrap_or_default();
        let last: Vec<&str> = said.lines().rev().take(5).collect();
        bad(format!("{}: {why}; it said: {}", tool.name, last.into_iter().rev().collect::<Vec<_>>().join("; ")))
    };
    let begin = Instant::now();
    while gate.waiting()?.len() < processes as usize {
        stop.check()?;
        if started.try_wait()?.is_some() || begin.elapsed() > PATIENCE {
            return Err(failure("not all processes were started"));
        }
        std::thread::sleep(10 * TICK);
    }
    std::thread::sleep(SETTLE);
    let mut running = gate.waiting()?;
    lab.set_quota(true)?;
    let go = Instant::now();
    gate.open()?;
    let limit_s = scale.t_s() * f64::from(processes) * RUN_FACTOR;
    while !running.is_empty() {
        stop.check()?;
        if go.elapsed().as_secs_f64() > limit_s {
            return Err(failure("takes far too long"));
        }
        std::thread::sleep(TICK);
        running.retain(ProcessId::is_alive);
    }
    let elapsed_s = go.elapsed().as_secs_f64();
    lab.set_quota(false)?;
    let status = started.wait_for(Some(PATIENCE))?;
    lab.set_quota(true)?;
    match status {
        Some(status) if status.success() => Ok(elapsed_s),
        Some(status) => Err(failure(&format!("ended with {status}"))),
        None => Err(failure("does not end")),
    }
}

/// A named pipe at which processes wait until somebody opens its other end. Removed when dropped.
struct Gate(PathBuf);

impl Gate {
    fn make(lab: &Lab) -> Result<Self> {
        let path = lab.dir().join("compare.gate");
        let _ = fs::remove_file(&path);
        nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR).map_err(|error| failed("making a named pipe")(error.into()))?;
        Ok(Self(path))
    }

    /// Those who work once it opens; not the shells that started them.
    fn waiting(&self) -> Result<Vec<ProcessId>> {
        let pids = mosix_sys::procfs::pids().map_err(failed("looking for processes"))?.into_iter();
        let is_it = |pid: &i32| {
            let read = |file| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            read("comm") == b"burn\n" && ends_with(&read("cmdline"), &self.0)
        };
        Ok(pids.filter(is_it).filter_map(ProcessId::of).collect())
    }

    fn open(&self) -> Result<()> {
        OpenOptions::new().write(true).open(&self.0).map(drop).map_err(failed("giving the start signal"))
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Whether this is the last argument of a process.
fn ends_with(cmdline: &[u8], path: &Path) -> bool {
    cmdline.strip_suffix(b"\0").is_some_and(|text| text.ends_with(path.as_os_str().as_encoded_bytes()))
}

fn bad(why: String) -> BenchError {
    BenchError::Run { what: "work started by other tools".into(), why }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_makefile_has_so_many_targets() {
        let text = makefile(2, &["/a b/burn".into(), "--wait".into(), "$x".into()]);
        assert_eq!(text, "all: task1 task2\n.PHONY: all task1 task2\ntask1 task2:\n\t@'/a b/burn' '--wait' '$$x'\n");
    }

    #[test]
    fn only_the_last_argument_counts() {
        assert!(ends_with(b"burn\0--wait\0/x/gate\0", Path::new("/x/gate")));
        assert!(!ends_with(b"sh\0-c\0burn --wait /x/gate; :\0", Path::new("/x/gate")));
    }
}
