//! What the guest's kernel has cached of files that stay at home, and when it must drop that.
//!
//! Home counts the changes that others make to a file ([`Versions`]) and tells them with each lock that it grants. Whoever has waited for that may go on when
//! nothing is cached that is older ([`Cache::refresh_then`]).
//!
//! To drop the pages of a file waits for those that are just being read, which need home's answers. So a thread of its own does it, never the one that takes
//! the answers.
//!
//! A locked file is cached if only the group has its open file descriptions, none has `O_APPEND`, and no other process has mapped it writable.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Mutex, MutexGuard, OnceLock};

use super::handles::Copy;
use crate::holder::kernel::Kernel;
use crate::holder::server::Shown;
use crate::lock;
use crate::protocol::{Stat, Versions};

type Then = Box<dyn FnOnce() + Send>;

/// All cached files of the guest.
#[derive(Default)]
pub(crate) struct Cache {
    nodes: BTreeMap<u16, Mutex<Node>>,
    /// The node of each description.
    node_of: BTreeMap<u16, u16>,
    /// One order at most for each call of the guest that waits.
    orders: OnceLock<Sender<Order>>,
}

#[derive(Default)]
struct Node {
    inode: u64,
    /// The kernel uses home's own file: nothing is cached.
    is_own: bool,
    /// No page is older than this change.
    version: u64,
    /// And the kernel knows the size that the file had then.
    settled: u64,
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

enum Order {
    Refresh(Versions, Option<Moment>, Then),
    WriteBack(u16, Then),
}

impl Cache {
    pub(crate) fn new(files: &[Shown]) -> Self {
        let cached = || files.iter().filter(|file| file.cached);
        Self {
            nodes: cached().map(|file| (file.node, Mutex::new(Node { inode: file.inode, ..Node::default() }))).collect(),
            node_of: cached().map(|file| (file.file, file.node)).collect(),
            orders: OnceLock::new(),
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

    /// Takes the orders that [`Self::work`] is to obey.
    pub(crate) fn open(&self) -> Orders {
        let (orders, queue) = channel();
        let _ = self.orders.set(orders);
        Orders(queue)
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

    /// Calls `then` when nothing older than these versions is cached any more. `asked` is the moment of the question that they answer, if that was about a
    /// cached file.
    pub(crate) fn refresh_then(&self, versions: Versions, asked: Option<Moment>, then: impl FnOnce() + Send + 'static) {
        let is_settled = |(node, version): (u16, u64)| self.nodes.get(&node).is_none_or(|node| lock(node).settled >= version);
        if self.newest(&versions).into_iter().all(is_settled) {
            self.learn_with(&versions, asked);
            return then();
        }
        self.order(Order::Refresh(versions, asked, Box::new(then)));
    }

    /// Calls `then` when home has what was written through a mapping.
    pub(crate) fn write_back_then(&self, node: u16, then: impl FnOnce() + Send + 'static) {
        self.order(Order::WriteBack(node, Box::new(then)));
    }

    fn order(&self, order: Order) {
        // Without the thread nothing is served any more.
        if let Some(orders) = self.orders.get() {
            let _ = orders.send(order);
        }
    }

    /// Obeys all orders.
    pub(crate) fn work(&self, Orders(orders): Orders, kernels: &[Kernel]) {
        for order in orders {
            match order {
                Order::Refresh(versions, asked, then) => {
                    self.refresh(&versions, asked, kernels);
                    then();
                }
                Order::WriteBack(node, then) => {
                    self.nodes.get(&node).map(|known| lock(known).inode).into_iter().for_each(|inode| drop_contents(kernels, inode));
                    then();
                }
            }
        }
    }

    fn refresh(&self, versions: &Versions, asked: Option<Moment>, kernels: &[Kernel]) {
        let newest = self.newest(versions);
        let stale = || newest.iter().filter_map(|(node, version)| Some((*version, self.nodes.get(node)?)));
        for (version, known) in stale().filter(|(version, known)| lock(known).version < *version) {
            let inode = lock(known).inode;
            drop_contents(kernels, inode);
            let mut known = lock(known);
            known.version = version;
            known.stat = None;
        }
        self.learn_with(versions, asked);
        for (version, known) in stale().filter(|(version, known)| lock(known).settled < *version) {
            let copy = lock(known).copy;
            copy.zip(kernels.first()).into_iter().for_each(|(copy, kernel)| kernel.settle_size(copy));
            lock(known).settled = version;
        }
    }

    fn learn_with(&self, versions: &Versions, asked: Option<Moment>) {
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

/// For [`Cache::work`].
pub(crate) struct Orders(Receiver<Order>);

/// The file is on one of the mounts; the others do not know its number.
fn drop_contents(kernels: &[Kernel], inode: u64) {
    kernels.iter().for_each(|kernel| kernel.drop_contents(inode));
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
        cache.refresh_then(versions(&[(1, 0)], Some(7)), Some(moment()), || ());
        assert_eq!(size(), Some(7));
        cache.wrote(1);
        assert_eq!(size(), None);
        // Of a change that this cache has not heard of yet.
        cache.learn_with(&versions(&[(1, 5)], Some(8)), Some(moment()));
        assert_eq!(size(), None);
    }

    #[test]
    fn who_asks_goes_on_at_once_only_if_nothing_is_older() {
        let cache = cache();
        let Orders(orders) = cache.open();
        let goes_on = |files: &[(u16, u64)]| {
            let (tell, told) = channel();
            cache.refresh_then(versions(files, None), None, move || tell.send(()).unwrap());
            told.try_recv().is_ok()
        };
        assert!(goes_on(&[(1, 0), (2, 0), (3, 9)]), "the third is not cached");
        assert!(!goes_on(&[(1, 0), (2, 4)]), "the same file by another description");
        assert!(matches!(orders.try_recv(), Ok(Order::Refresh(..))));
        lock(&cache.nodes[&1]).settled = 4;
        assert!(goes_on(&[(1, 4), (2, 4), (4, 0)]));
        assert!(!goes_on(&[(4, 5)]));
    }
}
