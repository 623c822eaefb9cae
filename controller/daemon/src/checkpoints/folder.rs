//! The folder with the checkpoints of one process: `1`, `2`, `3` and so on. All of this waits for the disk.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::checkpoint::{Checkpoint, Plan, numbers};
use mosix_api::format::bytes;
use nix::sys::statvfs::statvfs;

/// Part of a file system that stays free.
const FREE: u64 = 20;

const FORGOTTEN: Duration = Duration::from_secs(30 * 24 * 3600);

/// How many checkpoints may stay, and how much they may need.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    pub(super) keep: usize,
    pub(super) max_bytes: u64,
}

impl Bounds {
    pub(super) fn of(plan: &Plan) -> Self {
        let max_bytes = plan.max_mib.map_or(u64::MAX, |mib| mib.saturating_mul(1 << 20));
        Self { keep: usize::try_from(plan.keep).unwrap_or(usize::MAX), max_bytes }
    }

    /// The same with no more disk space than that.
    pub(super) fn at_most(self, max_bytes: u64) -> Self {
        Self { max_bytes: self.max_bytes.min(max_bytes), ..self }
    }
}

/// Refuses a folder that has those of another process: they must be neither removed nor mistaken for this one's.
pub(super) fn expect_of(dir: &Path, home: &str, pid: i32) -> Result<()> {
    // A damaged one must not end the saving.
    let mut all = numbers(dir).into_iter().rev().map(|number| Checkpoint::read(&dir.join(number.to_string())));
    let Some(newest) = all.next() else { return Ok(()) };
    let last = newest.or_else(|error| all.find(Result::is_ok).unwrap_or(Err(error)))?;
    if (last.home.as_str(), last.pid) != (home, pid) {
        let (dir, other) = (dir.display(), last.home);
        bail!("{dir} has checkpoints of process {} ({}) of {other}: use another directory, or delete it", last.pid, last.command);
    }
    Ok(())
}

/// Makes the folder and room for a checkpoint of `needed` bytes, for which older ones may have to go. Returns its number.
pub(super) fn make_room(dir: &Path, bounds: Bounds, needed: u64) -> Result<u32> {
    let making = || {
        if let Some(parent) = dir.parent() {
            fs::create_dir_all(parent)?;
        }
        match fs::DirBuilder::new().mode(0o700).create(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
            done => done,
        }
    };
    making().with_context(|| format!("cannot create the directory {}", dir.display()))?;
    // What a crash has left.
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_name().to_str().and_then(|name| name.strip_suffix(".partial")).is_some_and(|number| number.parse::<u32>().is_ok()) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    remove_old(dir, bounds, needed)?;
    let kept: u64 = numbers(dir).iter().map(|number| size(dir, *number)).sum();
    if kept.saturating_add(needed) > bounds.max_bytes {
        let (most, all) = (bytes(bounds.max_bytes), bytes(kept + needed));
        bail!("the last and the next checkpoint would need {all}, but the limit is {most}");
    }
    let disk = statvfs(dir)?;
    let (free, whole) = (disk.blocks_available() * disk.fragment_size(), disk.blocks() * disk.fragment_size());
    if free < needed.saturating_add(whole / FREE) {
        bail!("the disk of {} has {} free, but the checkpoint needs {}", dir.display(), bytes(free), bytes(needed));
    }
    Ok(numbers(dir).last().map_or(1, |last| last + 1))
}

/// Folders in `base` that nobody has used for [`FORGOTTEN`]: copies of a home that is gone, and what was lost and never restored.
pub(super) fn remove_forgotten(base: &Path, used: &[PathBuf]) {
    let is_old =
        |path: &Path| fs::metadata(path).and_then(|found| found.modified()).is_ok_and(|at| at.elapsed().is_ok_and(|age| age > FORGOTTEN));
    let folders = fs::read_dir(base).into_iter().flatten().flatten().map(|entry| entry.path());
    for folder in folders.filter(|folder| !used.contains(folder) && is_old(folder)) {
        if let Err(error) = fs::remove_dir_all(&folder) {
            tracing::warn!("cannot remove {}: {error}", folder.display());
        }
    }
}

/// Removes the oldest, but never the newest, while there are too many or the next one has no room.
pub(super) fn remove_old(dir: &Path, bounds: Bounds, needed: u64) -> Result<()> {
    let kept: Vec<(u32, u64)> = numbers(dir).into_iter().map(|number| (number, size(dir, number))).collect();
    for (number, _) in &kept[..outdated(&kept, bounds, needed)] {
        let (old, gone) = (dir.join(number.to_string()), dir.join(format!("{number}.partial")));
        // Half of one must not look whole.
        fs::rename(&old, &gone).and_then(|()| fs::remove_dir_all(&gone)).with_context(|| format!("cannot remove {}", old.display()))?;
    }
    Ok(())
}

/// How many of these must go, from the oldest on.
fn outdated(kept: &[(u32, u64)], bounds: Bounds, needed: u64) -> usize {
    let fits = |from: usize| {
        let size: u64 = kept[from..].iter().map(|(_, size)| size).sum();
        kept.len() - from <= bounds.keep && size.saturating_add(needed) <= bounds.max_bytes
    };
    (0..kept.len()).find(|from| fits(*from)).unwrap_or(kept.len()).min(kept.len().saturating_sub(1))
}

/// Disk space of one.
fn size(dir: &Path, number: u32) -> u64 {
    let entries = fs::read_dir(dir.join(number.to_string())).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|found| found.blocks() * 512).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_go_and_the_newest_stays() {
        let kept = [(3, 100), (4, 100), (5, 150)];
        let outdated = |keep, max_bytes, needed| super::outdated(&kept, Bounds { keep, max_bytes }, needed);
        assert_eq!(outdated(3, u64::MAX, 1), 0);
        assert_eq!(outdated(2, u64::MAX, 0), 1);
        assert_eq!(outdated(9, 350, 0), 0);
        assert_eq!(outdated(9, 350, 150), 2);
        assert_eq!(outdated(9, 100, 0), 2, "there would be none");
        assert_eq!(super::outdated(&[], Bounds { keep: 1, max_bytes: 0 }, 9), 0);
    }

    #[test]
    fn what_a_crash_has_left_goes_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let saved = dir.path().join("a/b");
        let bounds = Bounds { keep: 1, max_bytes: u64::MAX };
        assert_eq!(make_room(&saved, bounds, 0).unwrap(), 1);
        for name in ["1.partial", "x.partial", "7", "8"] {
            fs::create_dir(saved.join(name)).unwrap();
            fs::write(Checkpoint::path(&saved.join(name)), "{}").unwrap();
        }
        assert_eq!(make_room(&saved, bounds, 0).unwrap(), 9);
        let mut left: Vec<_> = fs::read_dir(&saved).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["8", "x.partial"]);
        assert!(make_room(&saved, bounds, u64::MAX / 2).unwrap_err().to_string().contains("free"));
        assert!(expect_of(&saved, "a", 5).is_err());
    }
}
