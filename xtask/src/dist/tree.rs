//! The files of the packages, laid out as they are installed.
//!
//! `mosixd` looks for `mosix-shim`, `mosix-agent` and `criu` beside itself, so all are in `/usr/lib/mosix`, where this CRIU is in nobody's way. In the same way
//! `pvm-bench` and what it runs are in `/usr/lib/mosix-bench`.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::package::{BENCH, MOSIX, Version};
use super::{config_manual, notices};
use crate::setup::PatchedCriu;
use crate::steplog::output_of;
use crate::workspace::Workspace;

/// Documentation, with licences.
const DOC: &str = "usr/share/doc/mosix";

/// Licences of the crates that the programs contain.
const CRATES: &str = "rust-crates.txt";

/// Programs of ours, and their folders.
const PROGRAMS: [(&str, &str); 4] =
    [("mosixd", "usr/lib/mosix"), ("mosix-shim", "usr/lib/mosix"), ("mosix-agent", "usr/lib/mosix"), ("mosixctl", "usr/bin")];

/// Crates of this workspace that the programs are built from.
pub(super) const PACKAGES: [&str; 4] = ["mosixd", "mosix-shim", "mosix-guest", "mosixctl"];

/// The same of the comparison with PVM.
pub(super) const BENCH_PACKAGES: [&str; 2] = ["pvm-bench", "mosix-workloads"];

/// Programs of the comparison with PVM.
pub(super) const BENCH_PROGRAMS: [&str; 10] =
    ["actor", "burn", "churn", "listen", "pvm-bench", "pvm-master", "pvm-ring", "pvm-worker", "shuffle", "talk"];
const BENCH_FOLDER: &str = "usr/lib/mosix-bench";

/// Files of the repository that are installed as they are.
const FILES: [(&str, &str); 11] = [
    ("packaging/debian/mosix.pam", "usr/lib/pam.d/mosix"),
    ("packaging/debian/mosix-suspend.service", "usr/lib/systemd/system/mosix-suspend.service"),
    ("packaging/debian/before-sleep.conf", "usr/lib/systemd/system/sleep.target.d/mosix.conf"),
    ("packaging/debian/mosix-drain.service", "usr/lib/systemd/system/mosix-drain.service"),
    ("packaging/debian/after-drain.conf", "usr/lib/systemd/system/session-.scope.d/mosix.conf"),
    ("packaging/debian/after-drain.conf", "usr/lib/systemd/system/user@.service.d/mosix.conf"),
    ("packaging/debian/mosixd.service", "usr/lib/systemd/system/mosixd.service"),
    ("packaging/debian/needrestart.conf", "etc/needrestart/conf.d/mosix.conf"),
    ("packaging/grafana/mosix.json", "usr/share/mosix/grafana.json"),
    ("packaging/debian/copyright", "usr/share/doc/mosix/copyright"),
    ("packaging/debian/lintian-overrides", "usr/share/lintian/overrides/mosix"),
];

/// What goes into the package besides files of the repository.
pub(super) struct Made<'a> {
    /// Folder of the programs.
    pub(super) programs: &'a Path,
    /// Folder of generated manual pages and completions.
    pub(super) manual: &'a Path,
    /// The helper.
    pub(super) criu: &'a PatchedCriu,
    /// For the changelog.
    pub(super) version: &'a Version,
}

/// Fills `root`, which is emptied first, with the files of the comparison with PVM.
pub(super) fn lay_out_bench(workspace: &Workspace, root: &Path, programs: &Path, manual: &Path, version: &Version) -> Result<()> {
    let _ = fs::remove_dir_all(root);
    let folder = root.join(BENCH_FOLDER);
    for name in BENCH_PROGRAMS {
        install(&programs.join(name), &folder.join(name), 0o755)?;
    }
    strip(workspace, files_in(&folder)?)?;
    make_folder(&root.join("usr/bin"))?;
    symlink("../lib/mosix-bench/pvm-bench", root.join("usr/bin/pvm-bench")).context("cannot link pvm-bench")?;
    let doc = root.join("usr/share/doc/mosix-bench");
    install(&workspace.root().join("packaging/debian-bench/copyright"), &doc.join("copyright"), 0o644)?;
    write(&doc.join("changelog"), &version.changelog(&BENCH))?;
    write(&doc.join(CRATES), &notices::collect(workspace, &BENCH_PACKAGES)?)?;
    for page in files_in(manual)? {
        install_generated(&page, root)?;
    }
    gzip(workspace, [vec![doc.join("changelog"), doc.join(CRATES)], files_in(&root.join("usr/share/man/man1"))?].concat())
}

/// Fills `root`, which is emptied first.
pub(super) fn lay_out(workspace: &Workspace, root: &Path, made: &Made) -> Result<()> {
    let _ = fs::remove_dir_all(root);
    for (name, folder) in PROGRAMS {
        install(&made.programs.join(name), &root.join(folder).join(name), 0o755)?;
    }
    install(&made.criu.program, &root.join("usr/lib/mosix/criu"), 0o755)?;
    let programs = [files_in(&root.join("usr/lib/mosix"))?, files_in(&root.join("usr/bin"))?].concat();
    strip(workspace, programs)?;
    make_folder(&root.join("usr/sbin"))?;
    symlink("../lib/mosix/mosixd", root.join("usr/sbin/mosixd")).context("cannot link mosixd")?;

    for (from, to) in FILES {
        install(&workspace.root().join(from), &root.join(to), 0o644)?;
    }
    for file in files_in(made.manual)? {
        install_generated(&file, root)?;
    }
    let configuration = workspace.root().join("docs/reference/configuration.md");
    let text = fs::read_to_string(&configuration).with_context(|| format!("cannot read {}", configuration.display()))?;
    write(&root.join("usr/share/man/man5/mosixd.toml.5"), &config_manual::page(&text))?;
    write(&root.join(DOC).join("changelog"), &made.version.changelog(&MOSIX))?;
    write(&root.join(DOC).join(CRATES), &notices::collect(workspace, &PACKAGES)?)?;
    document_criu(workspace, &root.join(DOC).join("criu"), made.criu)?;
    compress(workspace, root)
}

/// CRIU's licence asks for the changes and a way to the source.
fn document_criu(workspace: &Workspace, to: &Path, criu: &PatchedCriu) -> Result<()> {
    for file in files_in(&workspace.root().join("migrate/criu/patches"))? {
        install(&file, &to.join(file.file_name().unwrap_or_default()), 0o644)?;
    }
    write(&to.join("SOURCE"), &criu.origin())
}

/// Where a generated file belongs, which its name tells.
fn place(name: &str) -> Option<String> {
    if let Some(command) = name.strip_suffix(".bash") {
        return Some(format!("usr/share/bash-completion/completions/{command}"));
    }
    if name.ends_with(".fish") {
        return Some(format!("usr/share/fish/vendor_completions.d/{name}"));
    }
    if name.starts_with('_') {
        return Some(format!("usr/share/zsh/vendor-completions/{name}"));
    }
    let (_, section) = name.rsplit_once('.')?;
    matches!(section, "1" | "5" | "8").then(|| format!("usr/share/man/man{section}/{name}"))
}

fn install_generated(file: &Path, root: &Path) -> Result<()> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let to = place(&name).with_context(|| format!("{} is neither a manual page nor a completion", file.display()))?;
    install(file, &root.join(to), 0o644)
}

/// Manual pages and long texts are installed compressed.
fn compress(workspace: &Workspace, root: &Path) -> Result<()> {
    let mut files = vec![root.join(DOC).join("changelog"), root.join(DOC).join(CRATES)];
    for section in ["man1", "man5", "man8"] {
        files.extend(files_in(&root.join("usr/share/man").join(section))?);
    }
    gzip(workspace, files)
}

fn gzip(workspace: &Workspace, files: Vec<PathBuf>) -> Result<()> {
    output_of(workspace.command("gzip").args(["--best", "--no-name"]).args(files)).map(drop)
}

fn strip(workspace: &Workspace, programs: Vec<PathBuf>) -> Result<()> {
    output_of(workspace.command("strip").arg("--remove-section=.comment").args(programs)).map(drop)
}

fn files_in(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))?;
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    files.sort();
    Ok(files)
}

fn install(from: &Path, to: &Path, mode: u32) -> Result<()> {
    make_folder(to.parent().unwrap_or(to))?;
    fs::copy(from, to).with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    set_mode(to, mode)
}

fn write(to: &Path, text: &str) -> Result<()> {
    make_folder(to.parent().unwrap_or(to))?;
    fs::write(to, text).with_context(|| format!("cannot write {}", to.display()))?;
    set_mode(to, 0o644)
}

/// Whatever the umask says: the package's folders are those of the system.
fn make_folder(folder: &Path) -> Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    make_folder(folder.parent().context("a relative path")?)?;
    fs::create_dir(folder).with_context(|| format!("cannot make the folder {}", folder.display()))?;
    set_mode(folder, 0o755)
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(|| format!("cannot set the mode of {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_where_generated_files_belong() {
        assert_eq!(place("mosixctl-run.1").as_deref(), Some("usr/share/man/man1/mosixctl-run.1"));
        assert_eq!(place("mosixctl.bash").as_deref(), Some("usr/share/bash-completion/completions/mosixctl"));
        assert_eq!(place("_mosixctl").as_deref(), Some("usr/share/zsh/vendor-completions/_mosixctl"));
        assert_eq!(place("mosixctl.fish").as_deref(), Some("usr/share/fish/vendor_completions.d/mosixctl.fish"));
        assert_eq!(place("notes.txt"), None);
    }

    #[test]
    fn files_of_the_repository_are_there() {
        for from in FILES.map(|(from, _)| from).into_iter().chain(["packaging/debian-bench/copyright"]) {
            assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(from).is_file(), "{from}");
        }
    }
}
