//! Files that survive a loss of power.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Replaces a file in one step, and returns when that is on disk. A file must have one writer at a time.
///
/// # Errors
/// The disk is full, or cannot be written. The file then has its old or its new contents.
pub fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    let new = path.with_added_extension("new");
    File::create(&new)?.write_all(contents)?;
    publish(&new, path)
}

/// Gives a file, or a directory whose files are on disk, its final name. Returns when that is on disk.
///
/// # Errors
/// From fsync(2) or rename(2).
pub fn publish(staged: &Path, path: &Path) -> io::Result<()> {
    File::open(staged)?.sync_all()?;
    fs::rename(staged, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
