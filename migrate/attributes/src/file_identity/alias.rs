//! The device numbers of a program that was started away without a [patch](super::started). Nothing corrects them until its first move, so from then on it keeps those that it has seen.
//!
//! All pairs are a number on this node and the number that stands for it. Those of `devices` are this node's and home's, the served file system first; at
//! home there are none.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;

use mosix_sys::procfs;
use serde::{Deserialize, Serialize};

/// No file has this device. As the first entry of a table it marks an alias, and keeps the thunk from asking for the numbers of single files.
const MARK: u64 = u64::MAX;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Alias {
    /// What the process has seen for all files that home serves.
    served: u64,
    /// What it has seen for other devices, by home's numbers.
    direct: BTreeMap<u64, u64>,
}

impl Alias {
    /// That of a process with this table, or without a thunk. `None`: it sees home's numbers.
    pub(super) fn of(table: Option<&[(u64, u64)]>, devices: &[(u64, u64)]) -> Option<Self> {
        let Some(table) = table else {
            let ((served, _), direct) = devices.split_first()?;
            return Some(Self { served: *served, direct: direct.iter().map(|(own, homes)| (*homes, *own)).collect() });
        };
        let [(MARK, served), rest @ ..] = table else { return None };
        let at_home = |own: u64| devices.iter().find(|(other, _)| *other == own).map_or(own, |(_, homes)| *homes);
        let direct = rest.iter().filter(|(_, shown)| shown != served).map(|(own, shown)| (at_home(*own), *shown));
        Some(Self { served: *served, direct: direct.collect() })
    }

    /// The table for this node. At home, where nothing is served, `used` returns the devices of the process's files.
    pub(super) fn table(&self, devices: &[(u64, u64)], used: impl FnOnce() -> Vec<u64>) -> Vec<(u64, u64)> {
        let mut table = vec![(MARK, self.served)];
        if let Some(((served, _), direct)) = devices.split_first() {
            table.push((*served, self.served));
            table.extend(direct.iter().map(|(own, homes)| (*own, *self.direct.get(homes).unwrap_or(homes))));
        } else {
            // The first match counts. The root directory was served, even if `/usr` is on the same device.
            let used = used();
            let is_served = |(place, device): &(usize, &u64)| *place == 0 || !self.direct.contains_key(device);
            table.extend(used.iter().enumerate().filter(is_served).map(|(_, device)| (*device, self.served)));
            table.extend(self.direct.iter().map(|(homes, shown)| (*homes, *shown)));
        }
        table
    }
}

/// The devices of the root directory, the working directory, and the open files and directories of a process, each once.
pub(super) fn devices_used_by(pid: i32) -> Vec<u64> {
    let fds = procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| format!("fd/{fd}"));
    let mut devices = Vec::new();
    for link in ["root".to_owned(), "cwd".to_owned()].into_iter().chain(fds) {
        let found = fs::metadata(format!("/proc/{pid}/{link}")).ok().filter(|found| found.is_file() || found.is_dir());
        let new = found.map(|found| found.dev()).filter(|device| !devices.contains(device));
        devices.extend(new);
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Home has its root directory on 1, a data disk on 2, and a file server on 3.
    #[test]
    fn a_process_sees_the_numbers_of_its_first_node_everywhere() {
        let (first, second) = ([(40, 1), (43, 3)], [(50, 1), (53, 3)]);
        let alias = Alias::of(None, &first).unwrap();
        let away = alias.table(&second, Vec::new);
        assert_eq!(away, [(MARK, 40), (50, 40), (53, 43)]);
        assert_eq!(Alias::of(Some(&away), &second).as_ref(), Some(&alias));
        let home = alias.table(&[], || vec![1, 2, 3]);
        assert_eq!(home, [(MARK, 40), (1, 40), (2, 40), (3, 43)]);
        assert_eq!(Alias::of(Some(&home), &[]), Some(alias));
    }

    #[test]
    fn a_process_that_was_started_at_home_has_no_alias() {
        assert_eq!([Alias::of(None, &[]), Alias::of(Some(&[]), &[]), Alias::of(Some(&[(40, 1)]), &[(40, 1)])], [None, None, None]);
    }
}
