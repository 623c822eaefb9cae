//! An apt of our own: it knows only the suites that it is told, and writes only below a directory of its caller.
//!
//! The system's package lists and sources stay as they are, and whatever mirror and proxy the system uses is used here
//! too. What it fetches is verified by Debian's signatures as usual.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::steplog::{StepLog, output_of};

const DEFAULT_MIRROR: &str = "http://deb.debian.org/debian";
/// Debian's archive keys, under their new and their old name.
const KEYRINGS: [&str; 2] = ["/usr/share/keyrings/debian-archive-keyring.pgp", "/usr/share/keyrings/debian-archive-keyring.gpg"];

/// What it is to know of its suites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Source packages.
    Source,
    /// Built packages for this machine.
    Binary,
}

/// See the module. Its folder stays until [`PrivateApt::remove`].
pub struct PrivateApt {
    dir: PathBuf,
}

impl PrivateApt {
    /// Makes it in `parent/apt` and loads the package lists of `suites` (names with spaces between); those that the mirror does not have
    /// are passed over.
    pub fn create(parent: &Path, log: &mut StepLog, kind: Kind, suites: &str) -> Result<Self> {
        let apt = Self { dir: parent.join("apt") };
        // Lists of another kind may be left from a failure.
        let _ = fs::remove_dir_all(&apt.dir);
        for sub in ["lists/partial", "cache/archives/partial"] {
            let path = apt.dir.join(sub);
            fs::create_dir_all(&path).with_context(|| format!("cannot make the folder {}", path.display()))?;
        }
        // Ubuntu's copy of Debian's keys may be too old for the suites that have CRIU's source.
        let ubuntu = labelled_mirror("Ubuntu").filter(|_| kind == Kind::Source);
        let sources = ubuntu.map_or_else(|| sources_text(kind, suites, &mirror()), |ubuntu| ubuntu_sources(&ubuntu));
        fs::write(apt.sources(), sources).with_context(|| format!("cannot write {}", apt.sources().display()))?;
        // It fails as a whole if one suite is not there; what it got counts.
        if let Err(error) = log.run(apt.command("apt-get").arg("update")) {
            log.note(&format!("going on with what was loaded: {error:#}"))?;
        }
        Ok(apt)
    }

    fn sources(&self) -> PathBuf {
        self.dir.join("private.sources")
    }

    /// `apt-get` or `apt-cache` with its options.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("DEBIAN_FRONTEND", "noninteractive");
        let dir = self.dir.display();
        for option in [
            format!("Dir::Etc::sourcelist={}", self.sources().display()),
            "Dir::Etc::sourceparts=/dev/null".to_owned(),
            format!("Dir::State::lists={dir}/lists"),
            format!("Dir::Cache={dir}/cache"),
            // It installs nothing, and may run without root.
            "Debug::NoLocking=1".to_owned(),
            // The user _apt may not be able to write here.
            "APT::Sandbox::User=root".to_owned(),
        ] {
            command.arg("-o").arg(option);
        }
        command
    }

    /// Frees the lists, up to 100 MB.
    pub fn remove(&self) -> Result<()> {
        fs::remove_dir_all(&self.dir).with_context(|| format!("cannot remove {}", self.dir.display()))
    }
}

/// The base address of the Debian mirror that this system uses, or else of Debian's default one.
pub fn mirror() -> String {
    labelled_mirror("Debian").unwrap_or_else(|| DEFAULT_MIRROR.to_owned())
}

fn labelled_mirror(label: &str) -> Option<String> {
    let mut command = Command::new("apt-get");
    command.args(["indextargets", "--format", "$(LABEL)|$(REPO_URI)", "Created-By: Packages"]);
    find_mirror(&output_of(&mut command).ok()?, label)
}

/// Ubuntu's newer releases take their source packages from Debian, with the same original tarballs.
fn ubuntu_sources(mirror: &str) -> String {
    let keyring = "/usr/share/keyrings/ubuntu-archive-keyring.gpg";
    format!("Types: deb-src\nURIs: {mirror}\nSuites: devel resolute questing\nComponents: universe\nSigned-By: {keyring}\n")
}

/// A list of mirrors or a local directory would be missing in a chroot.
fn find_mirror(listed: &str, wanted: &str) -> Option<String> {
    listed
        .lines()
        .filter_map(|line| line.split_once('|'))
        .find(|(label, uri)| *label == wanted && uri.starts_with("http"))
        .map(|(_, uri)| uri.trim_end_matches('/').to_owned())
}

fn sources_text(kind: Kind, suites: &str, mirror: &str) -> String {
    let types = match kind {
        Kind::Source => "deb-src",
        Kind::Binary => "deb",
    };
    let mut text = format!("Types: {types}\nURIs: {mirror}\nSuites: {suites}\nComponents: main\n");
    if kind == Kind::Source {
        // Sources are pinned by their hashes, so a mirror that lags behind does no harm.
        text += "Check-Valid-Until: no\n";
    }
    // Without one, apt's own trusted keys are used.
    if let Some(keyring) = KEYRINGS.iter().find(|path| Path::new(path).exists()) {
        text += &format!("Signed-By: {keyring}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mirror_is_debians_own_part() {
        let listed = "Debian-Security|http://mirror.example/security/\nDebian|http://mirror.example/debian/\n";
        assert_eq!(find_mirror(listed, "Debian").as_deref(), Some("http://mirror.example/debian"));
        assert_eq!(find_mirror("Ubuntu|http://mirror.example/ubuntu/\n", "Debian"), None);
        assert_eq!(find_mirror("Debian|mirror+file:/etc/apt/mirrors/debian.list/\n", "Debian"), None);
    }

    #[test]
    fn only_the_wanted_kind_is_known() {
        let text = sources_text(Kind::Binary, "one two", "http://mirror.example/debian");
        assert!(text.starts_with("Types: deb\nURIs: http://mirror.example/debian\nSuites: one two\n"), "{text}");
        assert!(sources_text(Kind::Source, "one", "m").starts_with("Types: deb-src\n"));
    }
}
