//! Shims of this node that a newer one has replaced. Each carries its groups until the last of them has ended; its guests go home.
//!
//! A file for each in `state_dir/predecessors` says how it is reached. Other nodes know only the node's port, so what they want of a predecessor's groups arrives at the newest shim,
//! which passes it on. Daemons of version 0.1.0 without shims write the same files when they are replaced.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use mosix_engine::commit::MigrationId;
use serde::{Deserialize, Serialize};

/// How a predecessor is reached.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Predecessor {
    pub pid: i32,
    /// Accepts connections as long as the process lives.
    pub control: PathBuf,
    /// Takes connections for the files of its groups, each after a [`Wanted`].
    pub files: PathBuf,
    /// What it had when it was replaced; it gets no more.
    pub groups: BTreeSet<u64>,
    /// Copies that were complete here and never ran, as far as it knew: their homes may ask.
    #[serde(default)]
    pub never_ran: Vec<MigrationId>,
    /// It speaks the shims' protocol at `control`.
    #[serde(default)]
    pub is_shim: bool,
}

/// Where they are described.
pub fn folder(state_dir: &Path) -> PathBuf {
    state_dir.join("predecessors")
}

/// All that still live. What the others left is removed.
pub fn find(state_dir: &Path) -> Vec<Predecessor> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder(state_dir)).into_iter().flatten().flatten() {
        let record = std::fs::read(entry.path()).ok().and_then(|text| serde_json::from_slice::<Predecessor>(&text).ok());
        match record {
            Some(record) if record.lives() => found.push(record),
            // Its own sockets have no record in them, and go with it.
            Some(record) => {
                for path in [&entry.path(), &record.control, &record.files] {
                    // It may have removed them itself.
                    let _ = std::fs::remove_file(path);
                }
            }
            None => {}
        }
    }
    found
}

impl Predecessor {
    /// It still listens, however long it may take to answer.
    fn lives(&self) -> bool {
        std::os::unix::net::UnixStream::connect(&self.control).is_ok()
    }
}

/// Groups that are none of this shim's business.
pub fn groups(predecessors: &[Predecessor]) -> BTreeSet<u64> {
    predecessors.iter().flat_map(|predecessor| predecessor.groups.iter().copied()).collect()
}

/// Copies that never ran, by what they knew.
pub fn never_ran(predecessors: &[Predecessor]) -> VecDeque<MigrationId> {
    predecessors.iter().flat_map(|predecessor| predecessor.never_ran.iter().copied()).collect()
}
