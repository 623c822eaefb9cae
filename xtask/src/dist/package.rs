//! Packs the files: `NAME_VERSION_amd64.deb` of each package, `mosix_VERSION_amd64.tar.gz`, CRIU's source, and `SHA256SUMS` of them.
//!
//! `DEBFULLNAME` and `DEBEMAIL` name the maintainer, as with Debian's own tools.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::steplog::output_of;
use crate::workspace::Workspace;

/// A package.
#[derive(Debug)]
pub(super) struct Package {
    pub(super) name: &'static str,
    /// Folder in the repository with its control file and scripts.
    sources: &'static str,
    /// Programs whose libraries it needs.
    programs: &'static [&'static str],
    /// Scripts that dpkg runs.
    pub(super) scripts: &'static [&'static str],
}

/// The daemon, and what it needs.
pub(super) const MOSIX: Package = Package {
    name: "mosix",
    sources: "packaging/debian",
    programs: &["usr/lib/mosix/mosixd", "usr/lib/mosix/mosix-shim", "usr/lib/mosix/mosix-agent", "usr/lib/mosix/criu", "usr/bin/mosixctl"],
    scripts: &["preinst", "postinst", "prerm", "postrm"],
};

/// The comparison with PVM.
pub(super) const BENCH: Package = Package {
    name: "mosix-bench",
    sources: "packaging/debian-bench",
    programs: &["usr/lib/mosix-bench/pvm-bench", "usr/lib/mosix-bench/pvm-master", "usr/lib/mosix-bench/pvm-worker"],
    scripts: &[],
};

impl Package {
    /// Name of its files, without their ending.
    fn stem(&self, version: &Version) -> String {
        format!("{}_{}_amd64", self.name, version.number)
    }

    /// Whether this file is one of its own, of whatever version.
    fn has(&self, file: &Path) -> bool {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        name.strip_prefix(self.name).is_some_and(|rest| rest.starts_with('_'))
    }

    /// The package in `out`.
    pub(super) fn find(&self, out: &Path) -> Result<PathBuf> {
        let deb = |file: &PathBuf| self.has(file) && file.extension().is_some_and(|extension| extension == "deb");
        let found = packages_in(out)?.into_iter().find(deb);
        found.with_context(|| format!("no package {} in {}: run `cargo xtask dist`", self.name, out.display()))
    }
}

/// Version of the package, and when its sources are from.
#[derive(Debug, Clone)]
pub(super) struct Version {
    /// Debian's version.
    pub(super) number: String,
    /// Time of the last commit, as mails have it.
    date: String,
    maintainer: String,
}

impl Version {
    /// Text of a package's changelog.
    pub(super) fn changelog(&self, package: &Package) -> String {
        let Self { number, date, maintainer } = self;
        format!("{} ({number}) unstable; urgency=medium\n\n  * Built by `cargo xtask dist`.\n\n -- {maintainer}  {date}\n", package.name)
    }
}

/// Finds them out. Each commit has a higher version than the one before, so that apt upgrades.
pub(super) fn version(workspace: &Workspace) -> Result<Version> {
    let manifest = fs::read_to_string(workspace.root().join("Cargo.toml")).context("cannot read Cargo.toml")?;
    let program = version_in(&manifest).context("the workspace has no version")?;
    // Sources without git are those of a release.
    let commits = output_of(workspace.command("git").args(["rev-list", "--count", "HEAD"])).ok();
    let date = output_of(workspace.command("git").args(["log", "-1", "--format=%cD"]))
        .or_else(|_| output_of(workspace.command("date").arg("-R")))?;
    let name = std::env::var("DEBFULLNAME").unwrap_or_else(|_| "The MOSIX on Linux authors".into());
    let address = std::env::var("DEBEMAIL").unwrap_or_else(|_| "mosix@localhost".into());
    Ok(Version { number: number(program, commits.as_deref()), date: date.trim().to_owned(), maintainer: format!("{name} <{address}>") })
}

/// The package is for Debian 12 and newer, wherever it is built.
fn number(program: &str, commits: Option<&str>) -> String {
    let commits = commits.map(|count| format!("+{}", count.trim())).unwrap_or_default();
    format!("{program}{commits}+deb12")
}

/// The first `version = "..."`, which is the workspace's.
fn version_in(manifest: &str) -> Option<&str> {
    manifest.lines().find_map(|line| line.strip_prefix("version = \"")?.strip_suffix('"'))
}

/// Of a line `KEY=value` or `KEY="value"`.
fn value_in<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix('=')?.trim_matches('"')))
}

/// Packs the trees of both packages into `out`, where those of earlier builds are removed.
pub(super) fn pack(workspace: &Workspace, mosix: &Path, bench: &Path, version: &Version, source: &Path, out: &Path) -> Result<()> {
    for old in packages_in(out)? {
        fs::remove_file(&old).with_context(|| format!("cannot remove {}", old.display()))?;
    }
    let source_name = source.file_name().context("CRIU's source has no name")?.to_string_lossy();
    fs::copy(source, out.join(&*source_name)).with_context(|| format!("cannot copy {}", source.display()))?;
    let files = [
        pack_deb(workspace, &MOSIX, mosix, version, out)?,
        pack_tarball(workspace, mosix, version, out)?,
        pack_deb(workspace, &BENCH, bench, version, out)?,
        source_name.into_owned(),
    ];
    let sums = output_of(workspace.command("sha256sum").args(files).current_dir(out))?;
    fs::write(out.join("SHA256SUMS"), sums).context("cannot write SHA256SUMS")
}

fn pack_deb(workspace: &Workspace, package: &Package, root: &Path, version: &Version, out: &Path) -> Result<String> {
    describe(workspace, package, root, version)?;
    let name = format!("{}.deb", package.stem(version));
    output_of(workspace.command("dpkg-deb").args(["--root-owner-group", "-Zxz", "--build"]).arg(root).arg(out.join(&name)))?;
    Ok(name)
}

/// The same files for machines without dpkg.
fn pack_tarball(workspace: &Workspace, root: &Path, version: &Version, out: &Path) -> Result<String> {
    let name = format!("{}.tar.gz", MOSIX.stem(version));
    let mut tar = workspace.command("tar");
    tar.args(["--create", "--gzip", "--owner=0", "--group=0", "--numeric-owner", "--mtime", &version.date]);
    // An entry for a directory of the system would change its mode, or replace a link, such as Fedora's /usr/sbin.
    let mut find = workspace.command("find");
    let listed = output_of(find.current_dir(root).args(["etc", "usr", "!", "-type", "d", "-o", "-path", "*/mosix*"]))?;
    let mut entries: Vec<&str> = listed.lines().collect();
    entries.sort_unstable();
    output_of(tar.arg("--file").arg(out.join(&name)).arg("--directory").arg(root).arg("--no-recursion").args(entries))?;
    Ok(name)
}

/// Packages and tarballs in `out`.
pub(super) fn packages_in(out: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(out).with_context(|| format!("cannot list {}", out.display()))?;
    Ok(entries.flatten().map(|entry| entry.path()).filter(|path| MOSIX.has(path) || BENCH.has(path)).collect())
}

/// Writes the folder `DEBIAN`, which becomes the package's own part.
fn describe(workspace: &Workspace, package: &Package, root: &Path, version: &Version) -> Result<()> {
    let debian = root.join("DEBIAN");
    let sources = workspace.root().join(package.sources);
    let depends = dependencies(workspace, package, root)?;
    let size = output_of(workspace.command("du").args(["--summarize", "--apparent-size", "--block-size=1K"]).arg(root))?;
    let sums = output_of(workspace.command("sh").args(["-c", "find * -type f -exec md5sum {} + | sort -k 2"]).current_dir(root))?;
    fs::create_dir(&debian).with_context(|| format!("cannot make {}", debian.display()))?;

    let template = sources.join("control");
    let template = fs::read_to_string(&template).with_context(|| format!("cannot read {}", template.display()))?;
    let size = size.split_whitespace().next().unwrap_or("0");
    let values = [("@VERSION@", &*version.number), ("@MAINTAINER@", &version.maintainer), ("@SIZE@", size), ("@DEPENDS@", &depends)];
    let control = values.iter().fold(template, |text, (key, value)| text.replace(key, value));
    let conffiles: String = sums.lines().filter_map(|line| line.split_once("  etc/")).map(|(_, file)| format!("/etc/{file}\n")).collect();
    for (name, text) in
        [("control", &control), ("conffiles", &conffiles), ("md5sums", &sums)].into_iter().filter(|(_, text)| !text.is_empty())
    {
        let file = debian.join(name);
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
    }
    for name in package.scripts {
        fs::copy(sources.join(name), debian.join(name)).with_context(|| format!("cannot copy {}/{name}", package.sources))?;
        fs::set_permissions(debian.join(name), fs::Permissions::from_mode(0o755))?;
    }
    fs::set_permissions(&debian, fs::Permissions::from_mode(0o755)).context("cannot set the mode of DEBIAN")
}

/// The packages with the libraries of all programs, each with the least version that has the used symbols.
fn dependencies(workspace: &Workspace, package: &Package, root: &Path) -> Result<String> {
    // dpkg-shlibdeps runs in a source package only.
    let source = root.with_extension("source");
    fs::create_dir_all(source.join("debian")).with_context(|| format!("cannot make {}", source.display()))?;
    fs::write(source.join("debian/control"), "Source: mosix\n\nPackage: mosix\nArchitecture: any\n")
        .context("cannot write a control file")?;
    let mut shlibdeps = workspace.command("dpkg-shlibdeps");
    shlibdeps.arg("-O").args(package.programs.iter().map(|program| root.join(program))).current_dir(&source);
    let said = output_of(&mut shlibdeps)?;
    fs::remove_dir_all(&source).with_context(|| format!("cannot remove {}", source.display()))?;
    let depends = value_in(&said, "shlibs:Depends").context("dpkg-shlibdeps names no packages")?;
    Ok(depends.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_grow_with_commits() {
        assert_eq!(number("0.1.0", Some("325\n")), "0.1.0+325+deb12");
        assert_eq!(number("0.1.0", None), "0.1.0+deb12");
    }

    #[test]
    fn values_are_read_from_lines() {
        assert_eq!(version_in("[workspace]\nrust-version = \"1\"\nversion = \"0.1.0\"\n"), Some("0.1.0"));
        assert_eq!(value_in("VERSION=\"12 (x)\"\nVERSION_ID=\"12\"\n", "VERSION_ID"), Some("12"));
        assert_eq!(value_in("shlibs:Depends=libc6 (>= 2.36), libnet1\n", "shlibs:Depends"), Some("libc6 (>= 2.36), libnet1"));
    }

    #[test]
    fn files_belong_to_one_package() {
        let (one, other) = (Path::new("/x/mosix_1_amd64.deb"), Path::new("/x/mosix-bench_1_amd64.deb"));
        assert!(MOSIX.has(one) && !BENCH.has(one) && BENCH.has(other) && !MOSIX.has(other));
    }

    #[test]
    fn the_changelog_is_debians() {
        let version = Version { number: "1".into(), date: "Mon, 21 Dec 2026 22:00:00 +0000".into(), maintainer: "A <a@b>".into() };
        assert!(version.changelog(&MOSIX).ends_with("\n -- A <a@b>  Mon, 21 Dec 2026 22:00:00 +0000\n"));
    }
}
