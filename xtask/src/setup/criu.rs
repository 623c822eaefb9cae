//! CRIU with our patches, which freezes and restores processes. [`mosix_criu_build`] builds it, and `.tools/bin/criu` leads to it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_criu_build::source::{self, PINNED, Source, TARBALL_VARIABLE};
use mosix_criu_build::{MAKE_ARGS, PATCHES, tools};
use sha2::{Digest, Sha256};

use super::marker::hex;
use super::packages;
use super::{State, Step};
use crate::steplog::{StepLog, output_of};
use crate::workspace::Workspace;

/// Beside the program: hash of the recipe that made it.
const RECIPE_FILE: &str = "recipe";

/// The build with our patches, and what its licence wants to go with it.
pub(crate) struct PatchedCriu {
    /// The program.
    pub(crate) program: PathBuf,
    /// The original source, as an archive.
    pub(crate) source: PathBuf,
    version: &'static str,
}

impl PatchedCriu {
    /// Says where it is from.
    pub(crate) fn origin(&self) -> String {
        format!(
            "/usr/lib/mosix/criu is CRIU {0} (https://criu.org) with the patches in this folder.\n\
             Its source is Debian's criu_{0}.orig.tar.xz, which is distributed beside this package;\n\
             from Debian: apt-get source --download-only criu={0}-1\n\
             Apply the patches in order with `patch -p1`, then run: make {1}\n\
             It is linked statically with the build system's glibc and libnl (LGPL-2.1), and libprotobuf-c,\n\
             libnet and libuuid (BSD). Their sources: apt-get source glibc libnl3 protobuf-c libnet util-linux\n",
            self.version,
            MAKE_ARGS.join(" ")
        )
    }
}

/// The patched CRIU, which set-up has made.
///
/// # Errors
/// If its source is not to be had.
pub(crate) fn patched(workspace: &Workspace) -> Result<PatchedCriu> {
    let mut log = StepLog::create(&workspace.setup_log_dir(), "criu-source")?;
    let source = fetch_source(workspace, &mut log)?;
    Ok(PatchedCriu { program: workspace.tools_bin().join("criu"), source: source.tarball, version: source.version })
}

/// The tarball that the environment names, else one that was downloaded earlier, else the best of the mirror.
pub(crate) fn fetch_source(workspace: &Workspace, log: &mut StepLog) -> Result<Source> {
    Source::from_environment()?.map_or_else(|| Source::download(&workspace.tools(), log), Ok)
}

/// The step.
pub(super) struct Criu {
    /// It runs on this machine, and is not only packed.
    pub(super) runs_here: bool,
}

impl Step for Criu {
    fn name(&self) -> &'static str {
        "CRIU"
    }

    fn log_name(&self) -> &'static str {
        "criu"
    }

    fn plan(&self) -> String {
        "building it from source (a minute or two)".into()
    }

    fn advice(&self) -> String {
        format!("look into the log; if the download has failed, {}, and name it in {TARBALL_VARIABLE}", source::advice())
    }

    fn recipe(&self) -> String {
        mosix_criu_build::recipe()
    }

    fn products(&self) -> Vec<String> {
        let built = ["criu", RECIPE_FILE].into_iter().flat_map(|name| PINNED.map(|(version, _)| format!("criu-{version}/sbin/{name}")));
        std::iter::once("bin/criu".to_owned()).chain(built).collect()
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        let program = workspace.tools_bin().join("criu");
        if !is_current(workspace, &program) {
            return Ok(State::Missing("the build with our patches is absent or old".into()));
        }
        let patches = format!("with {} patches", PATCHES.len());
        if !self.runs_here {
            return Ok(State::Ready(patches));
        }
        Ok(match works(workspace, &program) {
            Ok(version) => State::Ready(format!("{version} {patches}; `criu check` passes")),
            Err(why) => State::Missing(format!("{why:#}")),
        })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        packages::install(workspace, log, &tools::packages())?;
        let source = fetch_source(workspace, log)?;
        let scratch = workspace.tools().join("src");
        let built = mosix_criu_build::build(&source, &scratch, log)?;
        let dir = workspace.tools().join(format!("criu-{}/sbin", source.version));
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        mosix_criu_build::install(&built, &dir.join("criu"))?;
        fs::write(dir.join(RECIPE_FILE), recipe_hash() + "\n").context("cannot write the recipe's hash")?;
        fs::remove_dir_all(&scratch).with_context(|| format!("cannot remove {}", scratch.display()))?;
        link(&workspace.tools_bin().join("criu"), &dir.join("criu"))
    }
}

fn recipe_hash() -> String {
    hex(&Sha256::digest(mosix_criu_build::recipe().as_bytes()))
}

/// Whether `link` leads to a program that was built by this recipe.
fn is_current(workspace: &Workspace, link: &Path) -> bool {
    let made_by = || -> Option<String> {
        let program = fs::canonicalize(link).ok()?;
        let inside = program.starts_with(fs::canonicalize(workspace.tools()).ok()?);
        inside.then(|| fs::read_to_string(program.with_file_name(RECIPE_FILE)).ok())?
    };
    made_by().is_some_and(|found| found.trim() == recipe_hash())
}

/// The version of the CRIU at `program`, if it can be used on the running kernel.
fn works(workspace: &Workspace, program: &Path) -> Result<String> {
    let text = output_of(workspace.command(program).arg("--version"))?;
    let version = text.lines().find_map(|line| line.strip_prefix("Version:"));
    let version = version.with_context(|| format!("{} tells no version", program.display()))?;
    output_of(workspace.command(program).arg("check"))?;
    Ok(version.trim().to_owned())
}

/// Makes `link` point to `program`; relative if both are in the tools folder, so that the project can be moved.
fn link(link: &Path, program: &Path) -> Result<()> {
    let tools = link.parent().and_then(Path::parent);
    let target = match tools.and_then(|tools| program.strip_prefix(tools).ok()) {
        Some(inside) => Path::new("..").join(inside),
        None => program.to_path_buf(),
    };
    let fresh = link.with_extension("new");
    let _ = fs::remove_file(&fresh);
    symlink(&target, &fresh).with_context(|| format!("cannot link {}", fresh.display()))?;
    fs::rename(&fresh, link).with_context(|| format!("cannot rename {} to {}", fresh.display(), link.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_survives_a_move_of_the_project() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("a/.tools/bin");
        fs::create_dir_all(&bin).unwrap();
        let program = dir.path().join("a/.tools/criu-9/sbin/criu");
        let made = dir.path().join("made");
        fs::write(&made, "program").unwrap();
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        fs::copy(&made, &program).unwrap();
        link(&bin.join("criu"), &program).unwrap();
        link(&bin.join("criu"), &program).unwrap();
        fs::rename(dir.path().join("a"), dir.path().join("b")).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("b/.tools/bin/criu")).unwrap(), "program");
    }

    #[test]
    fn a_program_without_the_hash_of_this_recipe_is_built_again() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::at(dir.path());
        let program = workspace.tools().join("criu-9/sbin/criu");
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        fs::write(&program, "program").unwrap();
        assert!(!is_current(&workspace, &program));
        fs::write(program.with_file_name(RECIPE_FILE), "old").unwrap();
        assert!(!is_current(&workspace, &program));
        fs::write(program.with_file_name(RECIPE_FILE), recipe_hash()).unwrap();
        assert!(is_current(&workspace, &program));
        assert!(!is_current(&workspace, Path::new("/bin/true")));
    }

    #[test]
    fn a_program_that_is_no_criu_does_not_work() {
        let workspace = Workspace::at(Path::new("/"));
        assert!(works(&workspace, Path::new("/bin/true")).is_err());
        assert!(works(&workspace, Path::new("/nonexistent/criu")).is_err());
    }
}
