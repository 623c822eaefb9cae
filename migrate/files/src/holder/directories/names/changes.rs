//! What changes at home make obsolete.

use std::collections::BTreeSet;

use super::{Link, Names, Node, Task};
use crate::trees::protocol::{Attributes, Inode, MAX_CONTENTS_BYTES, News};

/// With this many [dropped](Names::dropped) files, other processes evidently use the same files as the guest.
const CONTENDED: u64 = 4;
/// Maximum number of [doubted](Names::doubted) names.
const MAX_DOUBTED: usize = 64;

impl Names {
    /// Takes in changes by others.
    pub(in crate::holder::directories) fn apply(&mut self, news: News) -> BTreeSet<Task> {
        let mut tasks = BTreeSet::new();
        if news.newest <= self.applied {
            return tasks;
        }
        match news.changes {
            None => self.forget_all(news.newest, &mut tasks),
            Some(changes) => {
                let applied = self.applied;
                for change in changes.into_iter().filter(|change| change.number > applied) {
                    let Some(number) = self.watched.get(&change.watch).copied() else {
                        self.unknown = change.number;
                        continue;
                    };
                    if change.ends_watch() {
                        self.watched.remove(&change.watch);
                        self.leave(number, change.number, &mut tasks);
                    } else if change.name.is_empty() {
                        self.changed(number, change.number, change.is_written, &mut tasks);
                        self.forget_names(number, change.number, &mut tasks);
                    } else {
                        self.name_changed(number, change.number, &change.name, (change.is_renamed, change.is_written), &mut tasks);
                    }
                }
            }
        }
        self.applied = news.newest;
        tasks
    }

    fn changed(&mut self, number: u64, change: u64, is_written: bool, tasks: &mut BTreeSet<Task>) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        self.deferred.revoke(number);
        (node.changed, node.attributes, node.listing, node.reader) = (change, None, None, None);
        if is_written && node.caching > 0 {
            tasks.insert(Task::Contents(number));
        } else if node.lookups > 0 {
            self.dropped += u64::from(node.is_clean && is_written);
            node.is_clean &= !is_written;
            node.has_old_size |= is_written;
            tasks.insert(Task::Attributes(number));
            // A write with `O_APPEND` takes its new position from the size that the kernel knows.
            tasks.extend((is_written && !node.handles.is_empty()).then_some(Task::Size(number)));
        }
    }

    /// Home's file lacks a write of the guest.
    pub(in crate::holder::directories) fn discard(&mut self, number: u64) -> BTreeSet<Task> {
        let mut tasks = BTreeSet::new();
        self.changed(number, self.applied, true, &mut tasks);
        tasks
    }

    /// Drops the contents of a small file after its first close, if others are likely to open it next, as compilers do with headers. Without
    /// a deferred close home would have to report that, since they could map it. Returns whether they were dropped.
    pub(in crate::holder::directories) fn drop_if_contended(&mut self, number: u64) -> bool {
        let Some(node) = self.nodes.get_mut(&number).filter(|node| node.opens == 1 && node.handles.is_empty() && self.dropped >= CONTENDED)
        else {
            return false;
        };
        let drops = !node.has_own_watch && node.attributes.is_some_and(|attributes| attributes.size <= MAX_CONTENTS_BYTES as u64);
        node.is_clean &= !drops;
        drops
    }

    /// What the kernel must forget before it reads from this file, which has just been opened.
    pub(in crate::holder::directories) fn before_reading(&mut self, number: u64) -> BTreeSet<Task> {
        let has_old_size = self.nodes.get_mut(&number).is_some_and(|node| std::mem::take(&mut node.has_old_size));
        has_old_size.then_some(Task::Size(number)).into_iter().collect()
    }

    fn name_changed(&mut self, folder: u64, change: u64, name: &[u8], (is_renamed, is_written): (bool, bool), tasks: &mut BTreeSet<Task>) {
        let Some(known) = self.nodes.get_mut(&folder) else { return };
        known.changed = change;
        let link = known.names.get(name).copied();
        let child = match link {
            Some(Link::Node(node) | Link::Changed(Some(node))) => Some(node),
            _ => None,
        };
        if is_renamed {
            known.names.insert(name.to_vec(), Link::Changed(child));
            tasks.insert(Task::Name(folder, name.to_vec()));
            self.changed(folder, change, false, tasks);
            let is_held_directory = |node: &Node| node.lookups > 0 && (node.is_folder || node.attributes.is_some_and(|it| it.is_folder()));
            self.displaced.extend(child.filter(|child| self.nodes.get(child).is_some_and(is_held_directory)));
        }
        if let Some(child) = child {
            // What was there may be changed under another name from now on.
            self.changed(child, change, is_written || is_renamed && self.nodes.get(&child).is_some_and(|node| node.caching == 0), tasks);
            self.forget_names(child, change, tasks);
        }
    }

    /// Replaces the files that are [also served](Self::also_served), and drops what is cached of the new ones.
    pub(in crate::holder::directories) fn set_also_served(&mut self, inodes: BTreeSet<u64>) -> BTreeSet<Task> {
        let (before, mut tasks) = (std::mem::replace(&mut self.also_served, inodes), BTreeSet::new());
        if !self.also_served.is_subset(&before) {
            let served: Vec<u64> = self.nodes.keys().copied().filter(|node| self.is_also_served(*node)).collect();
            served.into_iter().for_each(|node| self.changed(node, self.applied, true, &mut tasks));
        }
        tasks
    }

    /// Others may look into a folder than before: all names in it have to be asked for again.
    pub(in crate::holder::directories) fn reopen_folder(&mut self, folder: u64) -> BTreeSet<Task> {
        let mut tasks = BTreeSet::new();
        self.forget_names(folder, self.applied, &mut tasks);
        tasks
    }

    /// Whether this is a directory of which the kernel may have cached names.
    pub(in crate::holder::directories) fn has_names(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| !node.names.is_empty()) || self.leases.names_in(node).next().is_some()
    }

    fn forget_names(&mut self, folder: u64, change: u64, tasks: &mut BTreeSet<Task>) {
        // A lease can outlast what is known of its name.
        tasks.extend(self.leases.names_in(folder).map(|name| Task::Name(folder, name.to_vec())));
        let Some(known) = self.nodes.get_mut(&folder).filter(|known| !known.names.is_empty()) else { return };
        (known.is_complete, known.listing, known.walk) = (false, None, (0, 0));
        for (name, link) in std::mem::take(&mut known.names) {
            tasks.insert(Task::Name(folder, name));
            // Home tells of it by its name.
            if let Link::Node(child) | Link::Changed(Some(child)) = link {
                self.changed(child, change, self.nodes.get(&child).is_some_and(|node| node.caching == 0), tasks);
            }
        }
    }

    /// Home reports nothing more of a folder: anything in it may change from now on.
    fn leave(&mut self, folder: u64, change: u64, tasks: &mut BTreeSet<Task>) {
        self.forget_names(folder, change, tasks);
        self.changed(folder, change, false, tasks);
        if let Some(known) = self.nodes.get_mut(&folder).filter(|known| known.is_folder) {
            (known.is_complete, known.is_left) = (false, true);
            self.watched.remove(&std::mem::take(&mut known.watch));
        }
    }

    fn forget_all(&mut self, newest: u64, tasks: &mut BTreeSet<Task>) {
        self.unknown = newest;
        for (number, node) in &mut self.nodes {
            self.deferred.revoke(*number);
            (node.changed, node.attributes, node.is_complete, node.listing, node.reader) = (newest, None, false, None, None);
            node.names.values_mut().for_each(|link| {
                *link = match *link {
                    Link::Node(node) => Link::Changed(Some(node)),
                    Link::Absent => Link::Changed(None),
                    changed @ Link::Changed(_) => changed,
                }
            });
            if node.lookups > 0 {
                tasks.extend(node.names.keys().map(|name| Task::Name(*number, name.clone())));
                node.is_clean &= node.caching > 0;
                node.has_old_size |= node.caching == 0;
                tasks.insert(if node.caching > 0 { Task::Contents(*number) } else { Task::Attributes(*number) });
            }
        }
        // The end of any folder's watch may be among the lost changes.
        let folders: Vec<u64> = self.nodes.iter().filter(|(_, node)| node.is_folder).map(|(number, _)| *number).collect();
        folders.into_iter().for_each(|folder| self.leave(folder, newest, tasks));
        self.watched.retain(|watch, number| self.nodes.get(number).is_some_and(|node| node.watch == *watch));
    }

    /// Home has not found an inode. The kernel looks its path up again, and must get home's answer.
    pub(in crate::holder::directories) fn doubt(&mut self, inode: &Inode) {
        let Some(node) = self.numbers.get(inode).and_then(|number| self.nodes.get(number)) else { return };
        let (parent, name) = (node.parent, node.name.clone());
        if let Some(link) = self.nodes.get_mut(&parent).and_then(|parent| parent.names.get_mut(&name))
            && let Link::Node(node) = *link
        {
            *link = Link::Changed(Some(node));
        }
        self.doubted.push_front((parent, name));
        self.doubted.truncate(MAX_DOUBTED);
    }

    /// Returns home's devices of the `used` nodes. Home is to close what it keeps on others, and must find that again at its next lookup.
    pub(in crate::holder::directories) fn release_other_devices(&mut self, used: &[u64]) -> BTreeSet<u64> {
        let devices: BTreeSet<u64> = used.iter().filter_map(|node| Some(self.nodes.get(node)?.inode.device)).collect();
        let unused: Vec<(Inode, u64)> =
            self.numbers.iter().filter(|(inode, _)| !devices.contains(&inode.device)).map(|(inode, node)| (*inode, *node)).collect();
        for (inode, node) in unused {
            self.deferred.revoke(node);
            self.doubt(&inode);
        }
        devices
    }

    /// Home has opened a file, and found these attributes. It reports neither writes through mappings, nor those by a new name of a file that was never open.
    pub(in crate::holder::directories) fn compare(&mut self, number: u64, found: &Attributes) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        if node.current().is_some_and(|known| (known.size, known.times[1]) != (found.size, found.times[1])) {
            (node.is_clean, node.has_old_size) = (false, true);
        }
    }
}
