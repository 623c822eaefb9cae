//! CRIU's own test suite, for `cargo xtask zdtm`: built once, from the same tarball as CRIU itself.
//!
//! It ends up in `.tools/zdtm`: programs and sources, without object files, and the file `commands` with what the suite's own Makefiles
//! run to start each test, so that no `make` is needed later. Tests for which the system lacks something are not built.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use mosix_criu_build::source::{PINNED, TARBALL_VARIABLE};
use sha2::{Digest, Sha256};

use super::marker::hex;
use super::packages;
use super::{State, Step};
use crate::steplog::{StepLog, output_of};
use crate::workspace::Workspace;

/// Folders of tests.
const FOLDERS: [&str; 2] = ["static", "transition"];

/// No debug information: half of the size.
const MAKE_ARGS: [&str; 1] = ["USERCFLAGS=-g0"];

/// In the folder: hash of the recipe that made it.
const RECIPE_FILE: &str = "recipe";

/// How each test is started; see `pvm-bench`'s `zdtm::suite`.
const COMMANDS_FILE: &str = "commands";

/// The step.
pub(super) struct Zdtm;

impl Step for Zdtm {
    fn name(&self) -> &'static str {
        "CRIU's tests"
    }

    fn log_name(&self) -> &'static str {
        "zdtm"
    }

    fn plan(&self) -> String {
        "building them from CRIU's source (a minute or two)".into()
    }

    fn advice(&self) -> String {
        format!("run as root; if no mirror has the source, get it elsewhere and name it in {TARBALL_VARIABLE}")
    }

    fn recipe(&self) -> String {
        format!("{PINNED:?} {:?} {FOLDERS:?} {MAKE_ARGS:?} 2", packages::FOR_ZDTM.names)
    }

    fn products(&self) -> Vec<String> {
        vec!["zdtm".into()]
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        let made_by = fs::read_to_string(folder(workspace).join(RECIPE_FILE)).unwrap_or_default();
        if made_by.trim() != hash(&self.recipe()) {
            return Ok(State::Missing("not built yet".into()));
        }
        let commands = fs::read_to_string(folder(workspace).join(COMMANDS_FILE)).unwrap_or_default();
        Ok(State::Ready(format!("{} tests", commands.lines().count())))
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        let source = super::criu::fetch_source(workspace, log)?;
        let sources = workspace.tools().join("src-zdtm");
        let suite = source.unpack(&sources, log)?.join("test/zdtm");
        build(workspace, log, &suite)?;
        fs::write(suite.join(COMMANDS_FILE), commands(workspace, &suite)?).context("cannot write the tests' commands")?;
        remove_objects(&suite)?;
        fs::write(suite.join(RECIPE_FILE), hash(&self.recipe()) + "\n").context("cannot write the recipe's hash")?;
        let folder = folder(workspace);
        let _ = fs::remove_dir_all(&folder);
        fs::rename(&suite, &folder).with_context(|| format!("cannot move the suite to {}", folder.display()))?;
        fs::remove_dir_all(&sources).with_context(|| format!("cannot remove {}", sources.display()))
    }
}

/// Where the built suite is.
pub(crate) fn folder(workspace: &Workspace) -> PathBuf {
    workspace.tools().join("zdtm")
}

fn hash(text: &str) -> String {
    hex(&Sha256::digest(text.as_bytes()))
}

/// Builds what can be built: some tests want libraries or machines that are not there, which is no failure.
fn build(workspace: &Workspace, log: &mut StepLog, suite: &Path) -> Result<()> {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    for folder in ["lib"].iter().chain(&FOLDERS) {
        let mut make = workspace.command("make");
        make.env_remove("MAKEFLAGS").arg("--keep-going").arg(format!("-j{jobs}")).args(MAKE_ARGS).arg("-C").arg(suite.join(folder));
        if let Err(error) = log.run(make.arg("all")) {
            log.note(&format!("not all of {folder} could be built: {error:#}"))?;
        }
    }
    Ok(())
}

/// A line for each test: folder, program, arguments.
fn commands(workspace: &Workspace, suite: &Path) -> Result<String> {
    let mut text = String::new();
    for folder in FOLDERS {
        let dir = suite.join(folder);
        let make = |arguments: &[&str]| {
            let mut make = workspace.command("make");
            make.env_remove("MAKEFLAGS").args(MAKE_ARGS).arg("--no-print-directory").arg("-C").arg(&dir).args(arguments);
            make
        };
        // `start` depends on the pid file of every test. Those that were not built would be built: their lines are other ones.
        let mut dry = make(&["--dry-run", "--keep-going", "start"]);
        let said = dry.output().with_context(|| format!("cannot run make in {}", dir.display()))?;
        for line in starts(&String::from_utf8_lossy(&said.stdout)) {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{folder} {line}");
        }
    }
    if text.is_empty() {
        bail!("the suite's Makefiles tell no test: {}", output_of(workspace.command("ls").arg(suite)).unwrap_or_default());
    }
    Ok(text)
}

/// The lines of a dry run that start tests.
fn starts(dry_run: &str) -> impl Iterator<Item = &str> {
    dry_run.lines().map(str::trim).filter(|line| line.starts_with("./") && line.contains(" --pidfile="))
}

fn remove_objects(suite: &Path) -> Result<()> {
    for folder in FOLDERS {
        let dir = suite.join(folder);
        for entry in fs::read_dir(&dir).with_context(|| format!("cannot list {}", dir.display()))?.flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "o" || extension == "d") {
                fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_starts_are_taken_from_a_dry_run() {
        let text = "make -C ../lib\ngcc -c x.c -o x.o\n./a --pidfile=a.pid --outfile=a.out\n./b --statefile=b.state start\n";
        assert_eq!(starts(text).collect::<Vec<_>>(), ["./a --pidfile=a.pid --outfile=a.out"]);
    }

    #[test]
    fn another_recipe_is_built_again() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::at(dir.path());
        fs::create_dir_all(folder(&workspace)).unwrap();
        assert!(matches!(Zdtm.check(&workspace).unwrap(), State::Missing(_)));
        fs::write(folder(&workspace).join(COMMANDS_FILE), "static ./a\n").unwrap();
        fs::write(folder(&workspace).join(RECIPE_FILE), hash(&Zdtm.recipe())).unwrap();
        assert_eq!(Zdtm.check(&workspace).unwrap(), State::Ready("1 tests".into()));
    }
}
