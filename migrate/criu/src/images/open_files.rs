//! The limit on open files (`ulimit -n`), which is raised for who is dumped and has no descriptor left: the copy gets the one from before.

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

/// Gives all processes in the image folder `dir` that have a raised limit the one from before. `raised` has both.
///
/// # Errors
/// An image cannot be read or written.
pub fn give_back(dir: &Path, raised: &[(Limit, Limit)]) -> Result<(), ImageError> {
    let mut cores = Cores::read(dir)?;
    for limit in cores.edit().filter_map(|(_, core)| core.tc.as_mut()?.rlimits.as_mut()?.rlimits.get_mut(OPEN_FILES)) {
        if let Some((_, before)) = raised.iter().find(|(now, _)| (now.soft, now.hard) == (limit.cur, limit.max)) {
            (limit.cur, limit.max) = (before.soft, before.hard);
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
        for (before, after) in [(87, 64), (90, 90)] {
            cores::write(dir.path(), 7, core(before));
            give_back(dir.path(), &[(limit(87), limit(64))]).unwrap();
            assert_eq!(cores::of_thread(dir.path(), 7).unwrap(), core(after));
        }
    }
}
