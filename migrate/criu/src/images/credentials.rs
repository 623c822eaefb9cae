//! The IDs and capabilities that CRIU will give to the threads in some images.

use std::path::Path;

use super::ImageError;
use super::file::{Image, Kind};

/// `task_state` of a zombie.
const DEAD: u32 = 2;

/// The fields of `core_entry` that lead to them.
#[derive(Clone, PartialEq, prost::Message)]
struct Core {
    #[prost(message, optional, tag = "3")]
    task: Option<Task>,
    #[prost(message, optional, tag = "5")]
    thread_core: Option<ThreadCore>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Task {
    #[prost(uint32, required, tag = "1")]
    state: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ThreadCore {
    #[prost(message, optional, tag = "10")]
    credentials: Option<Entry>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Entry {
    #[prost(uint32, required, tag = "1")]
    uid: u32,
    #[prost(uint32, required, tag = "2")]
    gid: u32,
    #[prost(uint32, required, tag = "3")]
    euid: u32,
    #[prost(uint32, required, tag = "4")]
    egid: u32,
    #[prost(uint32, required, tag = "5")]
    suid: u32,
    #[prost(uint32, required, tag = "6")]
    sgid: u32,
    #[prost(uint32, required, tag = "7")]
    fsuid: u32,
    #[prost(uint32, required, tag = "8")]
    fsgid: u32,
    #[prost(uint32, repeated, packed = "false", tag = "10")]
    permitted: Vec<u32>,
    #[prost(uint32, repeated, packed = "false", tag = "11")]
    effective: Vec<u32>,
    #[prost(uint32, repeated, packed = "false", tag = "14")]
    groups: Vec<u32>,
}

/// The privileges of one thread.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// Its user IDs.
    pub uids: Vec<u32>,
    /// Its filesystem group ID, its supplementary groups, and its other group IDs.
    pub gids: Vec<u32>,
    /// Its permitted and effective capabilities.
    pub capabilities: u64,
}

impl Credentials {
    /// From its fields.
    pub fn new(uids: Vec<u32>, gids: Vec<u32>, capabilities: u64) -> Self {
        Self { uids, gids, capabilities }
    }
}

/// Those of each living thread in `dir`. One whose image names none would remain root.
///
/// # Errors
/// An image cannot be read.
pub fn of_all_threads(dir: &Path) -> Result<Vec<Credentials>, ImageError> {
    let failed = |source| ImageError::Io { path: dir.to_owned(), source };
    let bits = |words: &[u32]| words.iter().take(2).rev().fold(0, |all: u64, word| all << 32 | u64::from(*word));
    let mut all = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if !path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("core-") && name.ends_with(".img")) {
            continue;
        }
        let core: Core = Image::open(&path, Kind::Core)?.only()?;
        if core.task.is_none_or(|task| task.state != DEAD) || core.thread_core.is_some() {
            let it = core.thread_core.and_then(|thread| thread.credentials).unwrap_or_default();
            let gids = [vec![it.fsgid], it.groups, vec![it.gid, it.egid, it.sgid]].concat();
            all.push(Credentials::new(vec![it.uid, it.euid, it.suid, it.fsuid], gids, bits(&it.permitted) | bits(&it.effective)));
        }
    }
    Ok(all)
}
