//! The IDs and capabilities that CRIU will give to the threads in some images.

use std::path::Path;

use super::ImageError;
use super::cores::Cores;

/// `task_state` of a zombie.
const DEAD: u32 = 2;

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
    let bits = |words: &[u32]| words.iter().take(2).rev().fold(0, |all: u64, word| all << 32 | u64::from(*word));
    let mut all = Vec::new();
    for (_, core) in Cores::read(dir)?.iter() {
        if core.tc.as_ref().is_none_or(|task| task.task_state != DEAD) || core.thread_core.is_some() {
            let it = core.thread_core.as_ref().and_then(|thread| thread.creds.clone()).unwrap_or_default();
            let gids = [vec![it.fsgid], it.groups, vec![it.gid, it.egid, it.sgid]].concat();
            all.push(Credentials::new(vec![it.uid, it.euid, it.suid, it.fsuid], gids, bits(&it.cap_prm) | bits(&it.cap_eff)));
        }
    }
    Ok(all)
}
