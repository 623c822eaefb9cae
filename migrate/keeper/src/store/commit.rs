//! Changes the records of several jobs in one step. They are first written to one file beside the jobs' directories. While that exists, it
//! overrides the records in the directories.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};

use super::{Folder, RECORD, Record, load, store};

const FILE: &str = "commit.json";

/// Stores all of these records or none, also if the machine crashes. Their directories must have one parent.
pub fn commit(jobs: &[(Folder, Record)]) -> Result<()> {
    let dir = match jobs {
        [] => return Ok(()),
        [(folder, record)] => return folder.set_record(record),
        [(folder, _), ..] => parent(folder)?,
    };
    let _lock = lock(dir)?;
    apply(dir)?;
    store(&dir.join(FILE), &jobs.iter().map(|(_, record)| record).collect::<Vec<_>>())?;
    // The commit holds even if the disk is now full. The next change of a record tries again.
    let _ = apply(dir);
    Ok(())
}

/// The job's record in a commit that has not been applied.
pub(super) fn pending(folder: &Folder) -> Result<Option<Record>> {
    let records: Vec<Record> = load(&parent(folder)?.join(FILE))?.unwrap_or_default();
    Ok(records.into_iter().find(|record| folder.0.ends_with(&record.name)))
}

/// Applies a pending commit, which would override the next change of this job.
pub(super) fn finish(folder: &Folder) -> Result<()> {
    if pending(folder)?.is_none() {
        return Ok(());
    }
    let _lock = lock(parent(folder)?)?;
    apply(parent(folder)?)
}

fn apply(dir: &Path) -> Result<()> {
    let Some(records) = load::<Vec<Record>>(&dir.join(FILE))? else { return Ok(()) };
    for record in records.iter().filter(|record| dir.join(&record.name).exists()) {
        store(&dir.join(&record.name).join(RECORD), record)?;
    }
    fs::remove_file(dir.join(FILE))?;
    Ok(File::open(dir)?.sync_all()?)
}

fn parent(folder: &Folder) -> Result<&Path> {
    folder.0.parent().with_context(|| format!("{} is not the directory of a job", folder.0.display()))
}

fn lock(dir: &Path) -> Result<File> {
    File::open(dir).and_then(|file| file.lock().map(|()| file)).with_context(|| format!("cannot lock {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_that_is_cut_short_holds_for_all_jobs() {
        let dir = tempfile::tempdir().unwrap();
        let job = |name: &str, epoch: u32| -> (Folder, Record) {
            let record = serde_json::json!({
                "version": 1, "name": name, "created_ms": 0, "uid": 0, "gid": 0, "command": "", "roots": [], "streams": [], "taken": [],
                "ledger": { "epoch": epoch, "state": "parked" },
            });
            fs::create_dir_all(dir.path().join(name)).unwrap();
            (Folder(dir.path().join(name)), serde_json::from_value(record).unwrap())
        };
        let epochs = || ["a", "b"].map(|name| job(name, 0).0.record().unwrap().unwrap().ledger.epoch);
        commit(&[job("a", 1), job("b", 1)]).unwrap();
        // A directory in the place of a temporary file makes that write fail.
        for (obstacle, expected) in [("commit.json.new", [1, 1]), ("b/job.json.new", [2, 2])] {
            fs::create_dir(dir.path().join(obstacle)).unwrap();
            assert_eq!(commit(&[job("a", 2), job("b", 2)]).is_ok(), expected == [2, 2]);
            assert_eq!(epochs(), expected);
            fs::remove_dir(dir.path().join(obstacle)).unwrap();
        }
        commit(&[job("a", 3)]).unwrap();
        assert_eq!(epochs(), [3, 2]);
        assert!(!dir.path().join(FILE).exists());
    }
}
