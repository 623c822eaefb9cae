//! `fsx`, the file system exerciser, which `cargo xtask suites` runs in a served directory.

use anyhow::Result;

use super::nextest::cargo_install;
use super::{State, Step};
use crate::steplog::StepLog;
use crate::workspace::Workspace;

const VERSION: &str = "0.3.2";

/// The step.
pub(super) struct Fsx;

impl Step for Fsx {
    fn name(&self) -> &'static str {
        "fsx"
    }

    fn log_name(&self) -> &'static str {
        "fsx"
    }

    fn plan(&self) -> String {
        format!("compiling {VERSION} (a minute or two)")
    }

    fn advice(&self) -> String {
        format!("look into the log; by hand: cargo install --locked --root .tools fsx@{VERSION}")
    }

    fn recipe(&self) -> String {
        VERSION.into()
    }

    fn products(&self) -> Vec<String> {
        vec!["bin/fsx".into()]
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        // Not one from PATH: the C program of xfstests has the same name and other options.
        let program = workspace.tools_bin().join("fsx");
        Ok(if program.is_file() { State::Ready(program.display().to_string()) } else { State::Missing("not found".into()) })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        cargo_install(workspace, log, "fsx", VERSION)
    }
}
