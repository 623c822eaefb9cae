//! Unpacks the packages and examines them: nothing is installed. What this machine has no tool for is named and left out.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::package::{self, Package};
use crate::steplog::output_of;
use crate::workspace::{Workspace, find_program};

/// What a package must have.
struct Contents {
    package: &'static Package,
    /// Programs, with a word that their `--version` says.
    programs: &'static [(&'static str, &'static str)],
    /// Other files without which it is not whole.
    files: &'static [&'static str],
}

const MOSIX: Contents = Contents { package: &package::MOSIX, programs: &PROGRAMS, files: &FILES };

const BENCH: Contents = Contents {
    package: &package::BENCH,
    programs: &[("usr/bin/pvm-bench", "pvm-bench "), ("usr/lib/mosix-bench/pvm-master", ""), ("usr/lib/mosix-bench/pvm-worker", "")],
    files: &[
        "usr/share/doc/mosix-bench/changelog.gz",
        "usr/share/doc/mosix-bench/copyright",
        "usr/share/doc/mosix-bench/rust-crates.txt.gz",
        "usr/share/man/man1/pvm-bench.1.gz",
    ],
};

const PROGRAMS: [(&str, &str); 5] = [
    ("usr/lib/mosix/mosixd", "mosixd "),
    ("usr/lib/mosix/mosix-shim", "mosix-shim "),
    ("usr/lib/mosix/mosix-agent", ""),
    ("usr/lib/mosix/criu", "mosix-premem"),
    ("usr/bin/mosixctl", "mosixctl "),
];

const FILES: [&str; 19] = [
    "etc/needrestart/conf.d/mosix.conf",
    "usr/lib/pam.d/mosix",
    "usr/lib/systemd/system/mosixd.service",
    "usr/sbin/mosixd",
    "usr/share/bash-completion/completions/mosixctl",
    "usr/share/doc/mosix/changelog.gz",
    "usr/share/doc/mosix/copyright",
    "usr/share/doc/mosix/criu/0001-features.patch",
    "usr/share/doc/mosix/criu/COPYING",
    "usr/share/doc/mosix/criu/SOURCE",
    "usr/share/doc/mosix/rust-crates.txt.gz",
    "usr/share/fish/vendor_completions.d/mosixctl.fish",
    "usr/share/man/man1/mosixctl-run.1.gz",
    "usr/share/man/man5/mosixd.toml.5.gz",
    "usr/share/man/man8/mosix-agent.8.gz",
    "usr/share/man/man8/mosix-shim.8.gz",
    "usr/share/man/man8/mosixd.8.gz",
    "usr/share/mosix/grafana.json",
    "usr/share/zsh/vendor-completions/_mosixctl",
];

/// The dynamic linker that each Debian for x86-64 has.
const INTERPRETER: &str = "/lib64/ld-linux-x86-64.so.2";

/// Examines the packages in `out`.
///
/// # Errors
/// The first thing that is wrong.
pub(super) fn run(workspace: &Workspace, out: &Path) -> Result<()> {
    output_of(workspace.command("sha256sum").args(["--check", "--quiet", "SHA256SUMS"]).current_dir(out))?;
    let root = out.join("unpacked");
    let debs = [check_contents(workspace, &BENCH, out, &root)?, check_contents(workspace, &MOSIX, out, &root)?];
    check_completions(workspace, &root)?;
    check_unit(workspace, &root)?;
    if has(workspace, "lintian") {
        // The address is the builder's choice, see `package`.
        let mut lintian = workspace.command("lintian");
        lintian.args(["--fail-on", "error", "--suppress-tags", "bogus-mail-host,bogus-mail-host-in-debian-changelog"]);
        print!("{}", output_of(lintian.args(debs))?);
    }
    fs::remove_dir_all(&root).with_context(|| format!("cannot remove {}", root.display()))?;
    for file in package::packages_in(out)?.iter().chain([&out.join("SHA256SUMS")]) {
        let size = fs::metadata(file).with_context(|| format!("cannot read {}", file.display()))?.len();
        println!("dist: {} ({:.1} MB)", file.display(), size as f64 / 1e6);
    }
    Ok(())
}

/// Unpacks a package to `root`, where it stays, and looks for what it must have. Returns its file.
fn check_contents(workspace: &Workspace, contents: &Contents, out: &Path, root: &Path) -> Result<PathBuf> {
    let Contents { package, programs, files } = contents;
    let deb = package.find(out)?;
    let _ = fs::remove_dir_all(root);
    output_of(workspace.command("dpkg-deb").arg("--raw-extract").arg(&deb).arg(root))?;
    for file in *files {
        ensure!(root.join(file).exists(), "the package {} has no {file}", package.name);
    }
    for (program, word) in *programs {
        check_program(workspace, &root.join(program), word)?;
    }
    check_manual(workspace, root)?;
    for script in package.scripts {
        output_of(workspace.command("sh").arg("-n").arg(root.join("DEBIAN").join(script)))?;
    }
    Ok(deb)
}

fn check_program(workspace: &Workspace, program: &Path, word: &str) -> Result<()> {
    let headers =
        output_of(workspace.command("readelf").args(["--program-headers", "--dynamic", "--version-info", "--wide"]).arg(program))?;
    check_headers(&headers).with_context(|| format!("{} is not fit for other machines", program.display()))?;
    let libraries = output_of(workspace.command("ldd").arg(program))?;
    ensure!(!libraries.contains("not found"), "{} lacks libraries:\n{libraries}", program.display());
    if !word.is_empty() {
        let version = output_of(workspace.command(program).arg("--version"))?;
        ensure!(version.contains(word), "{} --version says {version:?}", program.display());
    }
    Ok(())
}

/// Looks for what ties a program to the machine that built it.
fn check_headers(headers: &str) -> Result<()> {
    let is_static = !headers.contains("interpreter:") && !headers.contains("(NEEDED)");
    ensure!(is_static || headers.contains(&format!("interpreter: {INTERPRETER}]")), "its interpreter is not {INTERPRETER}");
    ensure!(!headers.contains("(RPATH)") && !headers.contains("(RUNPATH)"), "it has a library path of its own");
    let glibc = needed_glibc(headers).unwrap_or(0);
    ensure!(glibc <= crate::setup::sysroot::GLIBC, "it needs glibc 2.{glibc}, which is newer than Debian 12's");
    Ok(())
}

/// The minor number of the newest glibc version in the output of `readelf --version-info`.
fn needed_glibc(versions: &str) -> Option<u32> {
    versions.split("Name: GLIBC_2.").skip(1).filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()).max()
}

fn check_completions(workspace: &Workspace, root: &Path) -> Result<()> {
    let completions = [
        ("bash", "usr/share/bash-completion/completions/mosixctl"),
        ("zsh", "usr/share/zsh/vendor-completions/_mosixctl"),
        ("fish", "usr/share/fish/vendor_completions.d/mosixctl.fish"),
    ];
    for (shell, file) in completions.into_iter().filter(|(shell, _)| has(workspace, shell)) {
        output_of(workspace.command(shell).arg("-n").arg(root.join(file)))?;
    }
    Ok(())
}

/// systemd wants to see the programs, which are not installed here.
fn check_unit(workspace: &Workspace, root: &Path) -> Result<()> {
    if !has(workspace, "systemd-analyze") {
        return Ok(());
    }
    let unit = root.join("usr/lib/systemd/system/mosixd.service");
    let text = fs::read_to_string(&unit).with_context(|| format!("cannot read {}", unit.display()))?;
    let programs = format!("={}/usr/", root.display());
    let here = root.join("mosixd.service");
    fs::write(&here, text.replace("=/usr/", &programs)).with_context(|| format!("cannot write {}", here.display()))?;
    quiet(workspace.command("systemd-analyze").args(["verify", "--man=no"]).arg(&here))
}

fn check_manual(workspace: &Workspace, root: &Path) -> Result<()> {
    if !has(workspace, "man") {
        return Ok(());
    }
    let manual = root.join("usr/share/man");
    for section in fs::read_dir(&manual).with_context(|| format!("cannot list {}", manual.display()))?.flatten() {
        for page in fs::read_dir(section.path())?.flatten() {
            let mut man = workspace.command("man");
            man.env("MANWIDTH", "80").env("LC_ALL", "C.UTF-8").args(["--warnings", "--local-file"]).arg(page.path());
            quiet(&mut man)?;
        }
    }
    Ok(())
}

/// Whether this machine can check with `tool`.
fn has(workspace: &Workspace, tool: &str) -> bool {
    let found = find_program(tool, &workspace.tools()).is_some();
    if !found {
        println!("dist: not checked by {tool}, which is not installed");
    }
    found
}

/// Runs a checker that says nothing on standard error if all is well.
fn quiet(checker: &mut Command) -> Result<()> {
    let output = checker.output().with_context(|| format!("cannot start {:?}", checker.get_program()))?;
    let said = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() || !said.trim().is_empty() {
        bail!("{:?}: {}", checker.get_program(), said.trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_tied_to_one_machine_are_refused() {
        let good = format!("      [Requesting program interpreter: {INTERPRETER}]\n 0x1 (NEEDED) Shared library: [libc.so.6]\n");
        check_headers(&good).unwrap();
        assert!(check_headers(&good.replace("/lib64", "/nix")).is_err());
        assert!(check_headers(&format!("{good} Name: GLIBC_2.39  Flags: WEAK")).is_err());
        assert!(check_headers(&(good + " 0x1d (RUNPATH) Library runpath: [/opt]\n")).is_err());
    }

    #[test]
    fn the_newest_symbol_version_decides() {
        assert_eq!(needed_glibc("Name: GLIBC_2.2.5  Flags\n Name: GLIBC_2.34  Flags\n Name: GLIBC_2.9 \n Name: GCC_3.0"), Some(34));
    }

    #[test]
    fn a_checker_that_complains_fails() {
        quiet(Command::new("sh").args(["-c", "echo fine"])).unwrap();
        assert!(quiet(Command::new("sh").args(["-c", "echo odd >&2"])).is_err());
    }
}
