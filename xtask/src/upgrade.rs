//! `cargo xtask upgrade`: builds a release's programs in `target/releases/COMMIT/`, and runs `tests/system/releases.rs` with them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::selection::SYSTEM;
use crate::setup;
use crate::steplog::output_of;
use crate::test::own_session;
use crate::workspace::Workspace;

const LAST_RELEASE: &str = "d4d81d5a";
const PROGRAMS: [&str; 4] = ["mosixd", "mosix-shim", "mosix-agent", "mosixctl"];

/// Arguments of `cargo xtask upgrade`.
#[derive(Debug, Args)]
pub(crate) struct Upgrade {
    /// Commit of the release
    #[arg(long, value_name = "COMMIT", default_value = LAST_RELEASE)]
    from: String,
}

impl Default for Upgrade {
    fn default() -> Self {
        Self { from: LAST_RELEASE.into() }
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
        let release = Self { dir: workspace.target().join("releases").join(&commit), commit };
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

/// Fails if a lab test fails.
pub(crate) fn run(workspace: &Workspace, upgrade: &Upgrade) -> Result<()> {
    let release = Release::export(workspace, &upgrade.from)?;
    setup::ensure(workspace, setup::Scope::Tests)?;
    workspace.build(&["--bins", "--test", SYSTEM])?;
    let programs = build(workspace, &release)?;
    let mut nextest = own_session(workspace.cargo());
    nextest.env("MOSIX_RELEASE_DIR", programs);
    nextest.args(["nextest", "run", "--workspace", "--test", SYSTEM, "--no-tests", "fail", "--retries", "0", "-E", "test(/^releases::/)"]);
    let status = nextest.status().context("cannot start cargo nextest")?;
    ensure!(status.success(), "lab tests with the programs of {} failed: see nextest's messages above", release.commit);
    Ok(())
}

/// Returns the directory of the programs. The build shares today's intermediate files, so that it compiles only the release's own crates.
fn build(workspace: &Workspace, release: &Release) -> Result<PathBuf> {
    let (source, programs) = (release.source(), release.dir.join("debug"));
    if PROGRAMS.iter().all(|program| programs.join(program).is_file()) {
        return Ok(programs);
    }
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest).with_context(|| format!("cannot read {}", manifest.display()))?;
    fs::write(&manifest, with_commit(&text, &release.commit)?).with_context(|| format!("cannot write {}", manifest.display()))?;
    // With an example among the targets, dependencies get the same features as in today's build of the tests.
    let examples = source.join("xtask/examples");
    fs::create_dir_all(&examples)
        .and_then(|()| fs::write(examples.join("empty.rs"), "//! Empty.\nfn main() {}\n"))
        .with_context(|| format!("cannot write to {}", examples.display()))?;

    let mut cargo = workspace.cargo();
    cargo.current_dir(&source).env("CARGO_TARGET_DIR", &release.dir).env("CARGO_BUILD_BUILD_DIR", workspace.target());
    cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    cargo.args(["build", "--workspace", "--example", "empty"]).args(PROGRAMS.iter().flat_map(|program| ["--bin", program]));
    let status = cargo.status().context("cannot start cargo")?;
    ensure!(status.success(), "cannot build the programs of {}: see cargo's messages above", release.commit);
    Ok(programs)
}

/// Appends `+COMMIT` to the workspace's version. Cargo would otherwise confuse a crate with today's of the same name, path and version.
fn with_commit(manifest: &str, commit: &str) -> Result<String> {
    let (before, rest) = manifest.split_once("\nversion = \"").context("the release's Cargo.toml has no version")?;
    let (version, after) = rest.split_once('"').context("the release's Cargo.toml has an invalid version")?;
    let version = version.split_once('+').map_or(version, |(version, _)| version);
    Ok(format!("{before}\nversion = \"{version}+{commit}\"{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_names_the_commit_once() {
        let marked = with_commit("[workspace.package]\nversion = \"0.1.0\"\nrust-version = \"1.95\"\n", "abc").unwrap();
        assert_eq!(marked, "[workspace.package]\nversion = \"0.1.0+abc\"\nrust-version = \"1.95\"\n");
        assert_eq!(with_commit(&marked, "abc").unwrap(), marked);
    }
}
