//! Applies the limits of a job's cgroups to a guest at home.
//!
//! With cgroup v1 its processes enter the cgroups of their stub. With v2 they must stay in their freezer, which therefore gets a copy of each limit.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_criu::freezer::{Freezer, enter_or_gone};
use mosix_sys::{cgroup, procfs};

/// The name of a limit's file, and for `io.max` the device.
type Key = (String, String);

/// The limits that have been copied for one group.
#[derive(Default)]
pub(super) struct Copies(BTreeSet<Key>);

impl Copies {
    /// Gives the freezers of `group` below `root` the limits in `files`, and removes those that the job has lost. A controller counts only
    /// what is used after it was enabled, so this is also called before the guest comes home.
    pub(super) fn update(&mut self, files: &[PathBuf], root: &Path, group: u64, stub: i32) -> Result<()> {
        if files.is_empty() && self.0.is_empty() {
            return Ok(());
        }
        let (of_v2, of_v1): (Vec<&PathBuf>, Vec<_>) = files.iter().partition(|file| file.with_file_name("cgroup.controllers").exists());
        let read = |file: &&PathBuf| Some((file.file_name()?.to_str()?.to_owned(), fs::read_to_string(file).ok()?));
        let lines = self.lines(of_v2.iter().filter_map(read));
        for controller in lines.keys().filter_map(|(name, _)| name.split('.').next()) {
            write(&root.join("cgroup.subtree_control"), &format!("+{controller}"))?;
        }
        let mut limited = cgroup::directories(&procfs::text(stub, "cgroup")?, &procfs::mountinfo("self")?);
        limited.retain(|leaf| of_v1.iter().filter_map(|file| file.parent()).any(|dir| leaf.starts_with(dir)));
        let prefix = format!("guest-{group:x}-");
        for freezer in fs::read_dir(root)?.flatten().filter(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes())) {
            lines.iter().try_for_each(|((name, _), line)| write(&freezer.path().join(name), line))?;
            for pid in Freezer::known(freezer.path()).members() {
                limited.iter().try_for_each(|dir| enter_or_gone(dir, pid))?;
            }
        }
        Ok(())
    }

    /// What to write for these names and contents of files, of which those of ancestors come first.
    fn lines(&mut self, files: impl Iterator<Item = (String, String)>) -> BTreeMap<Key, String> {
        let mut lines: BTreeMap<Key, String> = BTreeMap::new();
        for (name, text) in files {
            for line in text.lines() {
                let device = line.split(' ').next().filter(|word| word.contains(':')).unwrap_or_default();
                let key = (name.clone(), device.to_owned());
                if lines.get(&key).is_none_or(|other| amount(line) <= amount(other)) {
                    lines.insert(key, line.to_owned());
                }
            }
        }
        for key in std::mem::replace(&mut self.0, lines.keys().cloned().collect()) {
            let unlimited = if key.1.is_empty() { "max".to_owned() } else { format!("{} rbps=max wbps=max riops=max wiops=max", key.1) };
            lines.entry(key).or_insert(unlimited);
        }
        lines
    }
}

/// A number, or a quota divided by its period. Lines of `io.max` have none, so the innermost counts.
fn amount(line: &str) -> Option<f64> {
    procfs::list(line).reduce(|quota: f64, period| quota / period)
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("cannot write `{text}` to {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tightest_limit_is_copied_until_it_is_removed() {
        let mut copies = Copies::default();
        let mut lines = |files: &[(&str, &str)]| -> Vec<String> {
            copies.lines(files.iter().map(|(name, text)| ((*name).into(), format!("{text}\n")))).into_values().collect()
        };
        let files =
            [("cpu.max", "50000 100000"), ("pids.max", "90"), ("cpu.max", "9000 10000"), ("pids.max", "20"), ("io.max", "8:0 rbps=1")];
        assert_eq!(lines(&files), ["50000 100000", "8:0 rbps=1", "20"]);
        assert_eq!(lines(&files[1..2]), ["max", "8:0 rbps=max wbps=max riops=max wiops=max", "90"]);
        assert_eq!(lines(&files[1..2]), ["90"]);
    }
}
