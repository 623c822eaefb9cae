//! Tells a job's changes to its copy from the changes to the original.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use mosix_api::stored::manifest::{Entries, History, Manifest, contents_of, parent};

use crate::copy::tree::{Scan, Tree};

/// Records how a new copy differs from the manifest that it was made from, so that this does not count as the job's change.
pub(crate) fn record_arrival(history: &mut History, sent: &Manifest, copy: &Tree) -> Result<()> {
    let mut found = copy.scan(|_, metadata| metadata.is_dir())?.entries;
    let pairs = history.intended(sent).into_iter().filter_map(|(name, intended)| {
        let actual = found.remove(&name)?.attributes;
        (actual != intended.attributes).then_some((name, (intended.attributes, actual)))
    });
    history.substitutes = pairs.collect();
    Ok(())
}

/// For each name, the last version that the job's tree and the local one had in common.
pub(crate) fn common(history: &History, job: &Entries, local: &Scan, taken_ms: u64) -> Entries {
    let Some(base) = &history.base else { return estimate(job, local, taken_ms) };
    let mut common = base.entries.clone();
    for Manifest { entries: version, .. } in &history.returns {
        common.retain(|name, _| version.contains_key(name) || local.entries.contains_key(name));
        for (name, entry) in version {
            let has_arrived = contents_of(&local.entries, name) == Some(&entry.contents);
            if has_arrived && contents_of(&common, name) != Some(&entry.contents) {
                common.insert(name.clone(), entry.clone());
            }
        }
    }
    // A file that is missing from a recreated directory was lost with the old one, not deleted on purpose.
    if local.metadata.get(OsStr::new("")).is_some_and(|top| top.ino() != base.inode) {
        common.retain(|name, _| local.entries.contains_key(name));
    }
    common
}

pub(crate) fn is_before((seconds, nanoseconds): (i64, i64), time_ms: u64) -> bool {
    i128::from(seconds) * 1000 + i128::from(nanoseconds) / 1_000_000 <= i128::from(time_ms)
}

/// Reconstructs the original from the files of both sides that are older than the copy.
fn estimate(job: &Entries, local: &Scan, taken_ms: u64) -> Entries {
    let mut common = Entries::new();
    for ((name, ours), metadata) in local.entries.iter().zip(local.metadata.values()) {
        let theirs = job.get(name);
        // Moving a directory here does not change the ctime of its files.
        let is_in_known_directory = name.is_empty() || common.contains_key(parent(name));
        if is_in_known_directory && is_before((metadata.ctime(), metadata.ctime_nsec()), taken_ms) {
            let mut entry = ours.clone();
            if let Some(theirs) = theirs {
                // The copy may have lost these on its way.
                entry.attributes.gid = theirs.attributes.gid;
                entry.attributes.xattrs.retain(|key, _| theirs.attributes.xattrs.contains_key(key));
            }
            common.insert(name.clone(), entry);
        } else if let Some(theirs) = theirs.filter(|it| it.is_directory() || is_before(it.attributes.mtime, taken_ms)) {
            common.insert(name.clone(), theirs.clone());
        }
    }
    common
}
