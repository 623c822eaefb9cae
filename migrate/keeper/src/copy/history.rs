//! Tells a job's changes to its copy from the changes to the original.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::copy::manifest::{Attributes, Entries, Entry, Manifest, Name, contents_of, parent};
use crate::copy::tree::{Scan, Tree};

/// Maximum number of failed returns that are remembered. Files of earlier ones count as conflicts.
const MAX_RETURNS: usize = 4;

/// The past of a copy. It travels with the job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// The job's supplementary groups, if they are known.
    pub groups: Option<Vec<u32>>,
    /// The original when it was taken. Older releases record none.
    base: Option<Manifest>,
    /// Later versions, of which the original may have received any part.
    returns: Vec<Manifest>,
    /// Attributes that the copy could not get: the intended ones, and those that it got instead.
    substitutes: BTreeMap<Name, (Attributes, Attributes)>,
}

impl History {
    /// Starts the history of a copy of `original`.
    pub fn new(original: Manifest) -> Self {
        Self { base: Some(original), ..Self::default() }
    }

    /// Whether the original's manifest is known. Otherwise a merge relies on timestamps.
    pub fn is_exact(&self) -> bool {
        self.base.is_some()
    }

    /// Records that this version is about to be merged into the original, while the job may yet continue in the copy.
    pub fn record_return(&mut self, copy: &Manifest) {
        if self.returns.len() == MAX_RETURNS {
            self.returns.remove(0);
        }
        self.returns.push(Manifest { entries: self.intended(copy), inode: copy.inode });
    }

    /// Records how a new copy differs from the manifest that it was made from, so that this does not count as the job's change.
    pub fn record_arrival(&mut self, sent: &Manifest, copy: &Tree) -> Result<()> {
        let mut found = copy.scan(|_, metadata| metadata.is_dir())?.entries;
        let pairs = self.intended(sent).into_iter().filter_map(|(name, intended)| {
            let actual = found.remove(&name)?.attributes;
            (actual != intended.attributes).then_some((name, (intended.attributes, actual)))
        });
        self.substitutes = pairs.collect();
        Ok(())
    }

    /// The entries of a copy, without the substitutes.
    pub(crate) fn intended(&self, copy: &Manifest) -> Entries {
        let mut entries = copy.entries.clone();
        for (name, (intended, substitute)) in &self.substitutes {
            if let Some(entry) = entries.get_mut(name) {
                entry.attributes = intended.with_changes(substitute, &entry.attributes);
            }
        }
        entries
    }

    /// Whether all versions agree with the job's entry, so that the local file is irrelevant.
    pub(crate) fn is_unchanged(&self, name: &OsStr, job: Option<&Entry>) -> bool {
        self.is_exact() && self.base.iter().chain(&self.returns).all(|version| version.entries.get(name) == job)
    }

    /// For each name, the last version that the job's tree and the local one had in common.
    pub(crate) fn common(&self, job: &Entries, local: &Scan, taken_ms: u64) -> Entries {
        let Some(base) = &self.base else { return estimate(job, local, taken_ms) };
        let mut common = base.entries.clone();
        for Manifest { entries: version, .. } in &self.returns {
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
