//! Other builds of glibc, with which the patcher is tested. Each has a directory in `.tools/libc`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_criu_build::private_apt::{Kind, PrivateApt};

use super::{State, Step};
use crate::steplog::StepLog;
use crate::workspace::{Workspace, find_program};

const DEBIAN: &str = "trixie";
/// Versions of conda-forge's `sysroot_linux-64`. Their padding is too small for the patches.
const SYSROOTS: [&str; 2] = ["2.34", "2.39"];
const FILES: [&str; 3] = ["ld-linux-x86-64.so.2", "libm.so.6", "libc.so.6"];

pub(super) struct CLibraries;

fn directory(workspace: &Workspace, name: &str) -> PathBuf {
    workspace.tools().join("libc").join(name)
}

/// Those that this machine can fetch. The tests of the others are skipped.
fn available(workspace: &Workspace) -> Vec<&'static str> {
    let sysroots = find_program("micromamba", &workspace.tools()).map(|_| SYSROOTS);
    [DEBIAN].into_iter().chain(sysroots.into_iter().flatten()).collect()
}

impl Step for CLibraries {
    fn name(&self) -> &'static str {
        "C libraries"
    }

    fn log_name(&self) -> &'static str {
        "libc"
    }

    fn plan(&self) -> String {
        "unpacking them from their packages".into()
    }

    fn advice(&self) -> String {
        format!("look into the log; the mirror needs Debian {DEBIAN}, and micromamba needs conda-forge")
    }

    fn recipe(&self) -> String {
        format!("{DEBIAN} {SYSROOTS:?} {FILES:?}")
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        let names = available(workspace);
        let is_complete = names.iter().all(|name| FILES.iter().all(|file| directory(workspace, name).join(file).exists()));
        Ok(if is_complete { State::Ready(names.join(" ")) } else { State::Missing("not unpacked".into()) })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        let scratch = directory(workspace, "partial");
        for name in available(workspace) {
            let _ = fs::remove_dir_all(&scratch);
            let dir = directory(workspace, name);
            fs::create_dir_all(&scratch)
                .and_then(|()| fs::create_dir_all(&dir))
                .with_context(|| format!("cannot create {}", dir.display()))?;
            let unpacked = if name == DEBIAN { of_debian(workspace, log, &scratch)? } else { of_conda(workspace, log, &scratch, name)? };
            for file in FILES {
                let moved = unpacked.join(file).canonicalize().and_then(|real| fs::rename(real, dir.join(file)));
                moved.with_context(|| format!("cannot take {file} from {}", unpacked.display()))?;
            }
        }
        fs::remove_dir_all(&scratch).with_context(|| format!("cannot remove {}", scratch.display()))
    }
}

fn of_debian(workspace: &Workspace, log: &mut StepLog, scratch: &Path) -> Result<PathBuf> {
    let apt = PrivateApt::create(&workspace.tools(), log, Kind::Binary, DEBIAN)?;
    log.run(apt.command("apt-get").arg("download").arg(format!("libc6/{DEBIAN}")).current_dir(scratch))?;
    let package = fs::read_dir(scratch)?.next().context("apt-get has downloaded nothing")??.path();
    log.run(workspace.command("dpkg-deb").arg("--extract").arg(package).arg(scratch))?;
    apt.remove().map(|()| scratch.join("usr/lib/x86_64-linux-gnu"))
}

fn of_conda(workspace: &Workspace, log: &mut StepLog, scratch: &Path, version: &str) -> Result<PathBuf> {
    let (mut create, prefix) = (workspace.command("micromamba"), scratch.join("prefix"));
    create.args(["create", "--yes", "--no-deps", "--channel", "conda-forge", "--root-prefix"]).arg(scratch.join("root"));
    log.run(create.arg("--prefix").arg(&prefix).arg(format!("sysroot_linux-64={version}")))?;
    Ok(prefix.join("x86_64-conda-linux-gnu/sysroot/lib64"))
}
