//! Which files the guest has open, and what its next open can reuse.

use super::{Moment, Names};
use crate::holder::directories::deferred_closes::Reuse;
use crate::trees::protocol::{MAX_CONTENTS_BYTES, User};

impl Names {
    /// The guest begins to open a file, perhaps while another thread handles its last close.
    pub(in crate::holder::directories) fn count_open(&mut self, node: u64) {
        self.nodes.entry(node).and_modify(|node| node.opens += 1);
    }

    pub(in crate::holder::directories) fn handles(&self, node: u64) -> &[u64] {
        self.nodes.get(&node).map_or(&[], |node| &node.handles)
    }

    /// The guest has opened a file; the kernel caches it if home reports changes. Returns whether what the kernel has of it is still right.
    pub(in crate::holder::directories) fn open(&mut self, node: u64, handle: u64, is_cached: bool) -> bool {
        let Some(node) = self.nodes.get_mut(&node) else { return false };
        node.handles.push(handle);
        if !is_cached {
            return false;
        }
        node.caching += 1;
        if std::mem::replace(&mut node.is_clean, true) {
            if node.dropping.is_empty() {
                return true;
            }
        } else {
            // Those opens may have ended before the change.
            node.dropping.clear();
        }
        node.dropping.push(handle);
        false
    }

    /// The kernel uses a handle, so its open has ended.
    pub(in crate::holder::directories) fn used(&mut self, number: u64, handle: u64) {
        self.nodes.get_mut(&number).filter(|node| node.dropping.contains(&handle)).into_iter().for_each(|node| node.dropping.clear());
    }

    /// This user has been allowed to read a file.
    pub(in crate::holder::directories) fn read_by(&mut self, number: u64, user: u32, moment: Moment) {
        let unknown = self.unknown;
        if let Some(node) = self.nodes.get_mut(&number).filter(|node| node.is_as_of(moment, unknown)) {
            node.reader = Some(user);
        }
    }

    /// Records whether an open has given a file [its own watch](super::Node::has_own_watch). If so, other pending answers may be older than that
    /// watch, and are not kept. Returns the moment for the rest of the open's own answer.
    pub(in crate::holder::directories) fn set_own_watch(&mut self, number: u64, has_own_watch: bool, mut moment: Moment) -> Moment {
        let Some(node) = self.nodes.get_mut(&number) else { return moment };
        node.has_own_watch = has_own_watch;
        if has_own_watch {
            self.now += 1;
            (node.touched, moment.asked) = (self.now, self.now);
        }
        moment
    }

    /// Grants an open before home has answered it, if nothing has happened to the file since this user read it and the kernel still has its
    /// contents. [`Self::confirm_open`] must then follow.
    pub(in crate::holder::directories) fn grant_open(&mut self, number: u64, user: u32, handle: u64) -> bool {
        let is_known = self.nodes.get(&number).is_some_and(|node| node.reader == Some(user) && node.is_clean && !node.is_mapped)
            && self.keeps_attributes(number);
        self.granted.extend(is_known.then_some((handle, self.applied)));
        is_known
    }

    pub(in crate::holder::directories) fn confirm_open(&mut self, handle: u64) {
        self.granted.remove(&handle);
    }

    /// The handle of a granted open that holds back [`Self::acknowledged`].
    pub(in crate::holder::directories) fn overtaken_open(&self) -> Option<u64> {
        self.granted.iter().find(|(_, applied)| **applied < self.applied).map(|(handle, _)| *handle)
    }

    /// The last change that home may take to be known here. It then gives up the replaced files, which a granted open may still need.
    pub(in crate::holder::directories) fn acknowledged(&self) -> u64 {
        self.granted.values().copied().min().unwrap_or(self.applied)
    }

    /// The kernel has nothing of what is in a file.
    pub(in crate::holder::directories) fn is_new(&self, number: u64) -> bool {
        !self.nodes.get(&number).is_some_and(|node| node.is_clean)
    }

    /// It has closed it.
    pub(in crate::holder::directories) fn close(&mut self, number: u64, handle: u64, is_cached: bool) {
        self.used(number, handle);
        let Some(node) = self.nodes.get_mut(&number) else { return };
        node.handles.retain(|open| *open != handle);
        node.is_mapped &= !node.handles.is_empty();
        node.caching -= usize::from(is_cached && node.caching > 0);
        let is_last = node.caching == 0;
        if is_last && !self.keeps_attributes(number) {
            // Nobody tells of changes any more.
            self.nodes.entry(number).and_modify(|node| node.is_clean = false);
        }
        if self.is_idle(number) && !self.is_linked(number) {
            self.forget(number);
        }
    }

    /// The guest has written around the kernel's cache. Returns whether that must be dropped now.
    pub(in crate::holder::directories) fn bypass(&mut self, node: u64) -> bool {
        let Some(node) = self.nodes.get_mut(&node) else { return false };
        if node.caching == 0 {
            node.is_clean = false;
        }
        node.caching > 0
    }

    /// Whether to ask home for a [deferred close](super::DeferredCloses). Another handle could have a lock or a mapping.
    pub(in crate::holder::directories) fn request_deferral(&mut self, number: u64, user: User, handle: u64, is_ahead: bool) -> bool {
        let is_closed = self.nodes.get(&number).is_some_and(|node| node.handles.is_empty());
        is_closed && self.is_cacheable(number) && self.deferred.request(number, user, handle, is_ahead)
    }

    /// The handle of an earlier open, if home still reports all changes of the file.
    pub(in crate::holder::directories) fn reuse(&mut self, number: u64, user: User) -> Option<Reuse> {
        if !self.is_cacheable(number) {
            self.deferred.revoke(number);
        }
        self.deferred.reuse(number, user)
    }

    /// The guest opens a file whose contents it lacks. Returns the small files that it will probably lack next.
    pub(in crate::holder::directories) fn next_files(&mut self, number: u64) -> Vec<u64> {
        let Some(node) = self.nodes.get(&number) else { return Vec::new() };
        let names = self.read_ahead.predict(node.parent, &node.name, self.listing(node.parent));
        names.iter().filter_map(|name| self.named(node.parent, name)).filter(|next| self.is_new(*next) && self.is_small(*next)).collect()
    }

    /// Whether it is a file whose contents home sends with the answer to an open.
    pub(in crate::holder::directories) fn is_small(&self, number: u64) -> bool {
        let attributes = self.nodes.get(&number).and_then(|node| node.attributes);
        attributes.is_some_and(|found| found.mode & libc::S_IFMT == libc::S_IFREG && (1..=MAX_CONTENTS_BYTES as u64).contains(&found.size))
    }
}
