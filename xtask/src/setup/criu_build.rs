//! Building CRIU from source, with our patches and, if asked for, without.
//!
//! One source tree serves both: the plain program is built first, then the patches are applied and only what they touch is compiled again.
//! The source is the original tarball of a newer Debian suite (see [`super::criu_source`]), pinned by hash.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use super::criu_source::{self, Source};
use super::marker::hex;
use super::packages;
use crate::steplog::StepLog;
use crate::workspace::Workspace;

/// The patches in order, with their text; `migrate/criu/patches/README.md` explains them.
pub(super) const PATCHES: &[(&str, &str)] = &[
    ("0001-features.patch", include_str!("../../../migrate/criu/patches/0001-features.patch")),
    ("0002-kerndat.patch", include_str!("../../../migrate/criu/patches/0002-kerndat.patch")),
    ("0003-no-breakpoints.patch", include_str!("../../../migrate/criu/patches/0003-no-breakpoints.patch")),
    ("0004-rlimits.patch", include_str!("../../../migrate/criu/patches/0004-rlimits.patch")),
    ("0005-skeleton.patch", include_str!("../../../migrate/criu/patches/0005-skeleton.patch")),
    ("0006-trust.patch", include_str!("../../../migrate/criu/patches/0006-trust.patch")),
    ("0007-smaps.patch", include_str!("../../../migrate/criu/patches/0007-smaps.patch")),
    ("0008-premem.patch", include_str!("../../../migrate/criu/patches/0008-premem.patch")),
    ("0009-shared.patch", include_str!("../../../migrate/criu/patches/0009-shared.patch")),
    ("0010-zombies.patch", include_str!("../../../migrate/criu/patches/0010-zombies.patch")),
    ("0011-cow.patch", include_str!("../../../migrate/criu/patches/0011-cow.patch")),
    ("0012-cont.patch", include_str!("../../../migrate/criu/patches/0012-cont.patch")),
    ("0013-timers.patch", include_str!("../../../migrate/criu/patches/0013-timers.patch")),
    ("0014-ttin.patch", include_str!("../../../migrate/criu/patches/0014-ttin.patch")),
    ("0015-timerfd.patch", include_str!("../../../migrate/criu/patches/0015-timerfd.patch")),
    ("0016-joined.patch", include_str!("../../../migrate/criu/patches/0016-joined.patch")),
    ("0017-owners.patch", include_str!("../../../migrate/criu/patches/0017-owners.patch")),
    ("0018-threads.patch", include_str!("../../../migrate/criu/patches/0018-threads.patch")),
    ("0019-ended.patch", include_str!("../../../migrate/criu/patches/0019-ended.patch")),
    ("0020-sockets.patch", include_str!("../../../migrate/criu/patches/0020-sockets.patch")),
    ("0021-guards.patch", include_str!("../../../migrate/criu/patches/0021-guards.patch")),
    ("0022-elapsed.patch", include_str!("../../../migrate/criu/patches/0022-elapsed.patch")),
    ("0023-folders.patch", include_str!("../../../migrate/criu/patches/0023-folders.patch")),
    ("0024-filter.patch", include_str!("../../../migrate/criu/patches/0024-filter.patch")),
    ("0025-failed.patch", include_str!("../../../migrate/criu/patches/0025-failed.patch")),
    ("0026-sparse.patch", include_str!("../../../migrate/criu/patches/0026-sparse.patch")),
    ("0027-orphans.patch", include_str!("../../../migrate/criu/patches/0027-orphans.patch")),
    ("0028-uring.patch", include_str!("../../../migrate/criu/patches/0028-uring.patch")),
    ("0029-detach.patch", include_str!("../../../migrate/criu/patches/0029-detach.patch")),
    ("0030-personality.patch", include_str!("../../../migrate/criu/patches/0030-personality.patch")),
    ("0031-oneshot.patch", include_str!("../../../migrate/criu/patches/0031-oneshot.patch")),
    ("0032-pty.patch", include_str!("../../../migrate/criu/patches/0032-pty.patch")),
    ("0033-packets.patch", include_str!("../../../migrate/criu/patches/0033-packets.patch")),
    ("0034-options.patch", include_str!("../../../migrate/criu/patches/0034-options.patch")),
    ("0035-resets.patch", include_str!("../../../migrate/criu/patches/0035-resets.patch")),
    ("0036-daemons.patch", include_str!("../../../migrate/criu/patches/0036-daemons.patch")),
    ("0037-stop.patch", include_str!("../../../migrate/criu/patches/0037-stop.patch")),
    ("0038-ctty.patch", include_str!("../../../migrate/criu/patches/0038-ctty.patch")),
    ("0039-padding.patch", include_str!("../../../migrate/criu/patches/0039-padding.patch")),
    ("0040-static.patch", include_str!("../../../migrate/criu/patches/0040-static.patch")),
    ("0041-lazy.patch", include_str!("../../../migrate/criu/patches/0041-lazy.patch")),
    ("0042-zombie-ids.patch", include_str!("../../../migrate/criu/patches/0042-zombie-ids.patch")),
    ("0043-dispatch.patch", include_str!("../../../migrate/criu/patches/0043-dispatch.patch")),
    ("0044-pty-owner.patch", include_str!("../../../migrate/criu/patches/0044-pty-owner.patch")),
    ("0045-squash.patch", include_str!("../../../migrate/criu/patches/0045-squash.patch")),
    ("0046-mapped-locks.patch", include_str!("../../../migrate/criu/patches/0046-mapped-locks.patch")),
    ("0047-mdwe.patch", include_str!("../../../migrate/criu/patches/0047-mdwe.patch")),
    ("0048-ipc-owners.patch", include_str!("../../../migrate/criu/patches/0048-ipc-owners.patch")),
    ("0049-own-proc.patch", include_str!("../../../migrate/criu/patches/0049-own-proc.patch")),
    ("0050-container.patch", include_str!("../../../migrate/criu/patches/0050-container.patch")),
    ("0051-polled-ring.patch", include_str!("../../../migrate/criu/patches/0051-polled-ring.patch")),
    ("0052-untraced-root.patch", include_str!("../../../migrate/criu/patches/0052-untraced-root.patch")),
];

/// What `make criu` needs; measured by watching which programs and libraries a build uses.
const BUILD_PACKAGES: &[&str] = &[
    "gcc",
    "libbsd-dev",
    "libc6-dev",
    "libcap-dev",
    "libnet1-dev",
    "libnftables-dev",
    "libnl-3-dev",
    "libprotobuf-c-dev",
    "libprotobuf-dev",
    "make",
    "patch",
    "pkgconf",
    "protobuf-c-compiler",
    "protobuf-compiler",
    "tar",
    "uuid-dev",
    "xz-utils",
];

/// TLS between nodes is the daemon's duty, so CRIU is built without its own: one library less for each start of it. Debug information
/// would only lengthen the build.
pub(super) const MAKE_ARGS: &[&str] = &["criu", "NO_GNUTLS=1", "USERCFLAGS=-g0"];

/// Beside the patched program: hash of the recipe that made it.
pub(super) const RECIPE_FILE: &str = "recipe";

/// What was built.
pub(super) struct Built {
    /// With our patches, or why not.
    pub(super) patched: Result<PathBuf>,
    /// Without, if that was asked for.
    pub(super) plain: Option<PathBuf>,
}

/// Everything that the result depends on.
pub(super) fn recipe() -> String {
    format!("{:?} {MAKE_ARGS:?} {BUILD_PACKAGES:?} {PATCHES:?}", criu_source::PINNED)
}

fn recipe_hash() -> String {
    hex(&Sha256::digest(recipe().as_bytes()))
}

/// Whether `link` leads to a program that was built by this recipe.
pub(super) fn is_current(workspace: &Workspace, link: &Path) -> bool {
    let made_by = || -> Option<String> {
        let program = fs::canonicalize(link).ok()?;
        let inside = program.starts_with(fs::canonicalize(workspace.tools()).ok()?);
        inside.then(|| fs::read_to_string(program.with_file_name(RECIPE_FILE)).ok())?
    };
    made_by().is_some_and(|found| found.trim() == recipe_hash())
}

/// Builds the patched program, and the plain one too if `with_plain`.
///
/// # Errors
/// What is missing or failed; programs of an earlier build stay.
pub(super) fn build(workspace: &Workspace, log: &mut StepLog, with_plain: bool) -> Result<Built> {
    packages::install(workspace, log, BUILD_PACKAGES)?;
    let source = criu_source::fetch(workspace, log)?;
    let tree = unpack(workspace, log, &source)?;
    let plain = if with_plain { Some(build_plain(workspace, log, &tree, source.version)?) } else { None };
    let patched = build_patched(workspace, log, &tree, source.version);
    let sources = sources(workspace);
    fs::remove_dir_all(&sources).with_context(|| format!("cannot remove {}", sources.display()))?;
    Ok(Built { patched, plain })
}

fn build_plain(workspace: &Workspace, log: &mut StepLog, tree: &Path, version: &str) -> Result<PathBuf> {
    make(workspace, log, tree, version)?;
    let program = programs(workspace, version).join("criu-plain");
    install_program(&tree.join("criu/criu"), &program)?;
    Ok(program)
}

fn build_patched(workspace: &Workspace, log: &mut StepLog, tree: &Path, version: &str) -> Result<PathBuf> {
    apply_patches(workspace, log, tree)?;
    make(workspace, log, tree, version)?;
    let program = programs(workspace, version).join("criu");
    install_program(&tree.join("criu/criu"), &program)?;
    fs::write(program.with_file_name(RECIPE_FILE), recipe_hash() + "\n").context("cannot write the recipe's hash")?;
    Ok(program)
}

fn programs(workspace: &Workspace, version: &str) -> PathBuf {
    workspace.tools().join(format!("criu-{version}/sbin"))
}

fn sources(workspace: &Workspace) -> PathBuf {
    workspace.tools().join("src")
}

fn unpack(workspace: &Workspace, log: &mut StepLog, source: &Source) -> Result<PathBuf> {
    let sources = sources(workspace);
    let _ = fs::remove_dir_all(&sources);
    fs::create_dir_all(&sources).with_context(|| format!("cannot make the folder {}", sources.display()))?;
    log.run(workspace.command("tar").arg("--extract").arg("--file").arg(&source.tarball).arg("--directory").arg(&sources))?;
    Ok(sources.join(format!("criu-{}", source.version)))
}

fn apply_patches(workspace: &Workspace, log: &mut StepLog, tree: &Path) -> Result<()> {
    for (name, _) in PATCHES {
        let file = workspace.root().join("migrate/criu/patches").join(name);
        let mut patch: Command = workspace.command("patch");
        patch.args(["--strip=1", "--batch", "--forward", "--no-backup-if-mismatch"]);
        log.run(patch.arg("--directory").arg(tree).arg("--input").arg(&file)).with_context(|| format!("cannot apply {name}"))?;
    }
    Ok(())
}

fn make(workspace: &Workspace, log: &mut StepLog, tree: &Path, version: &str) -> Result<()> {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    // Not the MAKEFLAGS of a `make` around cargo.
    let mut make = workspace.command("make");
    make.env_remove("MAKEFLAGS").arg("-C").arg(tree).arg(format!("-j{jobs}")).args(MAKE_ARGS);
    // CRIU marks its cache of kernel features with the time of its build and drops one with another mark: the patched and the plain build
    // of a release share theirs, whose layout is the same.
    make.env("SOURCE_DATE_EPOCH", cache_mark(version).to_string());
    log.run(&mut make)
}

/// A number for each release, which CRIU takes for a time in seconds.
fn cache_mark(version: &str) -> u32 {
    let digits = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0)).fold(0, |sum, part| sum * 100 + part);
    1_000_000_000 + digits
}

/// Copies beside and renames, so that a CRIU in use is replaced whole.
fn install_program(from: &Path, to: &Path) -> Result<()> {
    let dir = to.parent().context("the program's path has no folder")?;
    fs::create_dir_all(dir).with_context(|| format!("cannot make the folder {}", dir.display()))?;
    let fresh = to.with_extension("new");
    fs::copy(from, &fresh).with_context(|| format!("cannot copy {} to {}", from.display(), fresh.display()))?;
    fs::rename(&fresh, to).with_context(|| format!("cannot rename {} to {}", fresh.display(), to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_patches_of_the_folder_are_applied() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../migrate/criu/patches");
        let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut there: Vec<String> = names.filter(|name| name.ends_with(".patch")).collect();
        there.sort();
        let listed: Vec<&str> = PATCHES.iter().map(|(name, _)| *name).collect();
        assert_eq!(there, listed);
    }

    #[test]
    fn a_program_without_the_hash_of_this_recipe_is_built_again() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::at(dir.path());
        let program = workspace.tools().join("criu-9/sbin/criu");
        let made = dir.path().join("made");
        fs::write(&made, "program").unwrap();
        install_program(&made, &program).unwrap();
        assert!(!is_current(&workspace, &program));
        fs::write(program.with_file_name(RECIPE_FILE), "old").unwrap();
        assert!(!is_current(&workspace, &program));
        fs::write(program.with_file_name(RECIPE_FILE), recipe_hash()).unwrap();
        assert!(is_current(&workspace, &program));
        assert!(!is_current(&workspace, Path::new("/bin/true")));
    }

    #[test]
    fn releases_do_not_share_a_cache() {
        assert_ne!(cache_mark("4.2.1"), cache_mark("4.1.1"));
    }
}
