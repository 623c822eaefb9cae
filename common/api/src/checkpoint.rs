//! What `mosixctl checkpoint` keeps beside the images of a process, and how it is told to do so again and again.
//!
//! A folder is a checkpoint if it has the file [`FILE`]. Who is saved again and again has a folder of checkpoints, with numbers for names: the highest is the
//! newest. A checkpoint appears there whole, under its name, or not at all.
//!
//! | file | content |
//! |---|---|
//! | `*.img` | CRIU's images |
//! | `mapped-N` | mapped programs and libraries, and mapped data below `/usr` |
//! | `checkpoint.json` | the process; size and XXH3 checksum of each other file |
//! | `checkpoint.sum` | the checksum of `checkpoint.json` |

mod contents;
mod identity;

use std::path::{Path, PathBuf};

pub use contents::{Content, Intact, Manifest, SUM_FILE};
pub use identity::FileIdentity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Name of the file in the folder of a checkpoint.
pub const FILE: &str = "checkpoint.json";
/// Copies of the programs and libraries that were mapped have this name, followed by the number of the file in the images.
pub const MAPPED_PREFIX: &str = "mapped-";
/// Beside the control socket: a link to the CRIU that this node uses.
pub const CRIU_LINK: &str = "criu";
/// Of the folder's content. It rises when an older `mosixctl` would misunderstand it.
pub const VERSION: u32 = 1;

/// A saved process, with all that descended from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Checkpoint {
    /// [`VERSION`].
    pub version: u32,
    /// Pid at home.
    pub pid: i32,
    /// Command name.
    pub command: String,
    /// Owner's user id.
    pub uid: u32,
    /// Name of its home.
    pub home: String,
    /// When it stood still for this, in milliseconds since 1970.
    pub time_ms: u64,
    /// Pids of all its processes.
    pub processes: Vec<i32>,
    /// Size of all images, in bytes.
    pub bytes: u64,
    /// It was in a session that another process leads.
    pub shell_job: bool,
    /// The CRIU of its home at that time.
    pub criu: PathBuf,
    /// Files that it had open to write.
    pub files: Vec<SavedFile>,
    /// How long it may run on elsewhere after its home has gone, in ms.
    #[serde(default = "usual_lease_ms")]
    pub lease_ms: u64,
}

fn usual_lease_ms() -> u64 {
    60_000
}

/// A file as it was then. Its content is not in the images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SavedFile {
    /// Its path. In JSON an array of bytes if it is not UTF-8.
    #[serde(with = "any_path")]
    #[schemars(with = "String")]
    pub path: PathBuf,
    /// Its size.
    pub bytes: u64,
}

/// A path in JSON, for `#[serde(with)]`.
pub mod any_path {
    use std::ffi::OsString;
    use std::os::unix::ffi::{OsStrExt, OsStringExt};
    use std::path::{Path, PathBuf};

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Name {
        Text(String),
        Bytes(Vec<u8>),
    }

    /// As a string, or as an array of bytes if it is not UTF-8.
    pub fn serialize<S: Serializer>(path: &Path, to: S) -> Result<S::Ok, S::Error> {
        path.to_str().map_or_else(|| Name::Bytes(path.as_os_str().as_bytes().to_vec()), |text| Name::Text(text.to_owned())).serialize(to)
    }

    /// From either form.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<PathBuf, D::Error> {
        Ok(match Name::deserialize(from)? {
            Name::Text(text) => text.into(),
            Name::Bytes(bytes) => OsString::from_vec(bytes).into(),
        })
    }
}

/// A folder cannot be used as a checkpoint.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// There is none.
    #[error("{} is not a checkpoint: cannot read {FILE}: {source}", dir.display())]
    Missing {
        /// The folder.
        dir: PathBuf,
        /// Why not.
        r#source: std::io::Error,
    },
    /// It is not as it was written.
    #[error("{FILE} in {} is damaged: {source}", dir.display())]
    Damaged {
        /// The folder.
        dir: PathBuf,
        /// What does not fit.
        r#source: serde_json::Error,
    },
    /// One of its files is not as it was written.
    #[error("{} is damaged: {what}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// The process had written more than its files hold now.
    #[error("output that was written before the checkpoint in {} is missing from {files}. Put it back, or add --force", dir.display())]
    OutputLost {
        /// The folder.
        dir: PathBuf,
        /// The files, with their saved sizes.
        files: String,
    },
    /// A later version has written it.
    #[error("the checkpoint in {} has format version {version}; this program reads only version {VERSION}", dir.display())]
    Version {
        /// The folder.
        dir: PathBuf,
        /// Its version.
        version: u32,
    },
}

impl Checkpoint {
    /// Path of the file in a checkpoint's folder.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join(FILE)
    }

    /// Reads what is known of the checkpoint in `dir`.
    ///
    /// # Errors
    /// There is none, or a later version has written it.
    pub fn read(dir: &Path) -> Result<Self, CheckpointError> {
        let text = std::fs::read(Self::path(dir)).map_err(|source| CheckpointError::Missing { dir: dir.to_owned(), source })?;
        let saved: Self = serde_json::from_slice(&text).map_err(|source| CheckpointError::Damaged { dir: dir.to_owned(), source })?;
        if saved.version != VERSION {
            return Err(CheckpointError::Version { dir: dir.to_owned(), version: saved.version });
        }
        Ok(saved)
    }

    /// Files that were written, or are gone, since the process was saved. What it writes now comes where it would have come then.
    pub fn changed_files(&self) -> impl Iterator<Item = &SavedFile> {
        self.files.iter().filter(|file| file.has_changed(self.time_ms))
    }
}

impl SavedFile {
    /// It was written, or is gone, since then.
    #[must_use]
    pub fn has_changed(&self, time_ms: u64) -> bool {
        use std::os::unix::fs::MetadataExt;
        std::fs::metadata(&self.path).map_or(true, |now| {
            let changed_ms = now.mtime() * 1000 + now.mtime_nsec() / 1_000_000;
            now.len() != self.bytes || u64::try_from(changed_ms).is_ok_and(|changed_ms| changed_ms > time_ms)
        })
    }
}

/// The indexes of those `files` that a process has open for writing, unless it `is_own`. Takes a look at all descriptors of this machine.
pub fn written_by_others(files: &[SavedFile], is_own: impl Fn(i32) -> bool) -> Vec<usize> {
    use std::os::unix::fs::MetadataExt;
    let id = |path: &Path| std::fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let list = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let ids: Vec<_> = files.iter().map(|file| id(&file.path)).collect();
    let is_other =
        |entry: &std::fs::DirEntry| entry.file_name().to_str().and_then(|name| name.parse().ok()).is_some_and(|pid| !is_own(pid));
    let links =
        list(Path::new("/proc")).filter(|entry| !files.is_empty() && is_other(entry)).flat_map(|entry| list(&entry.path().join("fd")));
    // The mode of a link tells how its file was opened. Names are compared first, since stat(2) may wait for a file server.
    let is_named =
        |link: &Path| std::fs::read_link(link).is_ok_and(|path| files.iter().any(|file| file.path.file_name() == path.file_name()));
    let written = links.filter(|link| link.metadata().is_ok_and(|link| link.mode() & 0o200 != 0)).map(|link| link.path());
    let written: Vec<_> = written.filter(|link| is_named(link)).filter_map(|link| id(&link)).collect();
    (0..files.len()).filter(|index| ids[*index].is_some_and(|id| written.contains(&id))).collect()
}

/// The checkpoints in a folder of them, oldest first. What else is there does not count.
#[must_use]
pub fn numbers(dir: &Path) -> Vec<u32> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str()?.parse().ok().filter(|_| Checkpoint::path(&entry.path()).exists());
    let mut numbers: Vec<u32> = entries.filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}

/// `dir` itself if it is a checkpoint, or else the newest one in it.
#[must_use]
pub fn newest(dir: &Path) -> PathBuf {
    match numbers(dir).last() {
        Some(number) if !Checkpoint::path(dir).exists() => dir.join(number.to_string()),
        _ => dir.to_owned(),
    }
}

/// A process that is to be saved again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Plan {
    /// Pid at home.
    pub pid: i32,
    /// Folder for its checkpoints, an absolute path. Empty: one of the daemon's own, which goes with the process; other users than root have only such.
    pub dir: PathBuf,
    /// From one to the next.
    pub every_s: u64,
    /// So many stay.
    pub keep: u32,
    /// Most disk space for all of them; `null`: as much as they need.
    #[serde(default)]
    pub max_mib: Option<u64>,
    /// Name of another node that has the same ones, in a folder of the same name.
    #[serde(default)]
    pub copy_to: Option<String>,
    /// When it is lost with the node where it ran, it goes on at home from the last one.
    #[serde(default)]
    pub restart: bool,
    /// Then files that it has written since are cut to their size at that time.
    #[serde(default)]
    pub cut_files: bool,
}

/// Such a process as `mosixctl checkpoint` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanRow {
    /// What is wanted.
    #[serde(flatten)]
    pub plan: Plan,
    /// Command name.
    pub command: String,
    /// The last checkpoint.
    pub last: Option<Last>,
    /// Why there was none since.
    pub error: Option<String>,
}

/// The last checkpoint of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Last {
    /// Name of its folder.
    pub number: u32,
    /// When the process stood still for it, in ms since 1970.
    pub time_ms: u64,
    /// Size of all images.
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn saved(files: Vec<SavedFile>) -> Checkpoint {
        let (home, command) = ("a".into(), "x".into());
        let (version, processes, criu) = (VERSION, vec![5], "/criu".into());
        Checkpoint {
            version,
            pid: 5,
            command,
            uid: 0,
            home,
            time_ms: u64::MAX,
            processes,
            bytes: 1,
            shell_job: false,
            criu,
            files,
            lease_ms: 1,
        }
    }

    #[test]
    fn a_file_that_was_written_since_is_known() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "12345").unwrap();
        let at = |bytes| SavedFile { path: file.path().into(), bytes };
        let gone = SavedFile { path: "/nonexistent/log".into(), bytes: 0 };
        let saved = saved(vec![at(5), at(4), gone.clone()]);
        assert_eq!(saved.changed_files().cloned().collect::<Vec<_>>(), [at(4), gone]);
        assert!(at(5).has_changed(0), "it is as large, and younger");
    }

    #[test]
    fn only_whole_checkpoints_count() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!((numbers(dir.path()), newest(dir.path())), (Vec::new(), dir.path().to_owned()));
        let text = serde_json::to_string(&saved(Vec::new())).unwrap();
        for name in ["9", "10", "11", "12.partial", "notes"] {
            let one = dir.path().join(name);
            std::fs::create_dir(&one).unwrap();
            if name != "11" {
                std::fs::write(Checkpoint::path(&one), &text).unwrap();
            }
        }
        assert_eq!((numbers(dir.path()), newest(dir.path())), (vec![9, 10], dir.path().join("10")));
        assert_eq!(newest(&dir.path().join("9")), dir.path().join("9"));
        assert!(Checkpoint::read(&dir.path().join("9")).is_ok());
        assert!(matches!(Checkpoint::read(&dir.path().join("11")), Err(CheckpointError::Missing { .. })));
        std::fs::write(Checkpoint::path(&dir.path().join("9")), text.replace("\"version\":1", "\"version\":2")).unwrap();
        assert!(matches!(Checkpoint::read(&dir.path().join("9")), Err(CheckpointError::Version { version: 2, .. })));
    }
}
