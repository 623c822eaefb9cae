//! `mosixctl build-criu`: builds the patched CRIU in a temporary directory, and installs it where `mosixd` looks first.

mod supervisor;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, ValueHint};
use mosix_api::format::clean;
use mosix_criu_build::PATCHES;
use mosix_criu_build::source::{self, Source};
use mosix_criu_build::steplog::StepLog;
use mosix_criu_build::tools::{self, Tool};
use mosix_sys::modes;
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access, geteuid};
use tempfile::TempDir;

use crate::output::Output;
use supervisor::{Interruptible, Interruption};

/// `/tmp` is more often small, or mounted with `noexec`.
const DEFAULT_TMPDIR: &str = "/var/tmp";

/// A failure with less free space than this may be due to a full disk. apt and gcc delete their partial files, so some space is left.
const LOW_SPACE_MIB: u64 = 200;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// CRIU's source, Debian's criu_VERSION.orig.tar.xz [default: $MOSIX_CRIU_TARBALL, else downloaded with apt]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    tarball: Option<PathBuf>,
    /// Keep the build directory, which has the whole log
    #[arg(long)]
    keep: bool,
}

pub(crate) fn execute(options: &Options, output: Output) -> Result<()> {
    let given = match &options.tarball {
        Some(path) => Some(Source::read(path)?),
        None => Source::from_environment()?,
    };
    let destination = mosix_config::private_criu().context("cannot find the directory of mosixctl: mount /proc")?;
    expect_writable(&destination)?;
    // Before signals are caught: there is nothing to remove yet, and dpkg must not be killed.
    provide_tools(output)?;

    let interruption = Interruption::catch().context("cannot watch signals")?;
    let installed = build_and_install(given, &destination, options.keep, &interruption, output);
    let version = installed.inspect_err(|_| interruption.exit_if_signalled())?;
    output.print(
        &mosix_api::output::CriuBuilt {
            path: destination.to_string_lossy().into_owned(),
            version: version.to_string(),
            patches: PATCHES.len(),
        },
        || {
            let (patches, path) = (PATCHES.len(), destination.display());
            format!("installed CRIU {version} with {patches} patches as {path}\nIf mosixd is running, run `mosixctl renew`.\n")
        },
    )
}

/// Fails before the build if the installation would fail after it.
fn expect_writable(destination: &Path) -> Result<()> {
    let dir = destination.ancestors().skip(1).find(|dir| dir.exists()).unwrap_or(destination);
    let remedy = if geteuid().is_root() { "make it writable" } else { "use sudo" };
    access(dir, AccessFlags::W_OK)
        .map_err(|errno| anyhow!("cannot install {}: {}: {}; {remedy}", destination.display(), dir.display(), errno.desc()))
}

fn provide_tools(output: Output) -> Result<()> {
    let has_apt = tools::has_program("apt-get");
    let mut missing = tools::missing();
    if !missing.is_empty() && has_apt && geteuid().is_root() {
        let packages: Vec<&str> = missing.iter().map(|tool| tool.package).collect();
        output.progress(&format!("installing {}", packages.join(" ")));
        // The check below decides: `update` fails if one of several sources does.
        apt_get(&["update"])?;
        apt_get(&[&["install", "-o", "DPkg::Lock::Timeout=300", "--yes", "--no-install-recommends"], packages.as_slice()].concat())?;
        missing = tools::missing();
    }
    ensure!(missing.is_empty(), "{}", describe_missing(&missing, has_apt));
    Ok(())
}

/// Shows apt's messages on standard error, and ignores its exit status.
fn apt_get(arguments: &[&str]) -> Result<()> {
    let mut apt = Command::new("apt-get");
    apt.args(arguments).env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null()).stdout(io::stderr());
    apt.status().map(drop).context("cannot run apt-get")
}

fn describe_missing(missing: &[Tool], has_apt: bool) -> String {
    let files: Vec<&str> = missing.iter().map(|tool| tool.file).collect();
    let packages: Vec<&str> = missing.iter().map(|tool| tool.package).collect();
    let (files, packages) = (files.join(", "), packages.join(" "));
    if has_apt {
        format!("cannot build CRIU without {files}; run as root: apt-get install {packages}")
    } else {
        format!("cannot build CRIU without {files}; install the equivalents of Debian's {packages}, or copy the CRIU of another node")
    }
}

/// Returns CRIU's version. The build directory is gone on return, unless `keep`.
fn build_and_install(
    given: Option<Source>,
    destination: &Path,
    keep: bool,
    interruption: &Interruption,
    output: Output,
) -> Result<&'static str> {
    let scratch = create_scratch(keep)?;
    let dir = scratch.path();
    if keep {
        output.progress(&format!("building in {}", dir.display()));
    }
    let mut log = StepLog::create(dir, "build").map_err(|error| with_space_advice(error, dir))?;
    log.supervise(Interruptible::new(interruption.clone(), dir, output));
    let built = build(given, dir, &mut log);
    ensure!(interruption.signal().is_none(), "interrupted");
    let (version, program) = built.map_err(|error| {
        log.tail().lines().for_each(|line| eprintln!("{}", clean(line)));
        with_space_advice(error, dir)
    })?;
    install(&program, destination)?;
    Ok(version)
}

fn create_scratch(keep: bool) -> Result<TempDir> {
    let parent = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()).map_or_else(|| PathBuf::from(DEFAULT_TMPDIR), PathBuf::from);
    let refusal = |cause: &str| anyhow!("cannot build in {}: {cause}; set TMPDIR to another directory", parent.display());
    // The build runs a program that it has compiled.
    if statvfs(&parent).is_ok_and(|found| found.flags().contains(FsFlags::ST_NOEXEC)) {
        return Err(refusal("mounted with noexec"));
    }
    let mut builder = tempfile::Builder::new();
    builder.prefix("mosix-criu-").permissions(Permissions::from_mode(0o700)).disable_cleanup(keep);
    builder.tempdir_in(&parent).map_err(|error| refusal(&error.to_string()))
}

/// Returns CRIU's version and the program.
fn build(given: Option<Source>, dir: &Path, log: &mut StepLog) -> Result<(&'static str, PathBuf)> {
    let source = match given {
        Some(source) => source,
        None => Source::download(dir, log).map_err(|error| anyhow!("{error:#}; {}, and pass it with --tarball", source::advice()))?,
    };
    match mosix_criu_build::build(&source, &dir.join("src"), log) {
        Ok(program) => Ok((source.version, program)),
        Err(error) => bail!("cannot build CRIU: {error:#}; the end of the log is above, and --keep keeps all of it"),
    }
}

fn with_space_advice(error: anyhow::Error, dir: &Path) -> anyhow::Error {
    match statvfs(dir).map(|found| found.blocks_available().saturating_mul(found.fragment_size()) >> 20) {
        Ok(free_mib) if free_mib < LOW_SPACE_MIB => {
            let parent = dir.parent().unwrap_or(dir).display();
            anyhow!("{parent} has only {free_mib} MiB free: make room, or set TMPDIR to another directory ({error:#})")
        }
        _ => error,
    }
}

/// A failure also removes the directories that were created for the program.
fn install(program: &Path, destination: &Path) -> Result<()> {
    let dir = destination.parent().unwrap_or(destination);
    let created: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    modes::create_public_dirs(dir)
        .with_context(|| format!("cannot create {}", dir.display()))
        .and_then(|()| mosix_criu_build::install(program, destination))
        .inspect_err(|_| created.iter().for_each(|dir| drop(fs::remove_dir(dir))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_tools_are_named_with_their_remedy() {
        let missing: Vec<Tool> = tools::TOOLS.iter().copied().filter(|tool| ["libnet.a", "xz"].contains(&tool.file)).collect();
        let with_apt = describe_missing(&missing, true);
        assert_eq!(with_apt, "cannot build CRIU without libnet.a, xz; run as root: apt-get install libnet1-dev xz-utils");
        let without_apt = describe_missing(&missing, false);
        assert!(without_apt.contains("libnet1-dev xz-utils") && !without_apt.contains("apt-get"), "{without_apt}");
    }

    #[test]
    fn directories_are_created_only_for_an_installed_program() {
        let prefix = tempfile::tempdir().unwrap();
        let (program, destination) = (prefix.path().join("built"), prefix.path().join("lib/mosix/criu"));
        expect_writable(&destination).unwrap();
        assert!(install(&program, &destination).is_err());
        assert_eq!(fs::read_dir(prefix.path()).unwrap().count(), 0);

        fs::write(&program, "program").unwrap();
        install(&program, &destination).unwrap();
        assert_eq!(fs::read_to_string(&destination).unwrap(), "program");
    }
}
