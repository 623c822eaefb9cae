//! The environments of the everyday jobs of `pvm-bench harm`, in `.tools/jobs`. The benchmark mounts them in its user's home directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{State, Step};
use crate::steplog::StepLog;
use crate::workspace::{Workspace, find_program};

const FROM_PYPI: [&str; 6] = ["distributed", "h5py", "numpy", "pytest-xdist", "scikit-learn", "threadpoolctl"];
const FROM_CONDA_FORGE: [&str; 3] = ["nodejs=24", "numpy", "python=3.14"];
/// File in a complete environment, with the step's recipe.
const RECIPE: &str = "mosix-recipe";

/// A virtual environment of the system's Python.
pub(super) struct Venv;

/// A conda environment with newer programs than Debian has. Optional: set-up does not install micromamba.
pub(super) struct Conda;

fn folder(step: &dyn Step, workspace: &Workspace) -> PathBuf {
    workspace.tools().join("jobs").join(step.log_name())
}

fn state(step: &dyn Step, workspace: &Workspace) -> State {
    match fs::read_to_string(folder(step, workspace).join(RECIPE)) {
        Ok(recipe) if recipe == step.recipe() => State::Ready(recipe),
        _ => State::Missing("not installed".into()),
    }
}

/// Replaces the step's environment by one that `create` makes.
fn replace(step: &dyn Step, workspace: &Workspace, create: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let dir = folder(step, workspace);
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    create(&dir)?;
    fs::write(dir.join(RECIPE), step.recipe()).with_context(|| format!("cannot write to {}", dir.display()))
}

impl Step for Venv {
    fn name(&self) -> &'static str {
        "Jobs' venv"
    }

    fn log_name(&self) -> &'static str {
        "venv"
    }

    fn plan(&self) -> String {
        "installing it with pip".into()
    }

    fn advice(&self) -> String {
        format!("look into the log; pip needs an index with {}", self.recipe())
    }

    fn recipe(&self) -> String {
        FROM_PYPI.join(" ")
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        Ok(state(self, workspace))
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        replace(self, workspace, |dir| {
            log.run(workspace.command("/usr/bin/python3").args(["-m", "venv"]).arg(dir))?;
            log.run(workspace.command(dir.join("bin/pip")).arg("install").args(FROM_PYPI))
        })
    }
}

impl Step for Conda {
    fn name(&self) -> &'static str {
        "Jobs' conda"
    }

    fn log_name(&self) -> &'static str {
        "conda"
    }

    fn plan(&self) -> String {
        "installing it with micromamba".into()
    }

    fn advice(&self) -> String {
        format!("look into the log; micromamba needs conda-forge with {}", self.recipe())
    }

    fn recipe(&self) -> String {
        FROM_CONDA_FORGE.join(" ")
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        Ok(match state(self, workspace) {
            State::Missing(_) if find_program("micromamba", &workspace.tools()).is_none() => {
                State::Ready("nothing, as micromamba is not installed: the jobs that need it are skipped".into())
            }
            state => state,
        })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        replace(self, workspace, |dir| {
            let mut create = workspace.command("micromamba");
            create.args(["create", "--yes", "--channel", "conda-forge", "--root-prefix"]).arg(dir.with_file_name("micromamba"));
            log.run(create.arg("--prefix").arg(dir).args(FROM_CONDA_FORGE))
        })
    }
}
