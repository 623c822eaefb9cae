//! `cargo xtask setup`: everything that building, testing and running needs, once.
//!
//! A list of [`Step`]s. Each first looks whether its part is there, and installs it only if not, so set-up can be started
//! at any time, and again after a failure. Built tools go to `.tools/`, logs to `.tools/log/`.
//! The other commands start with [`ensure`], which trusts a marker file (see [`marker`]) as long as nothing that it
//! was made of has changed.

mod bpf_linker;
mod c_libraries;
pub(crate) mod cache;
mod criu;
mod fsx;
mod jobs;
mod marker;
mod nextest;
pub(crate) mod packages;
mod pvm;
mod rust;
mod suites;
pub(crate) mod sysroot;
mod unpacked;
mod zdtm;

use std::fs::{self, File};
use std::io::{IsTerminal, Write};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail};

use crate::steplog::StepLog;
use crate::workspace::Workspace;

pub(crate) use criu::{PatchedCriu, fetch_source as fetch_criu_source, patched as patched_criu};
pub(crate) use zdtm::folder as zdtm_folder;

/// Whether a step's part is there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    /// It is; with a few words, such as its version.
    Ready(String),
    /// It is not; with the reason.
    Missing(String),
}

/// One thing that set-up provides.
trait Step {
    /// Short name for the reader.
    fn name(&self) -> &'static str;
    /// Name of its log file, without `.log`.
    fn log_name(&self) -> &'static str;
    /// What [`Step::install`] is going to do, and how long that takes.
    fn plan(&self) -> String;
    /// What a user can do if it fails.
    fn advice(&self) -> String;
    /// Versions, hashes and options: if this text changes, what an older set-up made is checked again.
    fn recipe(&self) -> String;
    /// Looks, changes nothing.
    fn check(&self, workspace: &Workspace) -> Result<State>;
    /// Provides it.
    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()>;
    /// The paths below `.tools` that [`Step::install`] builds, for the [`cache`].
    fn products(&self) -> Vec<String> {
        Vec::new()
    }
}

/// How much of it is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// To run the demo and the lab. The BPF object comes with the sources, so no linker for it is needed.
    Run,
    /// To run the default set of tests, and to develop.
    Tests,
    /// To run all tests.
    Everything,
    /// To run, and CRIU's own tests.
    Zdtm,
    /// To run, and the test suites of others.
    Suites,
    /// To run, and well-known services. Nothing else needs them, so they come only when they are asked for.
    Services,
    /// To run, and the programs of the everyday jobs: some GB, so they come only when they are asked for.
    Jobs,
    /// To run, and the tools with which the report compares.
    Report,
    /// To build packages for installation.
    Package,
    /// To build packages and install them on virtual machines.
    Machines,
    /// Only libvirt and its qemu.
    Libvirt,
}

fn steps(scope: Scope) -> Vec<Box<dyn Step>> {
    if scope == Scope::Libvirt {
        return vec![Box::new(packages::FOR_LIBVIRT)];
    }
    let mut steps: Vec<Box<dyn Step>> = vec![Box::new(packages::SYSTEM)];
    let is_for_package = matches!(scope, Scope::Package | Scope::Machines);
    if scope == Scope::Machines {
        steps.push(Box::new(packages::FOR_MACHINES));
    }
    if is_for_package {
        steps.push(Box::new(packages::FOR_PACKAGING));
        steps.push(Box::new(sysroot::Sysroot));
    } else {
        steps.push(Box::new(pvm::Pvm));
    }
    steps.push(Box::new(rust::RustComponents));
    if matches!(scope, Scope::Tests | Scope::Everything) {
        steps.push(Box::new(packages::FOR_TESTS));
        steps.push(Box::new(unpacked::SSH));
        steps.push(Box::new(unpacked::SITE));
        steps.push(Box::new(nextest::Nextest));
        steps.push(Box::new(bpf_linker::BpfLinker));
    }
    steps.push(Box::new(criu::Criu { runs_here: !is_for_package }));
    if scope == Scope::Everything {
        steps.push(Box::new(packages::FOR_CASES));
        steps.push(Box::new(c_libraries::CLibraries));
    }
    if scope == Scope::Report {
        steps.push(Box::new(packages::FOR_REPORT));
    }
    if matches!(scope, Scope::Zdtm | Scope::Everything) {
        steps.push(Box::new(packages::FOR_ZDTM));
        steps.push(Box::new(zdtm::Zdtm));
    }
    if scope == Scope::Suites {
        steps.push(Box::new(suites::Suites));
        steps.push(Box::new(fsx::Fsx));
    }
    if scope == Scope::Jobs {
        steps.push(Box::new(packages::FOR_JOBS));
        steps.push(Box::new(jobs::Venv));
        steps.push(Box::new(jobs::Musl));
        steps.extend(jobs::CONDA.map(|step| Box::new(step) as Box<dyn Step>));
    }
    if scope == Scope::Services {
        steps.push(Box::new(unpacked::SERVICES));
    }
    steps
}

/// Runs every step; returns at the first that fails.
pub(crate) fn run(workspace: &Workspace, scope: Scope) -> Result<()> {
    let start = Instant::now();
    fs::create_dir_all(workspace.tools_bin()).with_context(|| format!("cannot make the folder {}", workspace.tools_bin().display()))?;
    let _lock = lock(workspace)?;
    let steps = steps(scope);
    for step in &steps {
        provide(step.as_ref(), workspace)?;
    }
    marker::write(workspace, scope, &recipes(&steps))?;
    println!("setup: everything is there ({:.1} s)", start.elapsed().as_secs_f64());
    Ok(())
}

/// Reports what is there and what is not, and changes nothing.
///
/// # Errors
/// If anything is missing.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut missing = 0;
    let last: [Box<dyn Step>; 2] = [Box::new(suites::Suites), Box::new(fsx::Fsx)];
    for step in steps(Scope::Everything).into_iter().chain(last) {
        match step.check(workspace)? {
            State::Ready(what) => say(step.as_ref(), &format!("there: {what}")),
            State::Missing(why) => {
                missing += 1;
                say(step.as_ref(), &format!("MISSING: {why}"));
            }
        }
    }
    if missing > 0 {
        bail!("{missing} of the steps are not done: run `cargo xtask setup` as root");
    }
    Ok(())
}

/// Runs the set-up unless the marker says that it is done.
pub(crate) fn ensure(workspace: &Workspace, scope: Scope) -> Result<()> {
    if marker::is_current(workspace, scope, &recipes(&steps(scope))) { Ok(()) } else { run(workspace, scope) }
}

/// As [`ensure`], and runs `build` meanwhile.
pub(crate) fn ensure_beside(workspace: &Workspace, scope: Scope, build: impl Fn() -> Result<()> + Sync) -> Result<()> {
    if marker::is_current(workspace, scope, &recipes(&steps(scope))) {
        return build();
    }
    // Without root the set-up may ask for a password, or fail at once, and that should not wait for a build.
    if !workspace.is_root() {
        return run(workspace, scope).and_then(|()| build());
    }
    std::thread::scope(|threads| {
        let building = threads.spawn(&build);
        run(workspace, scope).inspect_err(|error| {
            if !building.is_finished() {
                eprintln!("xtask: {error:#}\nxtask: the build continues; Ctrl-C ends it");
            }
        })?;
        // The build may have needed a tool that was still being installed.
        building.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).or_else(|_| build())
    })
}

fn provide(step: &dyn Step, workspace: &Workspace) -> Result<()> {
    let why = match step.check(workspace)? {
        State::Ready(what) => {
            say(step, &format!("already there: {what}"));
            return Ok(());
        }
        State::Missing(why) => why,
    };
    let cached = cache::directory().and_then(|dir| cache::Entry::new(&dir, workspace, &step.recipe(), step.products()));
    if cached.as_ref().is_some_and(|entry| entry.restore(workspace).is_ok())
        && let State::Ready(what) = step.check(workspace)?
    {
        say(step, &format!("taken from the cache: {what}"));
        return Ok(());
    }
    say(step, &format!("{why}; {} ...", step.plan()));
    let start = Instant::now();
    let mut log = StepLog::create(&workspace.setup_log_dir(), step.log_name())?;
    let done = step.install(workspace, &mut log).and_then(|()| match step.check(workspace)? {
        State::Ready(what) => Ok(what),
        State::Missing(why) => Err(anyhow!("it was installed, but {why}")),
    });
    match done {
        Ok(what) => {
            say(step, &format!("done in {:.0} s: {what}", start.elapsed().as_secs_f64()));
            if let Some(Err(error)) = cached.map(|entry| entry.store(workspace)) {
                say(step, &format!("not cached for other clones: {error:#}"));
            }
            Ok(())
        }
        Err(error) => Err(anyhow!(
            "the set-up step \"{}\" failed: {error:#}\n  last lines of {}:\n{}  What to do: {}",
            step.name(),
            log.path().display(),
            log.tail(),
            step.advice()
        )),
    }
}

/// A value of os-release(5).
pub(crate) fn os_release(key: &str) -> Option<String> {
    let text = fs::read_to_string("/etc/os-release").ok()?;
    text.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix('=')?.trim_matches('"').to_owned()))
}

fn say(step: &dyn Step, text: &str) {
    println!("setup: {:<16} {text}", step.name());
    // Long steps follow: the line should be seen before them even if this goes to a file.
    if !std::io::stdout().is_terminal() {
        let _ = std::io::stdout().flush();
    }
}

fn recipes(steps: &[Box<dyn Step>]) -> String {
    steps.iter().map(|step| format!("{}: {}\n", step.name(), step.recipe())).collect()
}

/// Two set-ups at once would undo each other's work: the second waits.
fn lock(workspace: &Workspace) -> Result<File> {
    let path = workspace.tools().join("setup.lock");
    let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    if file.try_lock().is_err() {
        println!("setup: another set-up is running here; waiting for it ...");
        file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
    }
    Ok(file)
}
