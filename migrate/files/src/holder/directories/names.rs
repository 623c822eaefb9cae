//! What the guest's end knows of home's folders and files, and when that has become old. Without I/O.
//!
//! The guest's kernel asks for names and attributes; most answers are here. What is `kept` stays valid until home reports a change:
//! then the kernel has to forget it, too ([`Task`]). Only what home watches is kept.
//!
//! Answers and reports come in any order, and the guest changes things meanwhile. So each answer has a [`Moment`]; if something has happened since, the answer
//! may be older than that, and is used only once.

mod changes;
mod listings;
mod open_files;
mod own_writes;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use super::deferred_closes::DeferredCloses;
use super::name_leases::NameLeases;
use super::read_ahead::ReadAhead;
use super::special::SpecialKind;
pub(super) use crate::holder::order::barrier::Task;
use crate::trees::protocol::{Attributes, Inode, Named, Place, UNWATCHED};

/// The folder with all trees.
pub(super) const ROOT: u64 = 1;
/// Stands for the name of a file that is open without one. No name has a slash.
pub(super) const NO_NAME: &[u8] = b"/";
/// Numbers for inodes whose own number another one has.
const FIRST_SPARE: u64 = 1 << 63;
const NAME_MAX: usize = 255;
/// Names that are known of a folder, if nothing is there.
const MAX_NAMES: usize = 100_000;
/// Files and folders that are known. With more, those that the kernel does not know are forgotten.
const MAX_NODES: usize = 300_000;

/// How old an answer of home can be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Moment {
    /// The last change by others that home knew before it made the call.
    pub(super) as_of: u64,
    /// [`Names::now`] when it was asked.
    pub(super) asked: u64,
}

/// What is known of a name.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Known {
    /// It leads there.
    Node(Shown),
    Absent,
    /// Ask for all names of the folder.
    AskFolder,
    /// Ask for this one.
    AskName,
}

/// A file or folder as the kernel is told of it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Shown {
    pub(super) node: u64,
    pub(super) attributes: Attributes,
    /// The kernel may keep what the name leads to.
    pub(super) keeps_name: bool,
    /// The kernel may keep the attributes.
    pub(super) keeps_attributes: bool,
}

#[derive(Debug, Default)]
pub(super) struct Names {
    /// Inode numbers of the files that the guest can also write through a served descriptor. It must see such a write at once, so they are not cached.
    pub(super) also_served: BTreeSet<u64>,
    pub(super) leases: NameLeases,
    pub(super) deferred: DeferredCloses,
    pub(super) read_ahead: ReadAhead,
    /// The directories that the kernel knows, and whose names others have just changed.
    pub(super) displaced: BTreeSet<u64>,
    nodes: HashMap<u64, Node>,
    numbers: HashMap<Inode, u64>,
    /// Nodes by the numbers of home's reports.
    watched: HashMap<u32, u64>,
    /// The last change that has been taken in, and the last of something that was unknown then.
    applied: u64,
    unknown: u64,
    /// The names that were last [doubted](Self::doubt), with their folders. A listing must not stand for their lookups, because home keeps a
    /// replaced file reachable only after a lookup.
    doubted: VecDeque<(u64, Vec<u8>)>,
    /// The opens that were granted before home's answer, by handle. Each has the value that `applied` had then.
    granted: HashMap<u64, u64>,
    spare: u64,
    /// Counts the beginnings and ends of the guest's own changes, and new watches.
    now: u64,
    /// Counts the closed files whose contents home has made the guest drop.
    dropped: u64,
}

#[derive(Debug, Default)]
struct Node {
    inode: Inode,
    /// By which it was found last.
    parent: u64,
    name: Vec<u8>,
    attributes: Option<Attributes>,
    /// The guest has changed names in the folder since: only its times, size and links may be others.
    is_old: bool,
    watch: u32,
    /// [`Names::now`] when the watch of a directory became known, or the name by which home reports the changes of a file. The answer to an earlier
    /// call can lack a change that is never reported.
    watched_since: u64,
    /// Known once it has had a watch.
    is_folder: bool,
    /// The last change of it or of a name in it: by others, and by the guest.
    changed: u64,
    touched: u64,
    /// References of the kernel.
    lookups: u64,
    /// Open files, and how many of them the kernel caches.
    handles: Vec<u64>,
    caching: usize,
    /// Counts the opens that have begun.
    opens: u64,
    /// The kernel may have contents, and they are right.
    is_clean: bool,
    /// The handles whose opens drop the old contents. The kernel does that in the opening thread, at some time after the answer.
    dropping: Vec<u64>,
    /// The kernel may have an old size.
    has_old_size: bool,
    /// The guest has mapped it shared and writable, and still has it open.
    is_mapped: bool,
    /// Who has opened it to read, and would be allowed to again.
    reader: Option<u32>,
    /// It has several links, and home has watched the file itself since the `reader`'s open. The end of that watch is reported as a change.
    has_own_watch: bool,
    /// Of a folder.
    names: HashMap<Vec<u8>, Link>,
    is_complete: bool,
    listing: Option<Arc<Vec<Named>>>,
    /// Its last listing was outdated when it arrived. So many names are asked for one by one before the next.
    single_lookups: Option<usize>,
    /// Home has ended its watch.
    is_left: bool,
    /// How many folders in it had to be asked for, and the place in the listing up to which that was done ahead.
    walk: (usize, usize),
}

impl Node {
    fn current(&self) -> Option<Attributes> {
        self.attributes.filter(|_| !self.is_old)
    }

    /// Nothing has happened to it, or to names in it, since this moment.
    fn is_as_of(&self, moment: Moment, unknown: u64) -> bool {
        moment.as_of >= self.changed && moment.as_of >= unknown && moment.asked >= self.touched
    }
}

/// Where a name leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Node(u64),
    Absent,
    /// Somebody has changed that. It led there.
    Changed(Option<u64>),
}

impl Names {
    /// What is known of a name.
    pub(super) fn find(&self, folder: u64, name: &[u8]) -> Known {
        // Home knows whether a longer name is absent or too long.
        let Some(known) = self.nodes.get(&folder).filter(|_| name.len() <= NAME_MAX) else { return Known::AskName };
        match known.names.get(name) {
            Some(Link::Node(node)) => self.shown(*node).or_else(|| self.old_folder(*node)).map_or(Known::AskName, Known::Node),
            Some(Link::Absent) => Known::Absent,
            Some(Link::Changed(_)) => Known::AskName,
            None if known.is_complete => Known::Absent,
            None if known.single_lookups == Some(0) => Known::AskFolder,
            None if known.single_lookups.is_some() => Known::AskName,
            None if known.names.is_empty() && known.is_left => Known::AskFolder,
            // Most directories are only passed through, so the listing waits for a second name.
            None if known.names.len() == 1 && known.watch != 0 => Known::AskFolder,
            None => Known::AskName,
        }
    }

    /// The kernel is about to keep that there is no such name. False if there are too many of these to take all back.
    pub(super) fn keep_absent(&mut self, folder: u64, name: &[u8]) -> bool {
        let Some(known) = self.nodes.get_mut(&folder) else { return false };
        if known.names.contains_key(name) {
            return true;
        }
        let has_room = known.names.len() < MAX_NAMES;
        if has_room {
            known.names.insert(name.to_vec(), Link::Absent);
        }
        has_room
    }

    /// A file or folder whose attributes are known.
    pub(super) fn shown(&self, node: u64) -> Option<Shown> {
        let attributes = self.nodes.get(&node)?.current()?;
        self.keeps_attributes(node).then(|| self.show(node, attributes))
    }

    /// With these attributes if nothing newer is known.
    fn show(&self, number: u64, attributes: Attributes) -> Shown {
        let known = self.nodes.get(&number).and_then(Node::current);
        let keeps_attributes = known.is_some() && self.keeps_attributes(number);
        let keeps_name = self.is_linked(number) && SpecialKind::of(attributes.mode).is_none();
        let mut attributes = known.unwrap_or(attributes);
        if self.is_mapped(number) {
            // tar(1) does not read a file without blocks.
            attributes.blocks = attributes.blocks.max(attributes.size.min(4096).div_ceil(512));
        }
        Shown { node: number, attributes, keeps_name, keeps_attributes }
    }

    /// The guest is about to map an open file shared and writable.
    pub(super) fn map(&mut self, node: u64) {
        self.nodes.entry(node).and_modify(|node| node.is_mapped = true);
    }

    /// Whether the kernel may have stores that home lacks.
    pub(super) fn is_mapped(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_mapped)
    }

    /// A folder that has been listed, and that nobody has looked into. Its attributes may be old.
    pub(super) fn listed_folder(&self, folder: u64, name: &[u8]) -> Option<Shown> {
        let Link::Node(node) = *self.nodes.get(&folder)?.names.get(name)? else { return None };
        let attributes = self.nodes.get(&node)?.attributes.filter(Attributes::is_folder)?;
        Some(Shown { node, attributes, keeps_name: false, keeps_attributes: false })
    }

    /// A folder for somebody who looks for a name in it. Whoever wants its attributes must ask for them.
    fn old_folder(&self, number: u64) -> Option<Shown> {
        let node = self.nodes.get(&number).filter(|node| node.watch != 0)?;
        let attributes = node.attributes.filter(Attributes::is_folder)?;
        Some(Shown { node: number, attributes, keeps_name: self.is_linked(number), keeps_attributes: false })
    }

    /// Its name is known, and home reports when that changes.
    fn is_linked(&self, number: u64) -> bool {
        let Some(node) = self.nodes.get(&number) else { return false };
        self.nodes.get(&node.parent).is_some_and(|parent| parent.watch != 0 && parent.names.get(&node.name) == Some(&Link::Node(number)))
    }

    /// Home reports all changes of its attributes: of a folder by itself, of a file by the folder with its only name, or by its own watch.
    fn keeps_attributes(&self, number: u64) -> bool {
        let Some(node) = self.nodes.get(&number) else { return false };
        match node.current() {
            Some(attributes) if attributes.is_folder() => node.watch != 0,
            Some(attributes) => (attributes.links == 1 || node.has_own_watch && node.reader.is_some()) && self.is_cacheable(number),
            None => false,
        }
    }

    /// Home reports changes of a file's name and link count.
    fn is_cacheable(&self, number: u64) -> bool {
        let attributes = self.nodes.get(&number).and_then(Node::current);
        attributes.is_some_and(|attributes| attributes.watch != UNWATCHED) && !self.is_also_served(number) && self.is_linked(number)
    }

    /// See [`Self::also_served`].
    pub(super) fn is_also_served(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| self.also_served.contains(&node.inode.number))
    }

    /// A name leads to what has these attributes.
    pub(super) fn learn(&mut self, folder: u64, name: &[u8], moment: Moment, attributes: Attributes) -> Shown {
        self.learn_at(folder, name, [moment; 2], attributes)
    }

    /// With one moment for the attributes, and one for the name.
    fn learn_at(&mut self, folder: u64, name: &[u8], [moment, link_moment]: [Moment; 2], attributes: Attributes) -> Shown {
        let node = self.number(attributes.inode);
        let is_new_name = !attributes.is_folder() && !self.is_linked(node);
        let known = self.nodes.entry(node).or_default();
        // What is known of it may have changed without a report.
        known.is_old |= is_new_name;
        (known.inode, known.parent, known.name) = (attributes.inode, folder, name.to_vec());
        self.refresh(node, moment, attributes);
        if name != NO_NAME && self.link(folder, name, link_moment, Link::Node(node)) && is_new_name {
            self.now += 1;
            self.nodes.entry(node).and_modify(|known| known.watched_since = self.now);
        }
        self.show(node, attributes)
    }

    /// The same for a name that leads nowhere. Returns whether the kernel may keep that.
    pub(super) fn miss(&mut self, folder: u64, name: &[u8], moment: Moment) -> bool {
        self.link(folder, name, moment, Link::Absent)
    }

    /// Returns whether that is known until home reports a change.
    fn link(&mut self, folder: u64, name: &[u8], moment: Moment, link: Link) -> bool {
        let unknown = self.unknown;
        let Some(known) = self.nodes.get_mut(&folder) else { return false };
        known.single_lookups = known.single_lookups.map(|count| count.saturating_sub(1));
        if known.watch == 0 {
            return false;
        }
        let is_current = known.is_as_of(moment, unknown) && moment.asked >= known.watched_since;
        let before = known.names.get(name).copied();
        if is_current {
            known.names.insert(name.to_vec(), link);
        } else if before.map_or(known.is_complete, |before| before != link) {
            // Nobody knows which of the two is right.
            let node = match (link, before) {
                (Link::Node(node) | Link::Changed(Some(node)), _) => Some(node),
                (_, Some(Link::Node(node) | Link::Changed(Some(node)))) => Some(node),
                _ => None,
            };
            known.names.insert(name.to_vec(), Link::Changed(node));
        }
        is_current
    }

    /// New attributes of a node.
    pub(super) fn refresh(&mut self, number: u64, moment: Moment, attributes: Attributes) -> Option<Shown> {
        let unknown = self.unknown;
        let node = self.nodes.get_mut(&number)?;
        let is_current = node.is_as_of(moment, unknown) && (attributes.is_folder() || moment.asked >= node.watched_since);
        // That of a folder may have ended since.
        if ![0, UNWATCHED, node.watch].contains(&attributes.watch) && (is_current || !attributes.is_folder()) {
            // The end of a folder's former watch is still to come, and stands for changes that home has not reported.
            if attributes.is_folder() {
                self.now += 1;
                node.watched_since = self.now;
            } else {
                self.watched.remove(&node.watch);
            }
            (node.watch, node.is_left, node.is_folder) = (attributes.watch, false, attributes.is_folder());
            self.watched.insert(attributes.watch, number);
        }
        if is_current {
            (node.attributes, node.is_old) = (Some(attributes), false);
        } else if node.is_as_of(moment, 0) {
            // The known ones are no newer, and home may not have watched them.
            node.is_old = true;
        }
        Some(self.show(number, attributes))
    }

    /// The folder in which it was found last.
    pub(super) fn parent(&self, node: u64) -> u64 {
        self.nodes.get(&node).map_or(ROOT, |node| node.parent)
    }

    /// For [`Moment::asked`].
    pub(super) fn now(&self) -> u64 {
        self.now
    }

    /// The guest begins or ends to change these.
    pub(super) fn touch(&mut self, nodes: &[u64]) {
        self.touch_names(nodes);
        for number in nodes {
            self.nodes.entry(*number).and_modify(|node| node.attributes = None);
        }
    }

    /// Home has answered a call that changes these nodes, or names in them. Returns the moment of that answer.
    pub(super) fn end_change(&mut self, nodes: &[u64], changes_names: bool, moment: Moment) -> Moment {
        // The kernel locks the files and directories whose names change. Otherwise the guest may have written meanwhile.
        let was_watched = nodes.iter().filter_map(|node| self.nodes.get(node)).all(|node| node.watched_since <= moment.asked);
        let is_newest = was_watched && (changes_names || self.is_last_change(nodes, moment));
        if changes_names {
            self.touch_names(nodes)
        } else {
            self.touch(nodes)
        }
        if is_newest { Moment { asked: self.now, ..moment } } else { moment }
    }

    /// Whether a call that changes these nodes is the last one that has touched them. False if it changes none.
    fn is_last_change(&self, nodes: &[u64], moment: Moment) -> bool {
        nodes.iter().filter_map(|node| self.nodes.get(node)).map(|node| node.touched).max().is_some_and(|last| last <= moment.asked)
    }

    /// As [`Self::touch`], for names in folders among these.
    pub(super) fn touch_names(&mut self, nodes: &[u64]) {
        self.now += 1;
        for number in nodes {
            self.deferred.revoke(*number);
            if let Some(node) = self.nodes.get_mut(number) {
                (node.touched, node.is_old, node.listing, node.reader) = (self.now, true, None, None);
            }
        }
    }

    /// Where a name leads or has led.
    pub(super) fn named(&self, folder: u64, name: &[u8]) -> Option<u64> {
        match self.nodes.get(&folder)?.names.get(name)? {
            Link::Node(node) | Link::Changed(Some(node)) => Some(*node),
            _ => None,
        }
    }

    /// Whether a name has led to `node`, even if the names of its folder are not cached.
    pub(super) fn may_lead_to(&self, folder: u64, name: &[u8], node: u64) -> bool {
        self.named(folder, name) == Some(node) || self.nodes.get(&node).is_some_and(|node| node.parent == folder && node.name == name)
    }

    /// The guest has removed a name.
    pub(super) fn remove(&mut self, folder: u64, name: &[u8], moment: Moment) {
        self.link(folder, name, moment, Link::Absent);
    }

    /// The guest has renamed something.
    pub(super) fn rename(&mut self, (from, name): (u64, &[u8]), (to, new_name): (u64, &[u8]), moment: Moment, exchanges: bool) {
        let known = |folder, name| self.nodes.get(&folder)?.names.get(name).copied();
        let (moved, replaced) = (known(from, name), known(to, new_name));
        self.remove(from, name, moment);
        self.remove(to, new_name, moment);
        self.place_at(moved, to, new_name, moment);
        if exchanges {
            self.place_at(replaced, from, name, moment);
        }
    }

    /// A name that others have changed stays in doubt: home may have renamed another file than the kernel has.
    fn place_at(&mut self, link: Option<Link>, folder: u64, name: &[u8], moment: Moment) {
        if let Some(link @ (Link::Node(number) | Link::Changed(Some(number)))) = link
            && let Some(node) = self.nodes.get_mut(&number)
        {
            (node.parent, node.name, node.attributes) = (folder, name.to_vec(), None);
            self.link(folder, name, moment, link);
        } else if let Some(folder) = self.nodes.get_mut(&folder) {
            // It exists, and that is all that is known.
            folder.names.insert(name.to_vec(), Link::Changed(None));
        }
    }

    /// How home finds it.
    pub(super) fn place(&self, number: u64) -> Option<Place> {
        let node = self.nodes.get(&number)?;
        Some(Place { inode: node.inode, path: self.path(number)?, handle: node.handles.last().copied() })
    }

    fn path(&self, mut number: u64) -> Option<Vec<u8>> {
        /// No path has more folders.
        const MAX_DEPTH: usize = 2048;
        let mut parts = Vec::new();
        while number != ROOT {
            let node = self.nodes.get(&number).filter(|_| parts.len() < MAX_DEPTH)?;
            parts.push(node.name.as_slice());
            number = node.parent;
        }
        parts.reverse();
        if parts.len() > 1 && parts[0] == b"/" {
            parts[0] = b"";
        }
        Some(parts.join(&b'/'))
    }

    /// Nothing has happened to a file since then.
    pub(super) fn is_as_of(&self, node: u64, moment: Moment) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_as_of(moment, self.unknown))
    }

    /// The kernel has been told of it.
    pub(super) fn hold(&mut self, node: u64) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.lookups += 1;
        }
    }

    pub(super) fn is_first_lookup(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.lookups == 1)
    }

    /// The kernel has forgotten it so many times.
    pub(super) fn release(&mut self, number: u64, times: u64) {
        let Some(node) = self.nodes.get_mut(&number) else { return };
        node.lookups = node.lookups.saturating_sub(times);
        // The kernel forgets its contents, too.
        node.is_clean &= node.lookups > 0;
        if self.is_idle(number) && !self.is_linked(number) {
            self.forget(number);
        }
    }

    fn is_idle(&self, number: u64) -> bool {
        self.nodes.get(&number).is_some_and(|node| node.lookups == 0 && node.handles.is_empty())
    }

    fn forget(&mut self, number: u64) {
        let Some(node) = self.nodes.remove(&number) else { return };
        self.deferred.revoke(number);
        self.watched.remove(&node.watch);
        if self.numbers.get(&node.inode) == Some(&number) {
            self.numbers.remove(&node.inode);
        }
        for link in node.names.into_values() {
            if let Link::Node(child) | Link::Changed(Some(child)) = link
                && self.is_idle(child)
                && self.nodes.get(&child).is_some_and(|child| child.parent == number)
            {
                self.forget(child);
            }
        }
    }

    /// Forgets what the kernel does not know.
    fn shrink(&mut self) {
        let idle: BTreeSet<u64> = self.nodes.keys().copied().filter(|number| self.is_idle(*number)).collect();
        for folder in self.nodes.values_mut().filter(|node| !node.names.is_empty()) {
            (folder.is_complete, folder.listing) = (false, None);
            // The kernel may have kept what is absent.
            folder.names.retain(|_, link| match link {
                Link::Node(node) | Link::Changed(Some(node)) => !idle.contains(node),
                Link::Absent => true,
                Link::Changed(None) => false,
            });
        }
        idle.into_iter().for_each(|number| self.forget(number));
    }

    /// The kernel's number of an inode, or the one that it would most likely get.
    pub(super) fn number_of(&self, inode: &Inode) -> u64 {
        self.numbers.get(inode).copied().unwrap_or(inode.number)
    }

    fn number(&mut self, inode: Inode) -> u64 {
        if let Some(number) = self.numbers.get(&inode) {
            return *number;
        }
        let is_free = inode.number > ROOT && inode.number < FIRST_SPARE && !self.nodes.contains_key(&inode.number);
        let number = if is_free {
            inode.number
        } else {
            self.spare += 1;
            FIRST_SPARE + self.spare
        };
        self.numbers.insert(inode, number);
        number
    }
}

#[cfg(test)]
mod tests;
