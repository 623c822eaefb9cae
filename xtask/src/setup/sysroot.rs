//! Debian 12's C library, against which packages are linked on newer systems. A program needs the glibc that it was linked against.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use mosix_criu_build::private_apt::{Kind, PrivateApt};

use super::{State, Step};
use crate::steplog::{StepLog, output_of};
use crate::workspace::Workspace;

/// The minor version of Debian 12's glibc.
pub(crate) const GLIBC: u32 = 36;
const SUITE: &str = "bookworm";
const PACKAGES: [&str; 4] = ["libc6", "libc6-dev", "libgcc-s1", "linux-libc-dev"];

/// Debian's gcc looks into the system's own directories before those of a sysroot, so these are named first.
const COMPILER: &str = r#"#!/bin/sh
root=$(dirname "$0")
exec cc --sysroot="$root" -B"$root/usr/lib/x86_64-linux-gnu" -L"$root/usr/lib/x86_64-linux-gnu" -L"$root/lib/x86_64-linux-gnu" "$@"
"#;

/// The step.
pub(super) struct Sysroot;

pub(super) fn directory(workspace: &Workspace) -> PathBuf {
    workspace.tools().join("sysroot")
}

/// Makes `cargo` compile C and link against the sysroot, if this system needs one.
pub(crate) fn apply(workspace: &Workspace, cargo: &mut Command) -> Result<()> {
    if is_needed(workspace)? {
        let compiler = directory(workspace).join("cc");
        cargo.env("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER", &compiler).env("CC", &compiler);
    }
    Ok(())
}

fn is_needed(workspace: &Workspace) -> Result<bool> {
    let said = output_of(workspace.command("getconf").arg("GNU_LIBC_VERSION"))?;
    let minor = said.trim().strip_prefix("glibc 2.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    Ok(minor.with_context(|| format!("the C library is {said:?}"))? > GLIBC)
}

impl Step for Sysroot {
    fn name(&self) -> &'static str {
        "Debian 12's libc"
    }

    fn log_name(&self) -> &'static str {
        "sysroot"
    }

    fn plan(&self) -> String {
        "unpacking its packages".into()
    }

    fn advice(&self) -> String {
        format!("check that a Debian mirror with {SUITE} can be reached")
    }

    fn recipe(&self) -> String {
        format!("{SUITE} {PACKAGES:?} {COMPILER}")
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        Ok(match (is_needed(workspace)?, fs::read_to_string(directory(workspace).join("cc")).is_ok_and(|text| text == COMPILER)) {
            (false, _) => State::Ready("the system's is as old".into()),
            (true, true) => State::Ready(format!("glibc 2.{GLIBC}")),
            (true, false) => State::Missing("the system's is newer".into()),
        })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        let root = directory(workspace);
        let _ = fs::remove_dir_all(&root);
        fs::create_dir_all(&root).with_context(|| format!("cannot create {}", root.display()))?;
        let apt = PrivateApt::create(&workspace.tools(), log, Kind::Binary, SUITE)?;
        log.run(apt.command("apt-get").arg("download").args(PACKAGES.map(|name| format!("{name}/{SUITE}"))).current_dir(&root))?;
        for package in fs::read_dir(&root)?.collect::<Result<Vec<_>, _>>()? {
            log.run(workspace.command("dpkg-deb").arg("--extract").arg(package.path()).arg(&root))?;
            fs::remove_file(package.path())?;
        }
        apt.remove()?;
        confine_links(&root, Path::new("."))?;
        fs::write(root.join("cc"), COMPILER)?;
        Ok(fs::set_permissions(root.join("cc"), PermissionsExt::from_mode(0o755))?)
    }
}

/// Makes the absolute links below `dir` relative, so that they do not lead to the system's files. `top` is the way from there to the sysroot.
fn confine_links(dir: &Path, top: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()? {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            confine_links(&path, &top.join(".."))?;
        } else if let Some(target) = fs::read_link(&path).ok().as_deref().and_then(|target| target.strip_prefix("/").ok()) {
            fs::remove_file(&path)?;
            symlink(top.join(target), &path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absolute_link_leads_into_the_sysroot() {
        let root = tempfile::tempdir().unwrap();
        let [lib, usr] = ["lib", "usr/lib"].map(|dir| root.path().join(dir));
        [&lib, &usr].iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        fs::write(lib.join("libm.so.6"), "old").unwrap();
        symlink("/lib/libm.so.6", usr.join("libm.so")).unwrap();
        confine_links(root.path(), Path::new(".")).unwrap();
        assert_eq!(fs::read_to_string(usr.join("libm.so")).unwrap(), "old");
    }
}
