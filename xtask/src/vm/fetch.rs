//! Kernels and qemu, from Debian's packages; what was fetched is kept below the tools folder.
//!
//! Nothing is installed: packages are unpacked where they are used from. So this needs no root where package lists are loaded already.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use mosix_criu_build::private_apt::{Kind, PrivateApt};

use crate::setup::packages::missing;
use crate::steplog::{StepLog, output_of};
use crate::workspace::{Workspace, find_program};

/// A kernel to test on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Kernel {
    /// As users know it.
    pub(super) version: &'static str,
    /// Debian's suite that has it.
    suite: &'static str,
    /// Whether it has the features of Linux 6.8.
    pub(super) meets_floor: bool,
}

/// What Debian 12 and 13 run.
pub(super) const KERNELS: [Kernel; 2] =
    [Kernel { version: "6.1", suite: "bookworm", meets_floor: false }, Kernel { version: "6.12", suite: "trixie", meets_floor: true }];

const QEMU: &str = "qemu-system-x86_64";
const QEMU_PACKAGE: &str = "qemu-system-x86";

/// Starts qemu from where its packages were unpacked.
const START_QEMU: &str = r#"#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/../vm/qemu
LD_LIBRARY_PATH=$root/usr/lib/x86_64-linux-gnu:$root/lib/x86_64-linux-gnu
export LD_LIBRARY_PATH
exec "$root/usr/bin/qemu-system-x86_64" -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" -L "$root/usr/lib/ipxe/qemu" "$@"
"#;

/// The system's qemu, or the one of its packages, among the project's tools. It is not installed: the system may have other programs of qemu, of
/// a version that allows no older one beside it.
pub(super) fn qemu(workspace: &Workspace) -> Result<PathBuf> {
    let program = workspace.tools_bin().join(QEMU);
    if let Some(system) = find_program(QEMU, &workspace.tools()) {
        // Ours would be found before it.
        let _ = fs::remove_file(&program);
        return Ok(system);
    }
    let dir = folder(workspace)?;
    let root = dir.join("qemu");
    if !root.is_dir() {
        let mut log = StepLog::create(&workspace.setup_log_dir(), "vm-qemu")?;
        println!("vm: fetching qemu's packages ...");
        let unpacked = dir.join("qemu.new");
        let _ = fs::remove_dir_all(&unpacked);
        download_with_dependencies(workspace, &mut log, &dir.join("packages"), &unpacked)?;
        fs::rename(&unpacked, &root).context("cannot put qemu in its place")?;
    }
    fs::write(&program, START_QEMU).with_context(|| format!("cannot write {}", program.display()))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).with_context(|| format!("cannot change {}", program.display()))?;
    output_of(workspace.command(&program).arg("--version")).context("the qemu of the packages does not start")?;
    Ok(program)
}

fn folder(workspace: &Workspace) -> Result<PathBuf> {
    let dir = workspace.tools().join("vm");
    fs::create_dir_all(&dir).with_context(|| format!("cannot make the folder {}", dir.display()))?;
    Ok(dir)
}

/// qemu and what it needs beyond the system's packages, unpacked to `root`.
fn download_with_dependencies(workspace: &Workspace, log: &mut StepLog, cache: &Path, root: &Path) -> Result<()> {
    let archives = cache.join("archives");
    fs::create_dir_all(archives.join("partial")).with_context(|| format!("cannot make the folder {}", archives.display()))?;
    let mut apt = workspace.command("apt-get");
    apt.env("DEBIAN_FRONTEND", "noninteractive").args(["install", "--download-only", "--yes", "--no-install-recommends"]);
    // It changes nothing of the system, so it need not lock it, nor fit to what is installed.
    apt.args(["-o", "Debug::NoLocking=1", "-o", "Dir::State::status=/dev/null", "-o", "APT::Sandbox::User=root", "-o"]);
    log.run(apt.arg(format!("Dir::Cache={}", cache.display())).arg(QEMU_PACKAGE))?;
    fs::create_dir_all(root).with_context(|| format!("cannot make the folder {}", root.display()))?;
    let downloaded = packages_in(&archives)?;
    let name = |path: &Path| path.file_name().and_then(|name| Some(name.to_str()?.split_once('_')?.0.to_owned()));
    let names: Vec<String> = downloaded.iter().filter_map(|path| name(path)).collect();
    let missing = missing(workspace, &names.iter().map(String::as_str).collect::<Vec<_>>());
    for package in downloaded.iter().filter(|path| name(path).is_some_and(|name| missing.contains(&name.as_str()))) {
        log.run(workspace.command("dpkg-deb").arg("--extract").arg(package).arg(root))?;
    }
    fs::remove_dir_all(cache).with_context(|| format!("cannot remove {}", cache.display()))
}

fn packages_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "deb")).collect())
}

/// The kernel's image. One that was fetched earlier is used again.
pub(super) fn kernel(workspace: &Workspace, kernel: &Kernel) -> Result<PathBuf> {
    let dir = folder(workspace)?.join(format!("linux-{}", kernel.version));
    if let Some(image) = image_in(&dir) {
        return Ok(image);
    }
    let mut log = StepLog::create(&workspace.setup_log_dir(), &format!("vm-linux-{}", kernel.version))?;
    println!("vm: fetching Debian's kernel {} ...", kernel.version);
    fs::create_dir_all(&dir).with_context(|| format!("cannot make the folder {}", dir.display()))?;
    let apt = PrivateApt::create(&workspace.tools(), &mut log, Kind::Binary, kernel.suite)?;
    let names = output_of(apt.command("apt-cache").args(["pkgnames", &format!("linux-image-{}.", kernel.version)]))?;
    let package = newest(&names).with_context(|| format!("the mirror's {} has no kernel {}", kernel.suite, kernel.version))?;
    log.run(apt.command("apt-get").args(["download", package]).current_dir(&dir))?;
    for package in packages_in(&dir)? {
        extract_image(&package, &dir)?;
        fs::remove_file(&package).with_context(|| format!("cannot remove {}", package.display()))?;
    }
    apt.remove()?;
    image_in(&dir).with_context(|| format!("{package} holds no kernel"))
}

fn image_in(dir: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(dir.join("boot")).ok()?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    paths.filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("vmlinuz-"))).max()
}

/// The newest kernel for ordinary machines among the names of packages.
fn newest(names: &str) -> Option<&str> {
    let numbers = |name: &str| -> Vec<u64> { name.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok()).collect() };
    let special = ["-cloud-", "-rt-", "-dbg", "-unsigned"];
    let ordinary = names.lines().filter(|name| name.ends_with("-amd64") && !special.iter().any(|word| name.contains(word)));
    ordinary.max_by_key(|name| numbers(name))
}

/// Only the image: modules are ten times as large.
fn extract_image(package: &Path, dir: &Path) -> Result<()> {
    let mut listing = Command::new("dpkg-deb").arg("--fsys-tarfile").arg(package).stdout(Stdio::piped()).spawn().context("no dpkg-deb")?;
    let files = listing.stdout.take().context("dpkg-deb has no output")?;
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--wildcards", "--directory"]).arg(dir).arg("./boot/vmlinuz-*").stdin(files);
    let (unpacked, listed) = (tar.status().context("cannot start tar")?, listing.wait().context("cannot wait for dpkg-deb")?);
    if !unpacked.success() || !listed.success() {
        bail!("cannot unpack {} ({listed}, {unpacked})", package.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_ordinary_kernel_is_taken() {
        let names = "linux-image-6.1.0-9-amd64\nlinux-image-6.1.0-50-amd64\nlinux-image-6.1.0-50-amd64-unsigned\n\
                     linux-image-6.1.0-51-rt-amd64\nlinux-image-6.1.0-51-cloud-amd64\n";
        assert_eq!(newest(names), Some("linux-image-6.1.0-50-amd64"));
        assert_eq!(newest(""), None);
    }
}
