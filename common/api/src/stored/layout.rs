//! `layout.json` beside the images of a job: its streams and files.

use std::path::{Path, PathBuf};

use mosix_model::Features;
use serde::{Deserialize, Serialize};

use super::archive::Archive;
use crate::checkpoint::any_path;
use crate::jobs::Stream;

/// A job as it runs, or as it was saved.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Layout {
    /// The user of all its processes.
    pub uid: u32,
    /// The group of the first one.
    pub gid: u32,
    /// The IDs of all its threads.
    pub pids: Vec<i32>,
    /// Resident memory.
    pub memory_bytes: u64,
    /// What its keeper takes over.
    pub ends: Vec<End>,
    /// What it uses by path.
    pub files: Vec<UsedFile>,
    /// It has sockets or FIFOs that work only on this machine.
    pub has_network: bool,
    /// The kernel's boot ID, during which the device numbers of `files` hold.
    pub boot: String,
    /// Those of the CPU on which it was saved.
    pub features: Features,
    /// The directories and files of the archives beside its images, in their order.
    pub archives: Vec<Archive>,
    /// Its first process leads a session.
    pub leads_session: bool,
}

/// The job's end of a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct End {
    /// Which one.
    pub stream: Stream,
    /// CRIU's names of it.
    pub keys: Vec<String>,
    /// Where the job has it open.
    pub fds: Vec<Descriptor>,
}

/// A descriptor of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Descriptor {
    /// The process.
    pub pid: i32,
    /// Its number there.
    pub fd: i32,
}

/// A file or directory of a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UsedFile {
    /// Absolute.
    #[serde(with = "any_path")]
    pub path: PathBuf,
    /// What the job does with it.
    pub how: Use,
    /// Device and inode.
    pub id: (u64, u64),
    /// It is on a file server.
    pub is_remote: bool,
    /// As the job has left it.
    pub version: Version,
}

/// Size and time of modification.
pub type Version = (u64, i64, i64);

/// How a job uses a file. If in several ways, the last one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Use {
    /// It may open it later.
    Argument,
    /// A program or library, of which the checkpoint has a copy.
    Program,
    /// A directory, or a file that it only appends to: others may change it.
    Place,
    /// It depends on the contents.
    Contents,
    /// It holds a shared lock.
    ReadLock,
    /// It holds an exclusive lock.
    WriteLock,
}

impl Layout {
    /// The paths of its archives.
    pub fn archived(&self) -> Vec<PathBuf> {
        self.archives.iter().map(|archive| archive.path.clone()).collect()
    }

    /// What CRIU must leave out.
    pub fn external(&self) -> Vec<String> {
        self.ends.iter().filter(|end| end.stream == Stream::Terminal || end.is_file()).flat_map(|end| end.keys.clone()).collect()
    }

    /// Whether this job has a lock on a file that the other one uses.
    pub fn locks_file_of(&self, other: &Self) -> bool {
        self.files.iter().any(|file| file.how >= Use::ReadLock && other.files.iter().any(|used| used.id == file.id))
    }

    /// Whether the job uses this directory, or anything in it.
    pub fn has_files_below(&self, dir: &Path) -> bool {
        self.files.iter().any(|file| file.path.starts_with(dir))
    }
}

impl End {
    /// It is a deleted file, in which cron collects output.
    pub fn is_file(&self) -> bool {
        self.keys.iter().any(|key| key.starts_with("file["))
    }

    /// Its path in `/proc`, while the job runs.
    pub fn link(&self) -> Option<String> {
        self.fds.first().map(|Descriptor { pid, fd }| format!("/proc/{pid}/fd/{fd}"))
    }
}
