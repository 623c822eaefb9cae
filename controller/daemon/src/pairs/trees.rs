//! Folders that nodes should share: which they are, and whether one node sees at once what another one writes there.
//!
//! A file server that does not answer blocks whoever asks for a file: everything but the parsers belongs in a helper thread.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use mosix_eligibility::facts::{Mount, is_network_file_system};
use nix::sys::statfs::{AUTOFS_SUPER_MAGIC, statfs};
use serde::{Deserialize, Serialize};

/// Folders that are compared.
pub(super) const MAX_TREES: usize = 8;
/// What is mounted there is the system's own.
const SYSTEM: [&str; 5] = ["/dev/", "/proc/", "/run/", "/sys/", "/var/lib/"];

/// What it means for other nodes that a file system is mounted.
pub(super) trait Sharing {
    /// Others should have it, too.
    fn is_shared(&self) -> bool;
    /// An NFS client that keeps what it knows of a folder: what others change there is hidden for seconds.
    fn is_late(&self) -> bool;
}

impl Sharing for Mount {
    fn is_shared(&self) -> bool {
        is_network_file_system(&self.kind) && !self.has("ro") && !SYSTEM.iter().any(|system| self.path.starts_with(system))
    }

    fn is_late(&self) -> bool {
        let keeps_nothing = self.has("noac") || (self.has("acregmin=0") && self.has("acdirmin=0"));
        matches!(self.kind.as_str(), "nfs" | "nfs4") && !self.has("ro") && !keeps_nothing
    }
}

/// The folders that should be shared or served: home folders, that for temporary files, others that are served, and what comes from a file server.
pub(super) fn shared(mounts: &[Mount], temporary: &str, served: &[String]) -> Vec<String> {
    let is_automounted = |path: &str| mounts.iter().any(|mount| mount.path == path && mount.kind == "autofs");
    let usual = ["/home", temporary].into_iter().chain(served.iter().map(String::as_str));
    let usual = usual.filter(|path| !is_automounted(path)).map(str::to_owned);
    let mut trees: Vec<String> = Vec::new();
    for tree in usual.chain(mounts.iter().filter(|mount| mount.is_shared()).map(|mount| mount.path.clone())) {
        if trees.len() < MAX_TREES && !trees.contains(&tree) {
            trees.push(tree);
        }
    }
    trees
}

/// Where programs put temporary files, by the daemon's own variable or `/etc/environment`, which holds for all sessions.
pub(super) fn temporary(own: Option<String>, environment: &str) -> String {
    let configured = environment.lines().find_map(|line| Some(line.trim().strip_prefix("TMPDIR=")?.trim_matches(['"', '\'']).to_owned()));
    own.or(configured).filter(|path| path.starts_with('/')).unwrap_or_else(|| "/tmp".to_owned())
}

/// What came of writing a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Written {
    Done,
    /// The file server does not let root do it, or takes root for somebody else.
    NotRoot,
    /// For another reason: there is no such folder, or nobody may write there.
    Failed,
}

/// What a node sees of another one's file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Sight {
    /// It is there.
    Owner(u32),
    /// It is there, but whoever looks for it is not told.
    Late,
    Missing,
}

/// A file in such a folder, by which nodes find out whether they share it.
#[derive(Debug, Clone)]
pub(super) struct Probe(PathBuf);

impl Probe {
    /// The file of one of the two nodes. It need not be there.
    pub(super) fn new(tree: &str, key: u64, is_askers: bool) -> Self {
        let side = if is_askers { "a" } else { "b" };
        Self(Path::new(tree).join(format!(".mosix-{key:016x}-{side}")))
    }

    /// An automounter's directory has no files, and would ask its file server for each name.
    fn path(&self) -> io::Result<&Path> {
        let is_automounter = |dir: &Path| statfs(dir).is_ok_and(|found| found.filesystem_type() == AUTOFS_SUPER_MAGIC);
        if self.0.parent().is_some_and(is_automounter) { Err(ErrorKind::NotFound.into()) } else { Ok(&self.0) }
    }

    fn create(&self) -> io::Result<File> {
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path()?)
    }

    /// Makes the file, for this user.
    pub(super) fn write(&self, owner: u32) -> Written {
        let is_of = |file: &File, user: u32| file.metadata().is_ok_and(|found| found.uid() == user);
        match self.create() {
            Ok(file) if !is_of(&file, nix::unistd::geteuid().as_raw()) => Written::NotRoot,
            Ok(file) if fchown(&file, Some(owner), None).is_err() => Written::NotRoot,
            Ok(_) => Written::Done,
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Written::NotRoot,
            Err(_) => Written::Failed,
        }
    }

    /// Looks for it.
    pub(super) fn look(&self) -> Sight {
        if let Ok(found) = self.path().and_then(fs::symlink_metadata) {
            return Sight::Owner(found.uid());
        }
        // Whether a file can be made is decided by the server, not by what this node remembers.
        match self.create() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Sight::Late,
            made => {
                if made.is_ok() {
                    self.remove();
                }
                Sight::Missing
            }
        }
    }

    /// Has this node remember that there is no such file, as it does after a program has looked in vain.
    pub(super) fn miss(&self) {
        let _ = self.path().and_then(fs::symlink_metadata);
    }

    /// Deletes it, if it is there.
    pub(super) fn remove(&self) {
        let _ = self.path().and_then(fs::remove_file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(path: &str, kind: &str, options: &str) -> Mount {
        Mount::parse(&format!("36 35 98:0 / {path} rw,noatime master:1 - {kind} server:/x {options}")).unwrap()
    }

    #[test]
    fn an_nfs_client_hides_new_files_unless_told_not_to() {
        for (kind, options, is_late) in [
            ("nfs4", "rw,vers=4.2,hard", true),
            ("nfs", "rw,vers=3,acregmin=0,acregmax=0,acdirmin=0,acdirmax=0", false),
            ("nfs4", "rw,noac", false),
            ("nfs4", "rw,acregmin=0,acregmax=0", true),
            ("nfs4", "ro,vers=4.2", false),
            ("ext4", "rw", false),
        ] {
            assert_eq!(mount("/home", kind, options).is_late(), is_late, "{kind} {options}");
        }
    }

    #[test]
    fn shared_folders_are_found() {
        let mounts = [
            mount("/", "ext4", "rw"),
            mount("/home", "autofs", "rw"),
            mount("/home/anna", "nfs4", "rw"),
            mount("/srv/my\\040data", "ceph", "rw"),
            mount("/usr/share/doc", "nfs4", "ro"),
            mount("/run/user/1000/doc", "fuse.portal", "rw"),
        ];
        assert_eq!(shared(&mounts, "/tmp", &["/home".into(), "/srv".into()]), ["/tmp", "/srv", "/home/anna", "/srv/my data"]);
        assert_eq!(shared(&[mount("/home", "nfs4", "rw")], "/home/tmp", &[]), ["/home", "/home/tmp"]);
        let many: Vec<Mount> = (0..100).map(|number| mount(&format!("/home/u{number}"), "nfs4", "rw")).collect();
        assert_eq!(shared(&many, "/tmp", &[]).len(), MAX_TREES);
        assert!(Mount::parse("36 35 98:0 / /x rw").is_none());
    }

    #[test]
    fn temporary_files_have_a_configured_place() {
        assert_eq!(temporary(None, "PATH=/bin\nTMPDIR=\"/scratch\"\n"), "/scratch");
        assert_eq!(temporary(Some("/mine".into()), "TMPDIR=/scratch"), "/mine");
        assert_eq!((temporary(None, "TMPDIR=x"), temporary(None, "")), ("/tmp".into(), "/tmp".into()));
    }

    #[test]
    fn a_file_is_seen_where_it_was_written() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let in_tree = |dir: &tempfile::TempDir| Probe::new(dir.path().to_str().unwrap(), 7, true);
        let own = nix::unistd::geteuid().as_raw();
        assert_eq!((in_tree(&one).look(), in_tree(&one).write(own)), (Sight::Missing, Written::Done));
        assert_eq!((in_tree(&one).look(), in_tree(&other).look()), (Sight::Owner(own), Sight::Missing));
        assert_eq!(in_tree(&one).write(own), Written::Failed);
        in_tree(&one).remove();
        for dir in [&one, &other] {
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        }
        assert_eq!(Probe::new("/nowhere", 7, false).write(own), Written::Failed);
    }
}
