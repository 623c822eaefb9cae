//! `cargo xtask up`, `demo`, `report`, `harm`, `differential`, `zdtm`, `suites`, `services` and `lab`: build in release mode, then become the program that does the work.
//!
//! xtask replaces itself by it (`exec`), so Ctrl-C, the terminal and the exit status are that program's own.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Args;

use crate::setup;
use crate::workspace::Workspace;

/// The programs that the demo starts.
const DEMO_PROGRAMS: [&str; 8] = ["pvm-bench", "mosix-lab", "mosixd", "mosix-shim", "mosix-agent", "burn", "pvm-master", "pvm-worker"];

/// Arguments of the demo; they go to `pvm-bench table1` as they are. What is left out and has no default here is its choice.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Workstations in the lab
    #[arg(long, default_value_t = 16)]
    nodes: u32,
    /// Numbers of processes to run, as in the paper's table 1
    #[arg(long, default_value = "16,17,24,25,33")]
    rows: String,
    /// Real seconds that stand for the 300 s of the paper
    #[arg(long, default_value = "10")]
    time_scale: String,
    /// Leave out the row in which all processes start on one node
    #[arg(long)]
    no_home: bool,
    /// Move plain processes, not PVM's own tasks
    #[arg(long)]
    plain: bool,
    /// Processes take turns where balancing leaves them unequal
    #[arg(long)]
    rotation: bool,
    /// Slower workstations, e.g. 13-16:1/3
    #[arg(long)]
    slow: Option<String>,
    /// Repetitions of each row
    #[arg(long)]
    runs: Option<u32>,
    /// Also write all figures to this file, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Leave the lab up afterwards
    #[arg(long)]
    keep: bool,
}

impl Demo {
    fn arguments(&self) -> Result<Vec<OsString>> {
        let mut arguments: Vec<OsString> = ["table1", "--nodes"].map(OsString::from).to_vec();
        arguments.push(self.nodes.to_string().into());
        arguments.extend(["--rows".into(), self.rows.clone().into()]);
        arguments.extend(["--time-scale".into(), self.time_scale.clone().into()]);
        if self.rotation {
            arguments.push("--rotation".into());
        }
        if self.no_home {
            arguments.push("--no-home".into());
        }
        if self.plain {
            arguments.push("--plain".into());
        }
        if let Some(slow) = &self.slow {
            arguments.extend(["--slow".into(), slow.clone().into()]);
        }
        if let Some(runs) = self.runs {
            arguments.extend(["--runs".into(), runs.to_string().into()]);
        }
        if let Some(file) = &self.json {
            arguments.extend(["--json".into(), users_file(file)?]);
        }
        if self.keep {
            arguments.push("--keep".into());
        }
        Ok(arguments)
    }
}

/// Arguments of the run of CRIU's tests; they go to `pvm-bench zdtm`.
#[derive(Debug, Args)]
pub(crate) struct Zdtm {
    /// In a folder that only the first workstation has
    #[arg(long)]
    apart: bool,
    /// Moves of each test
    #[arg(long, default_value_t = 1)]
    hops: u32,
    /// Only tests whose name (static/NAME) contains this
    #[arg(long, value_name = "PATTERN")]
    only: Option<String>,
    /// Also write the result to this file, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Also write the list of tests that do not pass to this file, as Markdown
    #[arg(long, value_name = "FILE")]
    doc: Option<PathBuf>,
}

impl Zdtm {
    fn arguments(&self, suite: PathBuf) -> Result<Vec<OsString>> {
        let mut arguments: Vec<OsString> = vec!["zdtm".into(), "--suite".into(), suite.into()];
        arguments.extend(["--hops".into(), self.hops.to_string().into()]);
        arguments.extend(self.apart.then(|| "--apart".into()));
        if let Some(only) = &self.only {
            arguments.extend(["--only".into(), only.into()]);
        }
        for (name, file) in [("--json", &self.json), ("--doc", &self.doc)] {
            if let Some(file) = file {
                arguments.extend([name.into(), users_file(file)?]);
            }
        }
        Ok(arguments)
    }
}

/// Arguments of the run of other people's suites; they go to `pvm-bench suites`.
#[derive(Debug, Args)]
pub(crate) struct Suites {
    /// In a folder that only the first workstation has
    #[arg(long)]
    apart: bool,
    /// Only cases whose name contains this
    #[arg(long, value_name = "PATTERN")]
    only: Option<String>,
    /// Seconds between two moves
    #[arg(long)]
    every: Option<u32>,
    /// Also write the result to this file, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

impl Suites {
    fn arguments(&self) -> Result<Vec<OsString>> {
        let mut arguments: Vec<OsString> = vec!["suites".into()];
        arguments.extend(self.apart.then(|| "--apart".into()));
        if let Some(only) = &self.only {
            arguments.extend(["--only".into(), only.into()]);
        }
        if let Some(every) = self.every {
            arguments.extend(["--every".into(), every.to_string().into()]);
        }
        if let Some(file) = &self.json {
            arguments.extend(["--json".into(), users_file(file)?]);
        }
        Ok(arguments)
    }
}

/// Arguments of the run of well-known services; they go to `pvm-bench services`.
#[derive(Debug, Args)]
pub(crate) struct Services {
    /// Only services whose name contains this
    #[arg(long, value_name = "PATTERN")]
    only: Option<String>,
    /// Seconds between two moves
    #[arg(long)]
    every: Option<f64>,
    /// Seconds for which each service is used
    #[arg(long = "for")]
    seconds: Option<u32>,
    /// Kill the next node's mosixd each time after so many seconds, and start it again
    #[arg(long, value_name = "SECONDS")]
    kill_every: Option<u32>,
    /// Also write the result to this file, as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

impl Services {
    fn arguments(&self) -> Result<Vec<OsString>> {
        let mut arguments: Vec<OsString> = vec!["services".into()];
        let given = [
            ("--only", self.only.clone()),
            ("--every", self.every.map(|s| s.to_string())),
            ("--for", self.seconds.map(|s| s.to_string())),
            ("--kill-every", self.kill_every.map(|s| s.to_string())),
        ];
        for (name, value) in given {
            arguments.extend(value.into_iter().flat_map(|value| [name.into(), value.into()]));
        }
        if let Some(file) = &self.json {
            arguments.extend(["--json".into(), users_file(file)?]);
        }
        Ok(arguments)
    }
}

/// pvm-bench runs at the top of the workspace; the user named the file from where they are.
fn users_file(file: &Path) -> Result<OsString> {
    let file = std::path::absolute(file).with_context(|| format!("no path to {}", file.display()))?;
    Ok(file.into_os_string())
}

/// Builds and becomes `pvm-bench zdtm`.
pub(crate) fn zdtm(workspace: &Workspace, zdtm: &Zdtm) -> Result<ExitCode> {
    let arguments = zdtm.arguments(setup::zdtm_folder(workspace))?;
    setup::ensure(workspace, setup::Scope::Zdtm)?;
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &arguments)
}

/// Builds and becomes `pvm-bench suites`.
pub(crate) fn suites(workspace: &Workspace, suites: &Suites) -> Result<ExitCode> {
    let arguments = suites.arguments()?;
    setup::ensure(workspace, setup::Scope::Suites)?;
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &arguments)
}

/// Builds and becomes `pvm-bench services`.
pub(crate) fn services(workspace: &Workspace, services: &Services) -> Result<ExitCode> {
    let arguments = services.arguments()?;
    setup::ensure(workspace, setup::Scope::Services)?;
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &arguments)
}

/// Builds and becomes `pvm-bench up`.
pub(crate) fn up(workspace: &Workspace, arguments: Vec<OsString>) -> Result<ExitCode> {
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &[vec!["up".into()], arguments].concat())
}

/// Builds and becomes `pvm-bench table1`.
pub(crate) fn demo(workspace: &Workspace, demo: &Demo) -> Result<ExitCode> {
    let arguments = demo.arguments()?;
    let programs = DEMO_PROGRAMS.into_iter().chain(demo.keep.then_some("mosixctl"));
    build(workspace, "pvm-bench", &programs.flat_map(|name| ["--bin", name]).collect::<Vec<_>>())?;
    become_program(workspace, "pvm-bench", &arguments)
}

/// Builds and becomes `pvm-bench report`.
pub(crate) fn report(workspace: &Workspace, arguments: Vec<OsString>) -> Result<ExitCode> {
    setup::ensure(workspace, setup::Scope::Report)?;
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &[vec!["report".into()], arguments].concat())
}

/// Builds and becomes `pvm-bench harm`.
pub(crate) fn harm(workspace: &Workspace, arguments: Vec<OsString>) -> Result<ExitCode> {
    // Some jobs are clients of servers.
    setup::ensure(workspace, setup::Scope::Services)?;
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &[vec!["harm".into()], arguments].concat())
}

/// Builds and becomes `pvm-bench differential`.
pub(crate) fn differential(workspace: &Workspace, arguments: Vec<OsString>) -> Result<ExitCode> {
    prepare(workspace)?;
    become_program(workspace, "pvm-bench", &[vec!["differential".into()], arguments].concat())
}

/// Builds and becomes `mosix-lab`.
pub(crate) fn lab(workspace: &Workspace, arguments: &[OsString]) -> Result<ExitCode> {
    // Virtual machines run in a lab of the debug build. Ending them must not wait for a first release build.
    let [debug, release] = ["debug", "release"].map(|profile| workspace.target().join(profile).join("mosix-lab"));
    if arguments.last().is_some_and(|verb| verb == "down") && debug.exists() && !release.exists() {
        return exec(workspace, &debug, arguments);
    }
    prepare(workspace)?;
    exec(workspace, &release, arguments)
}

/// All programs of the project in release mode: the lab starts daemons and agents from beside itself.
fn prepare(workspace: &Workspace) -> Result<()> {
    build(workspace, "mosixctl", &["--bins"])
}

/// Selects targets, not packages: other packages would compile the dependencies again with other features.
/// cargo shows its progress only if the program `witness` has never been built.
fn build(workspace: &Workspace, witness: &str, targets: &[&str]) -> Result<()> {
    let mut arguments = [&["--release", "--exclude", "xtask"], targets].concat();
    if workspace.target().join("release").join(witness).exists() {
        arguments.push("--quiet");
    } else {
        eprintln!("xtask: building the programs, once: up to 20 minutes on 2 cores; what was asked for follows");
    }
    setup::ensure_beside(workspace, setup::Scope::Run, || workspace.build(&arguments))
}

fn become_program(workspace: &Workspace, name: &str, arguments: &[OsString]) -> Result<ExitCode> {
    exec(workspace, &workspace.target().join("release").join(name), arguments)
}

fn exec(workspace: &Workspace, program: &Path, arguments: &[OsString]) -> Result<ExitCode> {
    let mut command: Command = workspace.command(program);
    command.args(arguments);
    Err(command.exec()).with_context(|| format!("cannot start {}", program.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        demo: Demo,
    }

    fn arguments(line: &[&str]) -> Vec<String> {
        let line = Line::parse_from([&["demo"], line].concat());
        line.demo.arguments().unwrap().into_iter().map(|word| word.into_string().unwrap()).collect()
    }

    #[test]
    fn the_demo_runs_the_papers_rows() {
        let expected = "table1 --nodes 16 --rows 16,17,24,25,33 --time-scale 10";
        assert_eq!(arguments(&[]).join(" "), expected);
        assert_eq!(arguments(&["--runs", "3"]).join(" "), format!("{expected} --runs 3"));
    }

    #[test]
    fn the_result_file_is_where_the_user_is() {
        let arguments = arguments(&["--json", "out.json", "--keep", "--time-scale", "2.5"]);
        let at = arguments.iter().position(|word| word == "--json").unwrap();
        assert!(arguments[at + 1].starts_with('/') && arguments[at + 1].ends_with("/out.json"));
        assert_eq!(arguments.last().unwrap(), "--keep");
        assert!(arguments.contains(&"2.5".to_owned()));
    }
}
