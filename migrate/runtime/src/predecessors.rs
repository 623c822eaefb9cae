//! Shims of this node that a newer one has replaced. Each serves its groups until the last of them has ended; its guests go home.
//!
//! A file per predecessor in `state_dir/predecessors` says how to reach it. Other nodes know only the node's port, so requests for a
//! predecessor's groups arrive at the newest shim, which forwards them.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use mosix_commit::MigrationId;
use serde::{Deserialize, Serialize};

/// Record of a predecessor: its sockets and its groups.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Predecessor {
    /// Its process ID.
    pub pid: i32,
    /// Control socket; accepts connections as long as the process runs.
    pub control: PathBuf,
    /// Socket for the file connections of its groups. Each starts with a message that names the group and the peer.
    pub files: PathBuf,
    /// Its groups at the time of its replacement; it gets no new ones.
    pub groups: BTreeSet<u64>,
    /// Copies that it knew to have been complete here without ever running; their homes may ask about them.
    pub never_ran: Vec<MigrationId>,
}

/// Folder of the predecessors' records.
pub fn folder(state_dir: &Path) -> PathBuf {
    state_dir.join("predecessors")
}

/// Returns the running predecessors, and removes the records and sockets of the others.
pub fn find(state_dir: &Path) -> Vec<Predecessor> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder(state_dir)).into_iter().flatten().flatten() {
        let record = std::fs::read(entry.path()).ok().and_then(|text| serde_json::from_slice::<Predecessor>(&text).ok());
        match record {
            Some(record) if record.is_running() => found.push(record),
            // The predecessor has exited. Its sockets do not parse as records, so they are removed here.
            Some(record) => {
                for path in [&entry.path(), &record.control, &record.files] {
                    // The predecessor may have removed them itself.
                    let _ = std::fs::remove_file(path);
                }
            }
            None => {}
        }
    }
    found
}

impl Predecessor {
    /// Whether it still listens, however long it may take to answer.
    fn is_running(&self) -> bool {
        std::os::unix::net::UnixStream::connect(&self.control).is_ok()
    }
}

/// Groups that belong to predecessors, not to this shim.
pub fn groups(predecessors: &[Predecessor]) -> BTreeSet<u64> {
    predecessors.iter().flat_map(|predecessor| predecessor.groups.iter().copied()).collect()
}

/// Copies that never ran, according to the predecessors' records.
pub fn never_ran(predecessors: &[Predecessor]) -> VecDeque<MigrationId> {
    predecessors.iter().flat_map(|predecessor| predecessor.never_ran.iter().copied()).collect()
}
