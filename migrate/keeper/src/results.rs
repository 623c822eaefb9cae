//! Keeps the taken directories of an ended job over a reboot, which empties `/tmp` and each tmpfs. They may be the only copy of its results.

use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::Result;
use mosix_api::stored::job::{Record, Results};

use crate::archive::{self, Saved, file_in};
use crate::layout::is_volatile;
use crate::store::{self, Folder};
use crate::taken::Directory;

/// Written last, and removed first.
const INDEX: &str = "results/index.json";

/// Whether a reboot would delete one of the job's directories.
pub fn are_at_risk(folder: &Folder, record: &Record) -> bool {
    !folder.0.join(INDEX).exists() && volatile(folder, record).next().is_some()
}

/// Saves those directories in at most `room` bytes. Returns when they are on disk.
pub fn save(folder: &Folder, record: &Record, mut room: u64) -> Result<()> {
    let (dir, archives) = (dir_of(folder), volatile(folder, record).map(Directory::archive).collect::<Result<Vec<_>>>()?);
    fs::create_dir_all(&dir)?;
    for (index, archive) in archives.iter().enumerate() {
        room -=
            archive::pack(archive, (record.uid, record.gid), &file_in(&dir, index), room).inspect_err(|_| _ = fs::remove_dir_all(&dir))?;
    }
    rustix::fs::syncfs(File::open(&dir)?)?;
    store::store(&folder.0.join(INDEX), &Results { boot: store::boot(), archives })
}

/// `None` if nothing is saved.
pub fn load(folder: &Folder) -> Result<Option<Results>> {
    store::load(&folder.0.join(INDEX))
}

/// Whether the machine has rebooted since they were saved.
pub fn has_rebooted(results: &Results) -> bool {
    results.boot != store::boot()
}

fn saved<'a>(results: &'a Results, folder: &Folder, record: &Record) -> impl Iterator<Item = Saved<'a>> {
    let (dir, owner) = (dir_of(folder), (record.uid, record.gid));
    results.archives.iter().enumerate().map(move |(index, archive)| Saved {
        archive,
        file: file_in(&dir, index),
        owner,
        boot: &results.boot,
    })
}

/// Before a shutdown: keeps files that were deleted since the drain from returning. A new archive may take `room` bytes.
pub fn forget_deleted(results: &Results, folder: &Folder, record: &Record, room: u64) -> Result<()> {
    saved(results, folder, record).try_for_each(|saved| saved.forget_deleted(room))
}

/// Puts back what a boot has deleted, and deletes the archives.
pub fn restore(results: Results, folder: &Folder, record: &Record) -> Result<()> {
    saved(&results, folder, record).try_for_each(|saved| saved.provide(has_rebooted(&results), false))?;
    fs::remove_file(folder.0.join(INDEX))?;
    Ok(fs::remove_dir_all(dir_of(folder))?)
}

/// Adds the taken directories that a reboot would delete to the paths that are parked with a job. It need not have a file open in them.
pub(crate) fn with_taken(mut paths: Vec<PathBuf>, folder: &Folder) -> Result<Vec<PathBuf>> {
    if let Some(record) = folder.record()? {
        paths.extend(volatile(folder, &record).map(|dir| dir.path().to_owned()));
    }
    paths.sort();
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    Ok(paths)
}

fn dir_of(folder: &Folder) -> PathBuf {
    folder.0.join("results")
}

fn volatile<'a>(folder: &'a Folder, record: &'a Record) -> impl Iterator<Item = Directory<'a>> {
    Directory::all(folder, record).filter(|dir| dir.path().is_dir() && is_volatile(dir.path()) && !dir.is_removed())
}
