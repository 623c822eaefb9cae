//! Servers that only tests and benchmarks start.
//!
//! Debian starts a server as soon as it is installed, and at each boot. Nobody asked for that here, so the packages of those servers are only unpacked, into
//! a folder of `.tools`; the libraries that they need are installed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::packages::{self, apt_get};
use super::{State, Step};
use crate::steplog::{StepLog, output_of};
use crate::workspace::Workspace;

/// A step that provides some.
pub(super) struct Servers {
    name: &'static str,
    /// Of its log, and of the folder in `.tools`.
    folder: &'static str,
    /// Packages that start nothing by themselves.
    installed: &'static [&'static str],
    /// Those that would.
    unpacked: &'static [&'static str],
    /// Programs of theirs by which we know that they are there.
    programs: &'static [&'static str],
}

/// Well-known servers and clients, for `cargo xtask services`.
pub(super) const SERVICES: Servers = Servers {
    name: "Services",
    folder: "services",
    installed: &["curl", "dnsmasq-base", "dnsperf", "iperf3", "python3", "vim"],
    unpacked: &["nginx", "redis-server", "redis-tools"],
    programs: &["usr/sbin/nginx", "usr/bin/redis-server", "usr/bin/redis-benchmark"],
};

/// By which tests reach the lab's nodes as if they were machines.
pub(super) const SSH: Servers =
    Servers { name: "ssh", folder: "ssh", installed: &["openssh-client"], unpacked: &["openssh-server"], programs: &["usr/sbin/sshd"] };

/// A site's name service, packet filter and file system, which tests run inside a node.
pub(super) const SITE: Servers = Servers {
    name: "Site services",
    folder: "site",
    installed: &["btrfs-progs", "nftables"],
    unpacked: &["nscd"],
    programs: &["usr/sbin/nscd"],
};

impl Step for Servers {
    fn name(&self) -> &'static str {
        self.name
    }

    fn log_name(&self) -> &'static str {
        self.folder
    }

    fn plan(&self) -> String {
        "getting them with apt-get; none is started".into()
    }

    fn advice(&self) -> String {
        format!(
            "run as root on Debian 12 or newer, with a working mirror that has {} and {}",
            self.installed.join(", "),
            self.unpacked.join(", ")
        )
    }

    fn recipe(&self) -> String {
        format!("{:?} {:?}", self.installed, self.unpacked)
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        let mut missing: Vec<String> = packages::missing(workspace, self.installed).into_iter().map(str::to_owned).collect();
        let programs = self.programs.iter().map(|program| self.folder(workspace).join(program)).filter(|program| !program.exists());
        missing.extend(programs.map(|program| program.display().to_string()));
        Ok(if missing.is_empty() {
            State::Ready([self.installed, self.unpacked].concat().join(" "))
        } else {
            State::Missing(format!("not there: {}", missing.join(" ")))
        })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        packages::install(workspace, log, self.installed)?;
        let dir = self.folder(workspace);
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).with_context(|| format!("cannot make the folder {}", dir.display()))?;
        packages::update(workspace, log)?;
        // As its own user, apt may not be able to write here.
        log.run(apt_get(workspace).args(["-o", "APT::Sandbox::User=root", "download"]).args(self.unpacked).current_dir(&dir))?;
        for package in packages_in(&dir)? {
            let needs = output_of(workspace.command("dpkg-deb").arg("--field").arg(&package).arg("Depends"))?;
            packages::install(workspace, log, &libraries(&needs))?;
            log.run(workspace.command("dpkg-deb").arg("--extract").arg(&package).arg(&dir))?;
            fs::remove_file(&package).with_context(|| format!("cannot remove {}", package.display()))?;
        }
        Ok(())
    }
}

impl Servers {
    /// Where they are unpacked.
    fn folder(&self, workspace: &Workspace) -> PathBuf {
        workspace.tools().join(self.folder)
    }
}

fn packages_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    Ok(entries.flatten().map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|extension| extension == "deb")).collect())
}

/// Of a package's dependencies (`libc6 (>= 2.34), adduser, liba | libb`) the libraries.
fn libraries(needs: &str) -> Vec<&str> {
    needs.split(',').filter_map(|one| one.split_whitespace().next()).filter(|name| name.starts_with("lib")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_libraries_are_installed_for_them() {
        assert_eq!(libraries("libc6 (>= 2.34), adduser, liblua5.1-0 | liblua,\n lsb-base, libssl3\n"), ["libc6", "liblua5.1-0", "libssl3"]);
        assert!(libraries("").is_empty());
    }
}
