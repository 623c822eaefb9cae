//! CRIU's source: the original tarball from a newer Debian suite than the system's, pinned by its SHA-256.
//!
//! A private apt fetches it (see [`crate::private_apt`]). Whether apt says that it succeeded does not matter (it may not
//! find the packaging that goes with the tarball): the hash decides.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};

use crate::private_apt::{Kind, PrivateApt};
use crate::steplog::{StepLog, output_of};
use crate::tools::has_program;

/// Releases that were tried, best first, with the SHA-256 of `criu_VERSION.orig.tar.xz`.
pub const PINNED: [(&str, &str); 2] = [
    ("4.2.1", "29ec0ee09e296479fe7048c80980e8ef1d0684d0b0204c2b101dfea19f6725b9"),
    ("4.1.1", "f80a66cb3726bb2116266d4759ce3bcbfab7abdb6b6d430bf20dd41911717afe"),
];

/// Environment variable with the path of a tarball to take instead of asking apt.
pub const TARBALL_VARIABLE: &str = "MOSIX_CRIU_TARBALL";

/// Where the releases may be found; those that a mirror does not have are passed over.
const SUITES: &str = "forky sid trixie";

/// Maximum number of bytes that are read of a tarball. The pinned ones are far smaller.
const MAX_BYTES: u64 = 16 << 20;

/// A tarball whose hash is one of the pinned ones.
pub struct Source {
    /// Release.
    pub version: &'static str,
    /// The file.
    pub tarball: PathBuf,
    /// The bytes that were hashed. Another user may be able to change the file afterwards.
    contents: Vec<u8>,
}

impl Source {
    /// Reads a tarball.
    ///
    /// # Errors
    /// It cannot be read, or is none of the pinned ones.
    pub fn read(path: &Path) -> Result<Self> {
        let mut contents = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_BYTES).read_to_end(&mut contents))
            .with_context(|| format!("cannot read {}", path.display()))?;
        let found = format!("{:x}", Sha256::digest(&contents));
        let Some((version, _)) = PINNED.into_iter().find(|(_, hash)| *hash == found) else {
            bail!("{} has the wrong SHA-256: {}", path.display(), advice());
        };
        Ok(Self { version, tarball: path.to_path_buf(), contents })
    }

    /// The tarball that [`TARBALL_VARIABLE`] names, if it is set.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn from_environment() -> Result<Option<Self>> {
        let path = std::env::var_os(TARBALL_VARIABLE).filter(|path| !path.is_empty());
        path.map(|path| Self::read(Path::new(&path)).context(TARBALL_VARIABLE)).transpose()
    }

    /// Downloads the best release that can be had to `dir/download`, unless one is there. apt works in `dir/apt`.
    ///
    /// # Errors
    /// There is no apt, or its mirror has no pinned release.
    pub fn download(dir: &Path, log: &mut StepLog) -> Result<Self> {
        let tarball = |version: &str| dir.join("download").join(tarball_name(version));
        if let Some(source) = PINNED.into_iter().find_map(|(version, _)| Self::read(&tarball(version)).ok()) {
            return Ok(source);
        }
        ensure!(has_program("apt-get"), "cannot download CRIU's source without apt-get");
        log.stage("downloading CRIU's source");
        let apt = PrivateApt::create(dir, log, Kind::Source, SUITES)?;
        let available = versions_of_criu(&apt);
        for (version, _) in PINNED {
            let Some(package) = available.iter().find(|found| upstream(found) == version) else { continue };
            match download_package(&apt, package, &tarball(version), log) {
                Ok(source) => {
                    apt.remove()?;
                    return Ok(source);
                }
                Err(error) => log.note(&format!("criu {package} could not be had: {error:#}"))?,
            }
        }
        let wanted = PINNED.map(|(version, _)| version).join(" or ");
        let listed = if available.is_empty() { "none".to_owned() } else { available.join(" ") };
        bail!("cannot download the source of CRIU {wanted} from apt's mirror (versions listed there: {listed})")
    }

    /// Unpacks it into `dir`, which is emptied first. Returns the top of the source tree.
    ///
    /// # Errors
    /// `dir` cannot be written.
    pub fn unpack(&self, dir: &Path, log: &mut StepLog) -> Result<PathBuf> {
        let _ = fs::remove_dir_all(dir);
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let tarball = dir.join(tarball_name(self.version));
        fs::write(&tarball, &self.contents).with_context(|| format!("cannot write {}", tarball.display()))?;
        log.run(Command::new("tar").args(["--extract", "--no-same-owner", "--file"]).arg(&tarball).arg("--directory").arg(dir))?;
        Ok(dir.join(format!("criu-{}", self.version)))
    }
}

/// Says which file to get by hand, and where.
pub fn advice() -> String {
    let (version, hash) = PINNED[0];
    format!("get {} (SHA-256 {hash}) from pool/main/c/criu of a Debian mirror", tarball_name(version))
}

fn tarball_name(version: &str) -> String {
    format!("criu_{version}.orig.tar.xz")
}

/// `4.2.1-1` without Debian's revision.
fn upstream(version: &str) -> &str {
    version.rsplit_once('-').map_or(version, |(upstream, _)| upstream)
}

fn versions_of_criu(apt: &PrivateApt) -> Vec<String> {
    let listed = output_of(apt.command("apt-cache").args(["showsrc", "criu"])).unwrap_or_default();
    listed.lines().filter_map(|line| line.strip_prefix("Version: ")).map(str::to_owned).collect()
}

fn download_package(apt: &PrivateApt, package: &str, tarball: &Path, log: &mut StepLog) -> Result<Source> {
    let dir = tarball.parent().context("the tarball's path has no directory")?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut source = apt.command("apt-get");
    source.args(["source", "--download-only", "--tar-only"]).arg(format!("criu={package}")).current_dir(dir);
    let said = log.run(&mut source);
    Source::read(tarball).map_err(|error| {
        let _ = fs::remove_file(tarball);
        said.err().unwrap_or(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(path: &Path) -> String {
        Source::read(path).err().unwrap().to_string()
    }

    #[test]
    fn a_file_with_another_hash_is_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(tarball_name("4.2.1"));
        fs::write(&path, "something else").unwrap();
        let error = refusal(&path);
        assert!(error.contains("wrong SHA-256") && error.contains(PINNED[0].1), "{error}");
        assert!(refusal(&dir.path().join("absent")).starts_with("cannot read"));
    }

    #[test]
    fn revisions_are_not_part_of_the_release() {
        assert_eq!(upstream("4.2.1-1"), "4.2.1");
        assert_eq!(upstream("4.2.1"), "4.2.1");
    }
}
