//! The files in the directory of a job. Each is JSON.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::archive::Archive;
use super::attribute::Attribute;
use super::ledger::Ledger;
use crate::job_calls::Start;
use crate::jobs::{Stream, Taken};

/// Of the directory's content.
pub const VERSION: u32 = 1;
const MAX_COMMAND_CHARS: usize = 200;

/// `job.json`: a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// [`VERSION`].
    pub version: u32,
    /// Its name, unique in the cluster.
    pub name: String,
    /// When it got that, in ms since 1970. This tells it from a job of a reinstalled node.
    pub created_ms: u64,
    /// Its user.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its command line.
    pub command: String,
    /// The name of its first program. Empty in the records of earlier releases.
    #[serde(default)]
    pub program: String,
    /// The processes whose parent the keeper has replaced, in the order of their pipeline.
    pub roots: Vec<i32>,
    /// What the keeper has taken over.
    pub streams: Vec<Stream>,
    /// Directories that it has taken along.
    pub taken: Vec<Taken>,
    /// Where it is.
    pub ledger: Ledger,
    /// A parked job resumes by itself, but not during this boot.
    pub resumes_after: Option<String>,
    /// Why it has not resumed.
    pub error: Option<String>,
}

/// `progress.json`: what keepers have seen of a job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The status of each root that has ended, as of wait(2).
    pub statuses: BTreeMap<i32, i32>,
    /// The token of the last input, and how much of it was written.
    pub last_input: (u64, usize),
}

/// `frozen.json`: the original processes of a saved job, until they are thawed or killed.
#[derive(Debug, Serialize, Deserialize)]
pub struct Frozen {
    /// The epoch in which they ran.
    pub epoch: u32,
    /// Their cgroup.
    pub freezer: PathBuf,
    /// Their number in the images.
    pub processes: usize,
}

/// `results/index.json`: the directories of an ended job that are saved over a reboot.
#[derive(Debug, Serialize, Deserialize)]
pub struct Results {
    /// The boot in which they were saved.
    pub boot: String,
    /// In the order of their files.
    pub archives: Vec<Archive>,
}

/// `launch.json`: all that is needed to start a detached job, also again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Launch {
    /// What its user has asked for, with the retries that are left.
    pub start: Start,
    /// Its user.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its supplementary groups.
    pub groups: Vec<u32>,
    /// See umask(2).
    pub umask: u32,
    /// Limits and scheduling.
    pub settings: Vec<Attribute>,
    /// The boot of its last keeper.
    pub boot: String,
}

impl Launch {
    /// Its command line, shortened.
    pub fn command(&self) -> String {
        let words: Vec<_> = self.start.words.iter().map(|word| String::from_utf8_lossy(&word.0)).collect();
        words.join(" ").split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_COMMAND_CHARS).collect()
    }

    /// The name of its program, without the directory.
    pub fn program(&self) -> String {
        let path = self.start.words.first().map(|word| Path::new(OsStr::from_bytes(&word.0)));
        path.and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned()
    }
}
