//! The environments of the everyday jobs of `pvm-bench harm`, in `.tools/jobs`. The benchmark mounts them in its user's home directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{State, Step};
use crate::steplog::StepLog;
use crate::workspace::{Workspace, find_program};

const FROM_PYPI: [&str; 14] = [
    "distributed",
    "h5py",
    "matplotlib",
    "networkx",
    "numpy",
    "pandas",
    "pytest-xdist",
    "requests",
    "scikit-image",
    "scikit-learn",
    "scipy",
    "sympy",
    "threadpoolctl",
    "xgboost-cpu",
];
/// Arguments of pip for a static program with musl.
const FOR_MUSL: [&str; 4] = ["--platform", "musllinux_1_2_x86_64", "--only-binary=:all:", "ruff"];
/// File in a complete environment, with the step's recipe.
const RECIPE: &str = "mosix-recipe";

/// A virtual environment of the system's Python.
pub(super) struct Venv;

/// A directory with a static program. It needs the pip of [`Venv`].
pub(super) struct Musl;

/// A conda environment with programs that Debian lacks. Optional: set-up does not install micromamba.
pub(super) struct Conda {
    name: &'static str,
    folder: &'static str,
    packages: &'static [&'static str],
}

pub(super) const CONDA: [Conda; 4] = [
    Conda { name: "Jobs' conda", folder: "conda", packages: &["nodejs=24", "numpy", "python=3.14"] },
    Conda { name: "Jobs' PyTorch", folder: "torch", packages: &["numpy", "python=3.14", "pytorch=*=cpu_generic*"] },
    Conda { name: "Jobs' Julia", folder: "julia", packages: &["julia"] },
    Conda { name: "Jobs' Apptainer", folder: "apptainer", packages: &["apptainer"] },
];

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

impl Step for Musl {
    fn name(&self) -> &'static str {
        "Jobs' musl"
    }

    fn log_name(&self) -> &'static str {
        "musl"
    }

    fn plan(&self) -> String {
        Venv.plan()
    }

    fn advice(&self) -> String {
        "look into the log; pip needs an index with the musllinux wheel of ruff".into()
    }

    fn recipe(&self) -> String {
        FOR_MUSL.join(" ")
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        Ok(state(self, workspace))
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        let pip = folder(&Venv, workspace).join("bin/pip");
        replace(self, workspace, |dir| log.run(workspace.command(pip).args(["install", "--target"]).arg(dir).args(FOR_MUSL)))
    }
}

impl Step for Conda {
    fn name(&self) -> &'static str {
        self.name
    }

    fn log_name(&self) -> &'static str {
        self.folder
    }

    fn plan(&self) -> String {
        "installing it with micromamba".into()
    }

    fn advice(&self) -> String {
        format!("look into the log; micromamba needs conda-forge with {}", self.recipe())
    }

    fn recipe(&self) -> String {
        self.packages.join(" ")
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
            log.run(create.arg("--prefix").arg(dir).args(self.packages))
        })
    }
}
