//! Builds CRIU with our patches, for `mosixctl build-criu` and `cargo xtask setup`.
//!
//! A caller provides the [`tools`], gets the [`source`], and calls [`build`] and [`install`]. The patches are embedded, so no checkout is
//! needed. xtask's other steps use [`steplog`] and [`private_apt`], too.

pub mod private_apt;
pub mod source;
pub mod steplog;
pub mod tools;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use source::Source;
use steplog::{StepLog, output_of};

/// Names and texts of the patches, in order; `migrate/criu/patches/README.md` explains them.
pub const PATCHES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/patches.rs"));

/// TLS between nodes is the daemon's duty, so CRIU is built without its own: one library less for each start of it. Debug information
/// would only lengthen the build.
pub const MAKE_ARGS: &[&str] = &["criu", "NO_GNUTLS=1", "USERCFLAGS=-g0"];

/// Everything that the result depends on.
pub fn recipe() -> String {
    format!("{:?} {MAKE_ARGS:?} {:?} {PATCHES:?}", source::PINNED, tools::packages())
}

/// Builds in the absolute path `dir`, which is emptied first and which the caller removes. Returns the program's path in it.
///
/// # Errors
/// The command that has failed; its output is in `log`.
pub fn build(source: &Source, dir: &Path, log: &mut StepLog) -> Result<PathBuf> {
    let tree = unpack_patched(source, dir, log)?;
    log.stage("compiling CRIU, which takes a minute or two");
    make(&tree, source.version, log)?;
    let program = tree.join("criu/criu");
    let version = output_of(Command::new(&program).arg("--version"))?;
    ensure!(version.lines().any(|line| line.starts_with("Patches:")), "{} --version names no patches", program.display());
    Ok(program)
}

/// Unpacks the source in the absolute path `dir`, which is emptied first, and applies the patches. Returns the top of the source tree.
///
/// # Errors
/// As [`build`].
pub fn unpack_patched(source: &Source, dir: &Path, log: &mut StepLog) -> Result<PathBuf> {
    log.stage(&format!("unpacking CRIU {} and applying {} patches", source.version, PATCHES.len()));
    let tree = source.unpack(dir, log)?;
    for (name, text) in PATCHES {
        let file = dir.join(name);
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        let mut patch = Command::new("patch");
        patch.args(["--strip=1", "--batch", "--forward", "--no-backup-if-mismatch"]);
        log.run(patch.arg("--directory").arg(&tree).arg("--input").arg(&file)).with_context(|| format!("cannot apply {name}"))?;
    }
    Ok(tree)
}

fn make(tree: &Path, version: &str, log: &mut StepLog) -> Result<()> {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    // Not the MAKEFLAGS of a `make` around the caller.
    let mut make = Command::new("make");
    make.env_remove("MAKEFLAGS").arg("-C").arg(tree).arg(format!("-j{jobs}")).args(MAKE_ARGS);
    // CRIU marks its cache of kernel features with the time of its build and drops one with another mark. The builds of a release share
    // theirs, whose layout is the same.
    make.env("SOURCE_DATE_EPOCH", cache_mark(version).to_string());
    log.run(&mut make)
}

/// A number for each release, which CRIU takes for a time in seconds.
fn cache_mark(version: &str) -> u32 {
    let digits = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0)).fold(0, |sum, part| sum * 100 + part);
    1_000_000_000 + digits
}

/// Replaces `destination`, whose directory must exist, atomically with a copy of `program`. A running CRIU keeps its file.
///
/// # Errors
/// The copy has failed; the directory is then unchanged.
pub fn install(program: &Path, destination: &Path) -> Result<()> {
    let fresh = destination.with_extension(format!("new-{}", std::process::id()));
    let replace = || -> io::Result<()> {
        fs::copy(program, &fresh)?;
        fs::set_permissions(&fresh, Permissions::from_mode(0o755))?;
        // Some file systems report a full disk only here, and a crash must not leave an empty program.
        File::open(&fresh)?.sync_all()?;
        fs::rename(&fresh, destination)
    };
    replace().inspect_err(|_| drop(fs::remove_file(&fresh))).with_context(|| format!("cannot install {}", destination.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patches_are_embedded_in_order() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../criu/patches");
        assert_eq!(PATCHES[0].0, "0001-features.patch");
        assert!(PATCHES.is_sorted());
        for (name, text) in PATCHES {
            assert_eq!(fs::read_to_string(dir.join(name)).unwrap(), *text, "{name}");
        }
    }

    #[test]
    fn releases_do_not_share_a_cache() {
        assert_ne!(cache_mark("4.2.1"), cache_mark("4.1.1"));
    }

    #[test]
    fn a_program_in_use_is_replaced_and_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let (built, destination) = (dir.path().join("built"), dir.path().join("criu"));
        fs::write(&built, "new").unwrap();
        fs::write(&destination, "old").unwrap();
        let in_use = File::open(&destination).unwrap();
        install(&built, &destination).unwrap();
        assert_eq!(io::read_to_string(in_use).unwrap(), "old");
        assert_eq!(fs::read_to_string(&destination).unwrap(), "new");
        assert_eq!(fs::metadata(&destination).unwrap().permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn a_failed_installation_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (old, occupied) = (dir.path().join("criu"), dir.path().join("directory"));
        fs::write(&old, "old").unwrap();
        fs::create_dir(&occupied).unwrap();
        assert!(install(&dir.path().join("absent"), &old).is_err());
        assert!(install(&old, &occupied).is_err());
        assert_eq!(fs::read_to_string(&old).unwrap(), "old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
