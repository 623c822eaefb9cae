//! What a node says about itself when it is compared with another one.
//!
//! The node that asks decides what is compared: both sides answer the same [`Question`]. Everything here reads files and databases, and may block.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

use mosix_eligibility::facts::Mount;
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};

use super::trees::{MAX_TREES, Sharing};
use crate::sys;

/// Users that are compared.
const MAX_USERS: usize = 100;
/// The number of "nobody" on Debian, and what many servers make of root.
pub(super) const NOBODY: u32 = 65534;
/// Where an ELF file has its build id: Debian's linker puts it right after the headers.
const HEAD_BYTES: u64 = 4096;
/// Files that nearly every process has mapped: CRIU refuses one whose files are others at the target.
const FILES: [&str; 7] = [
    "/lib64/ld-linux-x86-64.so.2",
    "/usr/lib/locale/locale-archive",
    "/usr/lib/locale/C.utf8/LC_CTYPE",
    "/bin/sh",
    "/usr/bin/bash",
    "/usr/bin/perl",
    "/usr/bin/python3",
];
/// The same for the directory of the C library.
const LIBRARIES: [&str; 7] = ["libc.so.6", "libm.so.6", "libgcc_s.so.1", "libstdc++.so.6", "libtinfo.so.6", "libz.so.1", "libcrypto.so.3"];

/// What both nodes are to say.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Question {
    /// In the names of the files that this check makes.
    pub(super) key: u64,
    /// Folders that should be shared.
    pub(super) trees: Vec<String>,
    /// Users of the node that asks.
    pub(super) users: Vec<Account>,
    /// Files that processes of that node have mapped.
    pub(super) files: Vec<String>,
}

/// A user in one node's database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) id: u32,
}

/// What a node knows of a user of the one that asks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Known {
    /// Of the same name.
    pub(super) id: Option<u32>,
    /// Of the same id.
    pub(super) name: Option<String>,
}

/// What CRIU compares of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Version {
    pub(super) bytes: u64,
    /// Hexadecimal; empty if the file has none.
    pub(super) build_id: String,
}

/// About one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Facts {
    /// Name of the operating system's release.
    pub(super) release: String,
    /// Digest of its packages; `None` if its guests cannot have the `/usr` of their home.
    pub(super) software: Option<String>,
    /// Digest of the names in its `/usr`, if that is known in time.
    pub(super) software_names: Option<String>,
    /// Package version of the C library. Empty without dpkg.
    pub(super) libc: String,
    /// The kernel is told the right time, e.g. by NTP.
    pub(super) is_synchronised: bool,
    /// Since boot. The monotonic clock stands still meanwhile.
    pub(super) suspended_s: u64,
    /// As the question has them.
    pub(super) users: Vec<Known>,
    /// As the question has them.
    pub(super) files: Vec<Option<Version>>,
    /// Mounts where new files of other nodes appear late.
    pub(super) late_mounts: Vec<String>,
    /// Folders that processes of this home see wherever they run.
    pub(super) home_trees: Vec<String>,
}

impl Question {
    /// Of this node. `min_uid`: first of the users whose processes move by themselves.
    pub(super) fn new(key: u64, trees: Vec<String>, min_uid: u32) -> Self {
        let libraries = library_directory().into_iter().flat_map(|directory| LIBRARIES.map(|name| format!("{directory}/{name}")));
        let files = libraries.chain(FILES.map(str::to_owned)).filter(|file| fs::metadata(file).is_ok()).collect();
        Self { key, trees, users: users(min_uid), files }
    }

    /// As it came from another node.
    pub(super) fn bounded(mut self) -> Self {
        self.trees.truncate(MAX_TREES);
        self.users.truncate(MAX_USERS);
        self.files.truncate(FILES.len() + LIBRARIES.len());
        self
    }
}

impl Facts {
    /// Whether processes of this home see a directory wherever they run.
    pub(super) fn serves(&self, path: &str) -> bool {
        self.home_trees.iter().any(|tree| tree == path || tree == mosix_config::Files::ALL)
    }

    /// Of this node.
    pub(super) fn gather(question: &Question, home_trees: Vec<String>, software: Option<String>) -> Self {
        let known = |user: &Account| Known {
            id: User::from_name(&user.name).ok().flatten().map(|found| found.uid.as_raw()),
            name: User::from_uid(Uid::from_raw(user.id)).ok().flatten().map(|found| found.name),
        };
        Self {
            release: release(&text("/etc/os-release")),
            libc: package_version(&text("/var/lib/dpkg/status"), "libc6"),
            is_synchronised: sys::clock_is_synchronised(),
            suspended_s: mosix_protocol::clock::suspended().as_secs(),
            users: question.users.iter().map(known).collect(),
            files: question.files.iter().map(|file| version(file)).collect(),
            home_trees,
            software,
            software_names: None,
            late_mounts: Mount::all().iter().filter(|mount| mount.is_late()).map(|mount| mount.path.clone()).collect(),
        }
    }
}

/// The wall clock, in ns since 1970.
pub(super) fn wall_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}

/// Where this program has found its C library.
fn library_directory() -> Option<String> {
    mosix_sys::procfs::maps(&text("/proc/self/maps")).find_map(|entry| Some(entry.name.split_once("/libc.so.6")?.0.to_owned()))
}

fn text(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Who has processes or a home folder here.
fn users(min_uid: u32) -> Vec<Account> {
    let owners = |dir: &str, is_meant: fn(&str) -> bool| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let meant = entries.filter(move |entry| entry.file_name().to_str().is_some_and(is_meant));
        meant.filter_map(|entry| Some(entry.metadata().ok()?.uid())).collect::<BTreeSet<u32>>()
    };
    let (busy, at_home) = (owners("/proc", |name| name.bytes().all(|byte| byte.is_ascii_digit())), owners("/home", |_| true));
    let is_person = |id: &u32| *id >= min_uid.max(1) && *id != NOBODY;
    let ids = busy.iter().chain(at_home.difference(&busy)).copied().filter(is_person);
    let named = ids.filter_map(|id| Some(Account { name: User::from_uid(Uid::from_raw(id)).ok()??.name, id }));
    named.take(MAX_USERS).collect()
}

/// From `/etc/os-release`.
fn release(text: &str) -> String {
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).map(|value| value.trim_matches('"'));
    value("PRETTY_NAME").or(value("ID")).unwrap_or_default().to_owned()
}

/// From dpkg's list of packages; empty if it is not there.
fn package_version(status: &str, package: &str) -> String {
    let mut lines = status.lines().skip_while(|line| line.strip_prefix("Package: ") != Some(package));
    let version = lines.by_ref().take_while(|line| !line.is_empty()).find_map(|line| line.strip_prefix("Version: "));
    version.unwrap_or_default().to_owned()
}

fn version(path: &str) -> Option<Version> {
    let file = fs::File::open(path).ok()?;
    let bytes = file.metadata().ok().filter(fs::Metadata::is_file)?.len();
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    Some(Version { bytes, build_id: build_id(&head) })
}

/// The GNU build id in the head of an ELF file: a note of type 3 with 20 bytes.
fn build_id(head: &[u8]) -> String {
    const NOTE: &[u8; 16] = b"\x04\0\0\0\x14\0\0\0\x03\0\0\0GNU\0";
    let at = head.windows(NOTE.len()).position(|part| part == NOTE);
    let id = at.and_then(|at| head.get(at + NOTE.len()..)?.get(..20)).unwrap_or_default();
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_from_debians_files() {
        assert_eq!(release("ID=debian\nPRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\n"), "Debian GNU/Linux 12 (bookworm)");
        assert_eq!((release("ID=arch\n"), release("")), ("arch".into(), String::new()));
        let status =
            "Package: libc6-dev\nVersion: 1\n\nPackage: libc6\nStatus: install ok installed\nVersion: 2.36-9\n\nPackage: z\nVersion: 3\n";
        assert_eq!(package_version(status, "libc6"), "2.36-9");
        assert_eq!((package_version(status, "zz"), package_version("Package: libc6\n\nVersion: 3\n", "libc6")), Default::default());
    }

    #[test]
    fn a_library_is_known_by_its_build() {
        let own = version(&(library_directory().unwrap() + "/libc.so.6")).unwrap();
        assert!(own.bytes > 100_000 && own.build_id.len() == 40, "{own:?}");
        assert_eq!((version("/"), version("/nowhere"), build_id(b"\x7fELF")), (None, None, String::new()));
    }

    #[test]
    fn users_are_known_by_name_and_by_number() {
        let account = |name: &str, id| Account { name: name.into(), id };
        let question = Question { users: vec![account("root", 0), account("nobody-has-this", 0)], ..Question::default() };
        let facts = Facts::gather(&question, Vec::new(), None);
        let root = Some("root".to_owned());
        assert_eq!(facts.users, [Known { id: Some(0), name: root.clone() }, Known { id: None, name: root }]);
    }
}
