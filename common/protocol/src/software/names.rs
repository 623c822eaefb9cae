//! A digest of the files in `/usr`. It finds what was installed without a package, as by `npm install -g`, or edited.
//!
//! dpkg and rpm set modification times in whole seconds, so a file with another time was written on this node. Its contents count; of the
//! others, only name and size. Only the first scan reads all directories. Later ones read those in which the directory itself or such a
//! file has another change time than in the index in `state_dir`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{OF_MACHINE, short_hex};

const ROOT: &str = "/usr";
/// Below the root: what home always serves, documentation, and what belongs to the machine.
const SKIPPED: [&str; 10] = [
    "local",
    "share/doc",
    "share/info",
    "share/man",
    "lib/.build-id",
    "lib/firmware",
    "lib/modules",
    "lib/sysimage",
    "lib/systemd",
    "lib/udev",
];
/// Files in `state_dir`. The second one is also the lock.
const INDEX: &str = "software-index";
const LAST: &str = "software-names";
/// The moves of a burst share one scan.
const LIFETIME: Duration = Duration::from_secs(2);
/// With more, the digest is unknown.
const MAX_DIRECTORIES: usize = 200_000;
/// Of larger files only the size counts.
const MAX_HASHED_BYTES: u64 = 1 << 20;

/// Inode number and change time.
type Version = (u64, i64, i64);
type Index = BTreeMap<OsString, Directory>;

#[derive(Serialize, Deserialize)]
struct Directory {
    version: Version,
    digest: [u8; 32],
    subdirectories: Vec<OsString>,
    /// The paths of the files that were written on this node.
    written: Vec<(OsString, Version)>,
}

impl Directory {
    fn is_current(&self, version: Version) -> bool {
        let is_unchanged = |(path, known): &(OsString, Version)| fs::symlink_metadata(path).is_ok_and(|found| version_of(&found) == *known);
        self.version == version && self.written.iter().all(is_unchanged)
    }
}

fn version_of(found: &Metadata) -> Version {
    (found.ino(), found.ctime(), found.ctime_nsec())
}

/// `None` if it is not known within `patience`. The scan then continues, for a later call.
pub fn digest(state_dir: &Path, patience: Duration) -> Option<String> {
    let ((sender, result), state_dir) = (std::sync::mpsc::channel(), state_dir.to_owned());
    std::thread::Builder::new().name("software".into()).spawn(move || sender.send(update(&state_dir))).ok()?;
    result.recv_timeout(patience).ok()?.ok()
}

/// Whether the first scan is complete.
pub fn is_indexed(state_dir: &Path) -> bool {
    state_dir.join(INDEX).exists()
}

/// Makes the next scan read all directories.
pub fn forget(state_dir: &Path) {
    // There may be no index yet.
    let _ = fs::remove_file(state_dir.join(INDEX)).and_then(|()| fs::write(state_dir.join(LAST), ""));
}

fn update(state_dir: &Path) -> io::Result<String> {
    let lock = File::options().read(true).append(true).create(true).open(state_dir.join(LAST))?;
    lock.lock()?;
    let last = io::read_to_string(&lock)?;
    if !last.is_empty() && lock.metadata()?.modified()?.elapsed().is_ok_and(|age| age < LIFETIME) {
        return Ok(last);
    }
    let known = postcard::from_bytes(&fs::read(state_dir.join(INDEX)).unwrap_or_default()).unwrap_or_default();
    let index = scan(Path::new(ROOT), known)?;
    let digest = digest_of(&index);
    fs::write(state_dir.join(INDEX), postcard::to_stdvec(&index).map_err(io::Error::other)?)?;
    fs::write(state_dir.join(LAST), &digest).map(|()| digest)
}

fn digest_of(index: &Index) -> String {
    short_hex(&index.values().fold(Sha256::new(), |hash, directory| hash.chain_update(directory.digest)).finalize())
}

/// Mounts below `root` are left out: they are compared by themselves.
fn scan(root: &Path, mut known: Index) -> io::Result<Index> {
    let (device, skipped) = (root.metadata()?.dev(), SKIPPED.map(|name| root.join(name).into_os_string()));
    let (mut waiting, mut index) = (vec![root.as_os_str().to_owned()], Index::new());
    while let Some(path) = waiting.pop() {
        let found = fs::symlink_metadata(&path)?;
        if found.dev() != device {
            continue;
        }
        if index.len() >= MAX_DIRECTORIES {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        let version = version_of(&found);
        let directory = known.remove(&path).filter(|known| known.is_current(version)).map_or_else(|| read(&path, version, &skipped), Ok)?;
        waiting.extend(directory.subdirectories.iter().map(|name| Path::new(&path).join(name).into_os_string()));
        index.insert(path, directory);
    }
    Ok(index)
}

fn read(path: &OsStr, version: Version, skipped: &[OsString]) -> io::Result<Directory> {
    let mut entries =
        fs::read_dir(path)?.map(|entry| entry.map(|entry| (entry.file_name(), entry))).collect::<io::Result<BTreeMap<_, _>>>()?;
    entries.retain(|name, entry| !is_ignored(&name.to_string_lossy()) && !skipped.contains(&entry.path().into_os_string()));
    let (mut hash, mut subdirectories, mut written) = (Sha256::new(), Vec::new(), Vec::new());
    for (name, entry) in entries {
        let kind = entry.file_type()?;
        hash.update([name.as_encoded_bytes(), &[0, kind.is_dir().into()]].concat());
        if kind.is_dir() {
            subdirectories.push(name);
        } else if kind.is_symlink() {
            hash.update(fs::read_link(entry.path())?.as_os_str().as_encoded_bytes());
        } else if kind.is_file() && !is_cache(Path::new(&name)) {
            let found = entry.metadata()?;
            hash.update(found.len().to_le_bytes());
            if found.mtime_nsec() != 0 {
                hash.update(if found.len() <= MAX_HASHED_BYTES { fs::read(entry.path())? } else { Vec::new() });
                written.push((entry.path().into_os_string(), version_of(&found)));
            }
        }
    }
    Ok(Directory { version, digest: hash.finalize().into(), subdirectories, written })
}

/// Packages generate these on each machine, with different bytes.
fn is_cache(name: &Path) -> bool {
    name.extension().is_some_and(|extension| ["cache", "jsa", "pyc"].map(OsStr::new).contains(&extension))
}

/// Python and fontconfig write their caches when they are first used.
fn is_ignored(name: &str) -> bool {
    ["__pycache__", ".uuid"].contains(&name) || OF_MACHINE.iter().any(|start| name.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_file_changes_the_digest_unless_it_belongs_to_the_machine() {
        let root = tempfile::tempdir().unwrap();
        let add = |path: &str| fs::create_dir_all(root.path().join(path)).unwrap();
        add("lib/python3/site");
        let first = scan(root.path(), Index::new()).unwrap();
        let before = digest_of(&first);
        // Older kernels advance change times only with their timer.
        std::thread::sleep(Duration::from_millis(20));
        ["local/bin", "lib/modules/6.1", "lib/grub", "lib/python3/__pycache__"].into_iter().for_each(add);
        let second = scan(root.path(), first).unwrap();
        assert_eq!(digest_of(&second), before);
        fs::write(root.path().join("lib/python3/site/own.py"), "").unwrap();
        let after = digest_of(&scan(root.path(), second).unwrap());
        assert_ne!(after, before);
        assert_eq!(after, digest_of(&scan(root.path(), Index::new()).unwrap()));
    }

    #[test]
    fn an_edit_that_keeps_name_and_size_changes_the_digest() {
        let root = tempfile::tempdir().unwrap();
        let (mut index, mut digests) = (Index::new(), Vec::new());
        for text in ["x = 1", "x = 2", "x = 1"] {
            std::thread::sleep(Duration::from_millis(20));
            fs::write(root.path().join("own.py"), text).unwrap();
            index = scan(root.path(), index).unwrap();
            digests.push(digest_of(&index));
        }
        assert!(digests[0] != digests[1] && digests[0] == digests[2]);
    }
}
