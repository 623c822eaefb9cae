//! What is known of the served descriptors whose pages the guest's kernel caches. Without I/O.
//!
//! Home counts the changes that others make to a file ([`Versions`]), and pushes them ahead of its answers. Each becomes a [`Task`] of the barrier.
//!
//! A locked file is cached if only the group has its open file descriptions, none has `O_APPEND`, and no other process has mapped it writable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use super::handles::Copy;
use crate::holder::order::barrier::Task;
use crate::holder::server::Shown;
use crate::lock;
use crate::protocol::{Stat, Versions};

/// All cached files of the guest.
#[derive(Default)]
pub(crate) struct Cache {
    nodes: BTreeMap<u16, Mutex<Node>>,
    /// The node of each description.
    node_of: BTreeMap<u16, u16>,
}

#[derive(Default)]
struct Node {
    inode: u64,
    /// The kernel uses home's own file: nothing is cached.
    is_own: bool,
    /// The last known change.
    version: u64,
    /// Counts the beginnings and ends of the guest's own writes.
    writes: u64,
    /// What fstat(2) says, until somebody may have changed it.
    stat: Option<Stat>,
    /// A descriptor that leads there.
    copy: Option<Copy>,
}

/// When home was asked for the state of a file: the answer is of use only if nothing has happened since.
#[derive(Debug, Clone, std::marker::Copy)]
pub(crate) struct Moment {
    node: u16,
    version: u64,
    writes: u64,
}

impl Cache {
    pub(crate) fn new(files: &[Shown]) -> Self {
        let cached = || files.iter().filter(|file| file.cached);
        Self {
            nodes: cached().map(|file| (file.node, Mutex::new(Node { inode: file.inode, ..Node::default() }))).collect(),
            node_of: cached().map(|file| (file.file, file.node)).collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.values().all(|node| lock(node).is_own)
    }

    pub(crate) fn has(&self, node: u16) -> bool {
        self.get(node).is_some()
    }

    fn get(&self, node: u16) -> Option<MutexGuard<'_, Node>> {
        self.nodes.get(&node).map(lock).filter(|node| !node.is_own)
    }

    /// The kernel will use home's own file, and has not cached anything of it.
    pub(crate) fn leave_out(&self, node: u16) {
        if let Some(node) = self.nodes.get(&node) {
            lock(node).is_own = true;
        }
    }

    /// A descriptor of the agent that leads to the file.
    pub(crate) fn reach(&self, file: u16, copy: Copy) {
        if let Some(node) = self.node_of.get(&file).and_then(|node| self.nodes.get(node)) {
            lock(node).copy = Some(copy);
        }
    }

    /// What fstat(2) says, if that is known, or the moment from which on home's answer counts.
    pub(crate) fn stat(&self, node: u16) -> Option<Result<Stat, Moment>> {
        let known = self.get(node)?;
        Some(known.stat.ok_or(Moment { node, version: known.version, writes: known.writes }))
    }

    /// The same for a question that home answers with versions, too.
    pub(crate) fn moment(&self, node: u16) -> Option<Moment> {
        let known = self.get(node)?;
        Some(Moment { node, version: known.version, writes: known.writes })
    }

    /// Home's answer to a question of that moment.
    pub(crate) fn learn(&self, asked: Moment, stat: Stat) {
        let Some(node) = self.nodes.get(&asked.node) else { return };
        let mut known = lock(node);
        if (known.version, known.writes) == (asked.version, asked.writes) {
            known.stat = Some(stat);
        }
    }

    /// The guest begins or ends to change the file.
    pub(crate) fn wrote(&self, node: u16) {
        if let Some(node) = self.nodes.get(&node) {
            let mut known = lock(node);
            known.writes += 1;
            known.stat = None;
        }
    }

    /// Takes in changes by others, and returns what the kernel must drop.
    pub(crate) fn apply(&self, versions: &Versions) -> BTreeSet<Task> {
        let outdate = |(node, version)| {
            let mut known = self.get(node).filter(|known| known.version < version)?;
            (known.version, known.stat) = (version, None);
            Some(Task::Description(known.inode, known.copy))
        };
        self.newest(versions).into_iter().filter_map(outdate).collect()
    }

    /// The task that makes the kernel write back what was stored through mappings of a file.
    pub(crate) fn write_back(&self, node: u16) -> BTreeSet<Task> {
        self.get(node).map(|known| Task::Description(known.inode, None)).into_iter().collect()
    }

    /// Like [`Self::learn`], for the attributes that have come with applied `versions`.
    pub(crate) fn learn_with(&self, versions: &Versions, asked: Option<Moment>) {
        if let (Some(asked), Some(stat)) = (asked, versions.stat) {
            let version = self.newest(versions).get(&asked.node).copied().unwrap_or(asked.version);
            self.learn(Moment { version, ..asked }, stat);
        }
    }

    /// By node.
    fn newest(&self, versions: &Versions) -> BTreeMap<u16, u64> {
        let mut newest = BTreeMap::new();
        for (file, version) in &versions.files {
            if let Some(node) = self.node_of.get(file).filter(|node| self.has(**node)) {
                let known: &mut u64 = newest.entry(*node).or_default();
                *known = (*known).max(*version);
            }
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache() -> Cache {
        let shown =
            |file, node, cached| Shown { file, node, stream: false, access: 2, cached, write_behind: false, in_home_tree: false, inode: 0 };
        Cache::new(&[shown(1, 1, true), shown(2, 1, true), shown(3, 3, false), shown(4, 4, true)])
    }

    fn versions(files: &[(u16, u64)], bytes: Option<u64>) -> Versions {
        Versions { files: files.to_vec(), stat: bytes.map(|bytes| Stat { bytes, ..Stat::default() }) }
    }

    #[test]
    fn a_size_counts_only_if_nothing_has_happened_since_the_question() {
        let cache = cache();
        let size = || cache.stat(1).unwrap().map(|stat| stat.bytes).ok();
        let moment = || cache.moment(1).unwrap();
        assert!(cache.stat(3).is_none() && !cache.has(3));
        let asked = moment();
        cache.wrote(1);
        cache.learn(asked, Stat::default());
        assert_eq!(size(), None);
        cache.learn_with(&versions(&[(1, 0)], Some(7)), Some(moment()));
        assert_eq!(size(), Some(7));
        cache.wrote(1);
        assert_eq!(size(), None);
        // Of a change that this cache has not heard of yet.
        cache.learn_with(&versions(&[(1, 5)], Some(8)), Some(moment()));
        assert_eq!(size(), None);
    }

    #[test]
    fn each_change_of_a_cached_file_is_dropped_once() {
        let cache = cache();
        let drops = |files: &[(u16, u64)]| cache.apply(&versions(files, None)).len();
        assert_eq!(drops(&[(1, 0), (2, 0), (3, 9)]), 0, "the third is not cached");
        assert_eq!(drops(&[(1, 0), (2, 4)]), 1, "the same file by another description");
        assert_eq!([drops(&[(1, 4), (2, 4), (4, 0)]), drops(&[(4, 5)])], [0, 1]);
    }
}
