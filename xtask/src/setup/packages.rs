//! Debian packages: what the project needs from the system.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use mosix_criu_build::private_apt;

use super::{State, Step};
use crate::steplog::{StepLog, output_of};
use crate::workspace::{Workspace, find_program};

/// A step that installs packages.
pub(super) struct Packages {
    name: &'static str,
    log_name: &'static str,
    pub(super) names: &'static [&'static str],
}

/// Compiler and linker for native parts, network and process tools for the lab.
pub(super) const SYSTEM: Packages = Packages {
    name: "Debian packages",
    log_name: "packages",
    names: &["ca-certificates", "gcc", "iproute2", "libc6-dev", "make", "procps", "util-linux"],
};

/// Programs that tests move as they are, and a browser for the web page. A test without its program would be skipped.
pub(super) const FOR_TESTS: Packages = Packages {
    name: "Moved programs",
    log_name: "moved-programs",
    names: &[
        "bash",
        "bubblewrap",
        "chromium-headless-shell",
        "dash",
        "less",
        "lsof",
        "monit",
        "parallel",
        "psmisc",
        "python3",
        "python3-msgpack",
        "python3-psutil",
        "python3-tornado",
        "task-spooler",
        "time",
        "tmux",
        "vim",
        "zsh",
    ],
};

/// The full set of tests also builds its cases with these.
pub(super) const FOR_CASES: Packages = Packages { name: "Other compilers", log_name: "compilers", names: &["golang-go", "musl-tools"] };

/// What CRIU's tests are built and run with. Those that need more (BPF, tracing) are of no use for moves.
pub(super) const FOR_ZDTM: Packages = Packages {
    name: "Test libraries",
    log_name: "zdtm-packages",
    names: &["gcc", "libaio-dev", "libc6-dev", "libcap-dev", "make", "pkgconf", "tar", "xz-utils"],
};

/// Other tools that place processes once, with which the report compares.
pub(super) const FOR_REPORT: Packages =
    Packages { name: "Compared tools", log_name: "compared-tools", names: &["openmpi-bin", "parallel"] };

/// Programs of the everyday jobs of `pvm-bench harm`.
pub(super) const FOR_JOBS: Packages = Packages {
    name: "Everyday jobs",
    log_name: "jobs",
    names: &[
        "bubblewrap",
        "bwa",
        "cmake",
        "default-jdk-headless",
        "ffmpeg",
        "g++",
        "gromacs",
        "lammps",
        "libmpich-dev",
        "mpich",
        "ncbi-blast+",
        "ninja-build",
        "nodejs",
        "octave",
        "openmpi-bin",
        "parallel",
        "python3-venv",
        "r-base-core",
        "seqkit",
        "time",
        "tmux",
        "xz-utils",
    ],
};

/// They find out which packages have a program's libraries, and pack. Other distributions need the keys for Debian's libraries and disks.
pub(super) const FOR_PACKAGING: Packages = Packages {
    name: "Packaging tools",
    log_name: "packaging-tools",
    names: &["binutils", "debian-archive-keyring", "dpkg-dev", "gzip", "tar"],
};

/// They make virtual machines and run them.
pub(super) const FOR_MACHINES: Packages =
    Packages { name: "Machines", log_name: "machines", names: &["e2fsprogs", "fdisk", "mmdebstrap", "openssh-client", "qemu-utils"] };

/// Vagrant's default provider here. libvirtd only recommends qemu, and does not find the one in `.tools`.
pub(super) const FOR_LIBVIRT: Packages = Packages {
    name: "libvirt",
    log_name: "libvirt",
    names: &["dnsmasq-base", "iptables", "libvirt-clients", "libvirt-daemon-system", "qemu-system-x86"],
};

impl Step for Packages {
    fn name(&self) -> &'static str {
        self.name
    }

    fn log_name(&self) -> &'static str {
        self.log_name
    }

    fn plan(&self) -> String {
        "installing them with apt-get".into()
    }

    fn advice(&self) -> String {
        "check that `sudo apt-get update` works, and that `sudo apt-get --fix-broken install` has nothing to do; then repeat this".into()
    }

    fn recipe(&self) -> String {
        self.names.join(" ")
    }

    fn check(&self, workspace: &Workspace) -> Result<State> {
        let missing = missing(workspace, self.names);
        Ok(if missing.is_empty() {
            State::Ready(format!("{} packages", self.names.len()))
        } else {
            State::Missing(format!("not installed: {}", missing.join(" ")))
        })
    }

    fn install(&self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        install(workspace, log, self.names)
    }
}

/// Those of `wanted` that are not installed; all of them where there is no dpkg.
pub(crate) fn missing<'a>(workspace: &Workspace, wanted: &[&'a str]) -> Vec<&'a str> {
    // dpkg-query fails if any name is unknown to it, but prints the known ones all the same.
    let mut query = workspace.command("dpkg-query");
    query.args(["--show", "--showformat=${Package} ${db:Status-Status}\\n"]).args(wanted);
    let listed = match query.output() {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(_) => String::new(),
    };
    not_listed(&listed, wanted)
}

fn not_listed<'a>(listed: &str, wanted: &[&'a str]) -> Vec<&'a str> {
    let installed: Vec<&str> = listed.lines().filter_map(|line| line.strip_suffix(" installed")).collect();
    wanted.iter().copied().filter(|name| !installed.contains(name)).collect()
}

/// Installs `wanted` if one of them is missing. All are named: for a new one apt might remove an old one of another version.
pub(crate) fn install(workspace: &Workspace, log: &mut StepLog, wanted: &[&str]) -> Result<()> {
    if missing(workspace, wanted).is_empty() {
        return Ok(());
    }
    require_apt(workspace)?;
    update(workspace, log)?;
    let install = || {
        let mut apt = root_apt_get(workspace);
        apt.args(["install", "-o", "DPkg::Lock::Timeout=300", "--yes", "--no-install-recommends"]);
        apt
    };
    let qemu: Vec<&str> = missing(workspace, wanted).into_iter().filter(|name| name.starts_with("qemu-")).collect();
    if let Some(suite) = suite_of_qemu(workspace).filter(|_| !qemu.is_empty()) {
        add_suite(workspace, log, &suite)?;
        log.run(install().args(["--target-release", &suite]).args(qemu))?;
    }
    log.run(install().args(wanted))
}

/// The suite of backports, if a part of qemu is from there. The parts of the release itself cannot be installed beside it.
fn suite_of_qemu(workspace: &Workspace) -> Option<String> {
    let mut query = workspace.command("dpkg-query");
    let listed = output_of(query.args(["--show", "--showformat=${Version} ${db:Status-Status}\\n", "qemu-*"])).ok()?;
    let has_backport = listed.lines().any(|line| line.contains("~bpo") && line.ends_with(" installed"));
    Some(format!("{}-backports", super::os_release("VERSION_CODENAME")?)).filter(|_| has_backport)
}

/// Tells apt of a suite of backports, unless it knows it. apt takes from there only what is asked for, and updates of that.
fn add_suite(workspace: &Workspace, log: &mut StepLog, suite: &str) -> Result<()> {
    let known = output_of(workspace.command("apt-get").args(["indextargets", "--format", "$(RELEASE)"]))?;
    if known.lines().any(|release| release == suite) {
        return Ok(());
    }
    let list = format!("/etc/apt/sources.list.d/{suite}.list");
    let line = format!("deb {} {suite} main", private_apt::mirror());
    println!("setup: a part of qemu is from {suite}, so the rest must be: adding {list}");
    log.run(workspace.root_command("sh").args(["-c", r#"echo "$1" >>"$2""#, "sh", &line, &list]))?;
    fetch_lists(workspace, log)
}

/// Gets apt's lists, unless this process has done so.
pub(super) fn update(workspace: &Workspace, log: &mut StepLog) -> Result<()> {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    if !IS_DONE.load(Ordering::Relaxed) {
        fetch_lists(workspace, log)?;
        IS_DONE.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Another apt may just hold the lists, as on a machine that has just been started, and `update` does not wait for it.
fn fetch_lists(workspace: &Workspace, log: &mut StepLog) -> Result<()> {
    const PAUSES: usize = 6;
    const PAUSE: Duration = Duration::from_secs(10);
    for _ in 0..PAUSES {
        if log.run(root_apt_get(workspace).arg("update")).is_ok() {
            return Ok(());
        }
        std::thread::sleep(PAUSE);
    }
    log.run(root_apt_get(workspace).arg("update"))
}

/// Whether packages can be installed at all, with the reason in words if not.
pub(super) fn require_apt(workspace: &Workspace) -> Result<()> {
    if find_program("apt-get", &workspace.tools()).is_none() {
        bail!("this system has no apt-get, and set-up knows no other package manager");
    }
    workspace.expect_root_rights("installing packages")
}

fn root_apt_get(workspace: &Workspace) -> Command {
    let mut command = workspace.root_command("env");
    command.args(["DEBIAN_FRONTEND=noninteractive", "apt-get"]);
    command
}

/// apt-get that asks nothing.
pub(super) fn apt_get(workspace: &Workspace) -> Command {
    let mut command = workspace.command("apt-get");
    command.env("DEBIAN_FRONTEND", "noninteractive");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_installed_packages_count() {
        let listed = "gcc installed\nmake config-files\n";
        assert_eq!(not_listed(listed, &["gcc", "make", "pvm"]), ["make", "pvm"]);
    }
}
