//! Builds a release's programs, and runs `tests/system/releases.rs` with them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::Release;
use crate::selection::SYSTEM;
use crate::test::own_session;
use crate::workspace::Workspace;

const PROGRAMS: [&str; 4] = ["mosixd", "mosix-shim", "mosix-agent", "mosixctl"];

pub(super) fn test(workspace: &Workspace, release: &Release) -> Result<()> {
    let programs = build(workspace, release)?;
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
