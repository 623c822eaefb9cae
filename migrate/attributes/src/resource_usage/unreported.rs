//! The usage of a group that no kernel will report to the parent of its root.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Add;
use std::path::Path;

use mosix_protocol::agent::Usage;
use mosix_sys::procfs::innermost_pid;

use super::{counted, with_descendants};
use crate::side_file::SideFile;

impl SideFile for Usage {
    const NAME: &str = "unreported-usage";
    const SUBJECT: &str = "the resource usage";
}

/// By PID at home. `None`: the group has not been restored here, so its root leaves a stub or placeholder that keeps its count.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unreported(Option<BTreeMap<i32, Usage>>);

impl Unreported {
    /// Adds the counts of this node. The root, which is the first of `processes`, takes the share of those that have exited.
    pub(crate) fn store(&self, processes: &[i32], dir: &Path) -> io::Result<()> {
        let mut all: BTreeMap<i32, Usage> = processes.iter().filter_map(|pid| Some((innermost_pid(*pid)?, counted(*pid)))).collect();
        let Some(root) = processes.first().and_then(|root| innermost_pid(*root)) else { return Ok(()) };
        if self.0.is_none() {
            all.insert(root, Usage::default());
        }
        for (pid, earlier) in self.0.iter().flatten() {
            let sum = all.entry(if all.contains_key(pid) { *pid } else { root }).or_default();
            *sum = *sum + *earlier;
        }
        Usage::store(&all, dir)
    }

    /// Subtracts what this kernel has counted before the processes run.
    pub(crate) fn restore(processes: &[i32], dir: &Path) -> io::Result<Self> {
        let mut all = Usage::load(dir)?;
        for pid in &with_descendants(processes) {
            if let Some(sum) = innermost_pid(*pid).and_then(|number| all.get_mut(&number)) {
                *sum = *sum - counted(*pid);
            }
        }
        Ok(Self(Some(all)))
    }

    /// Removes the shares of all but the `survivors`, and returns their sum.
    pub(crate) fn take(&mut self, survivors: &[i32]) -> Usage {
        let survivors: BTreeSet<i32> = survivors.iter().filter_map(|pid| innermost_pid(*pid)).collect();
        let taken = self.0.iter_mut().flat_map(|all| all.extract_if(.., |pid, _| !survivors.contains(pid)));
        taken.map(|(_, usage)| usage).fold(Usage::default(), Add::add)
    }
}
