//! `cargo xtask compat`: compares this tree with a release, which is exported to `target/compat/COMMIT/`.
//!
//! 1. [`items`] lists the public items of the release's libraries;
//! 2. [`names`] asks the compiler which of them today's libraries lack, and [`shapes`] finds those that have changed;
//! 3. [`programs`] builds the release's programs, and runs the lab tests that mix them with today's.
//!
//! cargo-semver-checks cannot do the first two steps: it reports each item that is re-exported from another crate as removed.

mod items;
mod names;
mod programs;
mod shapes;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::selection::SYSTEM;
use crate::setup;
use crate::steplog::output_of;
use crate::workspace::Workspace;

const LAST_RELEASE: &str = "79d2cdeb";

/// Arguments of `cargo xtask compat`.
#[derive(Debug, Args)]
pub(crate) struct Compat {
    /// Commit of the release
    #[arg(long, value_name = "COMMIT", default_value = LAST_RELEASE)]
    against: String,
    /// Check only the libraries; this needs no lab
    #[arg(long)]
    libraries: bool,
}

impl Default for Compat {
    fn default() -> Self {
        Self { against: LAST_RELEASE.into(), libraries: false }
    }
}

/// An exported release.
struct Release {
    commit: String,
    /// Contains its sources and all that is built from them.
    dir: PathBuf,
}

impl Release {
    /// Exports `revision`, unless an earlier run has.
    fn export(workspace: &Workspace, revision: &str) -> Result<Self> {
        let mut parse = workspace.command("git");
        parse.args(["rev-parse", "--short=12", "--verify", "--end-of-options", &format!("{revision}^{{commit}}")]);
        let commit = output_of(&mut parse).with_context(|| format!("cannot find commit {revision} in this clone"))?.trim().to_owned();
        let release = Self { dir: workspace.target().join("compat").join(&commit), commit };
        if !release.source().is_dir() {
            // An interrupted export must not count as complete.
            let (archive, partial) = (release.dir.join("source.tar"), release.dir.join("partial"));
            fs::create_dir_all(&partial).with_context(|| format!("cannot create {}", partial.display()))?;
            output_of(workspace.command("git").args(["archive", &release.commit, "--output"]).arg(&archive))?;
            output_of(workspace.command("tar").arg("-xf").arg(&archive).arg("-C").arg(&partial))?;
            fs::remove_file(&archive).and_then(|()| fs::rename(&partial, release.source())).context("cannot finish the export")?;
        }
        Ok(release)
    }

    fn source(&self) -> PathBuf {
        self.dir.join("source")
    }
}

/// Fails if an item is missing or has changed, or a lab test fails.
pub(crate) fn run(workspace: &Workspace, compat: &Compat) -> Result<()> {
    let release = Release::export(workspace, &compat.against)?;
    let libraries = items::libraries(&release.source())?;
    let items = items::public(&libraries)?;
    ensure!(!items.is_empty(), "commit {} has no public library items", release.commit);
    let changed = &items::facts(&libraries)? - &items::facts(&items::libraries(workspace.root())?)?;
    for fact in &changed {
        println!("changed: in the release, {fact}");
    }
    setup::ensure(workspace, setup::Scope::Tests)?;

    let compiled = workspace.target().join("debug");
    let rlibs: Vec<_> = libraries.keys().map(|name| (name.as_str(), compiled.join(format!("lib{name}.rlib")))).collect();
    // Cargo would leave the file of a deleted crate in place. It links the others again without compiling.
    for (_, rlib) in rlibs.iter().filter(|(_, rlib)| rlib.exists()) {
        fs::remove_file(rlib).with_context(|| format!("cannot remove {}", rlib.display()))?;
    }
    workspace.build(&["--lib", "--bins", "--test", SYSTEM])?;

    let missing = names::missing(workspace, &items, &rlibs, &release.dir)?;
    for path in &missing {
        println!("missing: {path}");
    }
    println!(
        "{}: {} public items in {} libraries, {} missing, {} changes",
        release.commit,
        items.len(),
        libraries.len(),
        missing.len(),
        changed.len()
    );
    if !compat.libraries {
        programs::test(workspace, &release)?;
    }
    ensure!(missing.is_empty(), "public items of {} are missing: restore them with `pub use`", release.commit);
    // Changes that have been released cannot be undone.
    let is_older = output_of(workspace.command("git").args(["merge-base", "--is-ancestor", LAST_RELEASE, &release.commit])).is_err();
    ensure!(changed.is_empty() || is_older, "public items of {} have changed: keep them, and add new ones beside them", release.commit);
    Ok(())
}
