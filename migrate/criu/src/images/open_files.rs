//! The limit on open files (`ulimit -n`), which is raised for who is dumped and has no descriptor left: the copy gets the one from before.

use std::collections::BTreeMap;
use std::path::Path;

use super::ImageError;
use super::cores::Cores;

const OPEN_FILES: usize = libc::RLIMIT_NOFILE as usize;

/// A soft and a hard limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Soft.
    pub soft: u64,
    /// Hard.
    pub hard: u64,
}

/// Gives processes in the image directory `dir` their `own` limits.
///
/// # Errors
/// An image cannot be read or written.
pub fn give_back(dir: &Path, own: &BTreeMap<i32, Limit>) -> Result<(), ImageError> {
    let mut cores = Cores::read(dir)?;
    for (pid, core) in cores.edit() {
        let limit = core.tc.as_mut().and_then(|task| task.rlimits.as_mut()?.rlimits.get_mut(OPEN_FILES));
        if let Some((limit, own)) = limit.zip(own.get(&pid)) {
            (limit.cur, limit.max) = (own.soft, own.hard);
        }
    }
    cores.save()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::messages::{Core, Rlimit, TaskCore, TaskRlimits};

    #[test]
    fn only_raised_limits_are_given_back() {
        let dir = tempfile::tempdir().unwrap();
        let limit = |soft| Limit { soft, hard: 100 };
        let core = |files| {
            let rlimits = (0..16).map(|resource| Rlimit { cur: if resource == OPEN_FILES { files } else { 87 }, max: 100 }).collect();
            Core { tc: Some(TaskCore { rlimits: Some(TaskRlimits { rlimits }), ..TaskCore::default() }), ..Core::default() }
        };
        for (pid, after) in [(7, 64), (8, 87)] {
            cores::write(dir.path(), 7, core(87));
            give_back(dir.path(), &BTreeMap::from([(pid, limit(64))])).unwrap();
            assert_eq!(cores::of_thread(dir.path(), 7).unwrap(), core(after));
        }
    }
}
