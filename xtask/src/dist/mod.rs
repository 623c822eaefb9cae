//! `cargo xtask dist`: the Debian package `mosix` and a tarball of the same files, and the package `mosix-bench`, in `target/dist/`, where cargo puts
//! the programs, too.
//!
//! 1. build the programs, the manual and the completions (cargo profile `dist`);
//! 2. [`tree`]: lay all files out as they are installed;
//! 3. [`package`]: compute the dependencies and pack;
//! 4. [`check`]: unpack the packages and examine them.
//!
//! What is not generated, such as the maintainer scripts and the systemd unit, is in `packaging/`.

mod check;
mod config_manual;
mod notices;
mod package;
#[cfg(test)]
mod scripts;
mod tree;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::setup;
use crate::workspace::Workspace;

/// Examples that write the manuals of the two packages.
const GENERATORS: [&str; 2] = ["manual", "bench-manual"];

/// Arguments of `cargo xtask dist`.
#[derive(Debug, Args)]
pub(crate) struct Dist {
    /// Build nothing; examine the packages that are there
    #[arg(long)]
    check: bool,
    /// Cargo profile of the programs
    #[arg(long, default_value = "dist")]
    profile: String,
}

impl Dist {
    /// A build with this profile.
    pub(crate) fn with_profile(profile: &str) -> Self {
        Self { check: false, profile: profile.to_owned() }
    }
}

/// Builds, packs and checks.
pub(crate) fn run(workspace: &Workspace, dist: &Dist) -> Result<ExitCode> {
    setup::ensure(workspace, setup::Scope::Package)?;
    let out = workspace.target().join("dist");
    if !dist.check {
        let version = package::version(workspace)?;
        let programs = build(workspace, &dist.profile, &version)?;
        let manual = programs.join("manual");
        let bench_manual = programs.join("bench-manual");
        for (generator, out) in GENERATORS.into_iter().zip([&manual, &bench_manual]) {
            // Pages of commands that are no more would be installed, too.
            let _ = fs::remove_dir_all(out);
            let mut generator = workspace.command(programs.join("examples").join(generator));
            if !generator.arg(out).status().context("cannot start the generator of the manual")?.success() {
                bail!("the manual could not be written");
            }
        }
        let criu = setup::patched_criu(workspace)?;
        let (tree, bench) = (out.join("package"), out.join("bench"));
        tree::lay_out(workspace, &tree, &tree::Made { programs: &programs, manual: &manual, criu: &criu, version: &version })?;
        tree::lay_out_bench(workspace, &bench, &programs, &bench_manual, &version)?;
        package::pack(workspace, &tree, &bench, &version, &criu.source, &out)?;
    }
    check::run(workspace, &out)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the folder of the programs.
fn build(workspace: &Workspace, profile: &str, version: &package::Version) -> Result<PathBuf> {
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--profile", profile, "--bins"]).env("MOSIX_PACKAGE_VERSION", &version.number);
    setup::sysroot::apply(workspace, &mut cargo)?;
    for generator in GENERATORS {
        cargo.args(["--example", generator]);
    }
    for package in tree::PACKAGES.iter().chain(&tree::BENCH_PACKAGES) {
        cargo.args(["--package", package]);
    }
    if !cargo.status().context("cannot start cargo")?.success() {
        bail!("the programs could not be built; cargo's messages above say why");
    }
    // The only profile whose folder has another name.
    let folder = workspace.target().join(if profile == "dev" { "debug" } else { profile });
    fs::canonicalize(&folder).with_context(|| format!("cargo left no {}", folder.display()))
}
