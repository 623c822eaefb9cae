//! The files that are open for one holder's cache. The jobs of an [environment](crate::environment) share the table, and each handle has an owner.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::{Arc, Mutex};

use super::guards::Claimant;
use super::service::Held;
use crate::lock;
use crate::trees::openers::id_of;
use crate::trees::protocol::MAX_DEFERRED;

/// Files that one owner has open.
const MAX_HANDLES: usize = 16_384 + MAX_DEFERRED;

/// A group on one connection, or an environment.
#[derive(Debug, Clone)]
pub(super) struct Owner {
    pub(super) held: Arc<Held>,
    /// Of this connection among the group's.
    pub(super) number: u64,
}

impl PartialEq for Owner {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.held, &other.held) && self.number == other.number
    }
}

#[derive(Debug, Default)]
pub(super) struct Handles {
    open: Mutex<HashMap<u64, (Arc<File>, Owner)>>,
    closing: Mutex<HashSet<u64>>,
}

impl Handles {
    pub(super) fn get(&self, handle: u64) -> Option<Arc<File>> {
        lock(&self.open).get(&handle).map(|(file, _)| file.clone())
    }

    /// `is_it` must not wait for a file server.
    pub(super) fn find(&self, is_it: impl Fn(&File) -> bool) -> Option<Arc<File>> {
        lock(&self.open).values().map(|(file, _)| file).find(|file| is_it(file)).cloned()
    }

    /// An owner's handles, each with its descriptor.
    pub(super) fn of(&self, owner: &Owner) -> Vec<(u64, RawFd)> {
        lock(&self.open).iter().filter(|(_, (_, own))| own == owner).map(|(handle, (file, _))| (*handle, file.as_raw_fd())).collect()
    }

    /// Returns false if the number is in use, or the owner has too many.
    pub(super) fn add(&self, handle: u64, file: &Arc<File>, owner: &Owner) -> bool {
        // Not under the lock, because it may wait for a file server.
        owner.held.add(file);
        let mut all = lock(&self.open);
        let is_full = all.len() >= MAX_HANDLES && all.values().filter(|(_, own)| own == owner).count() >= MAX_HANDLES;
        if is_full || all.contains_key(&handle) {
            drop(all);
            owner.held.remove(file);
            return false;
        }
        all.insert(handle, (file.clone(), owner.clone()));
        true
    }

    /// Gives a handle of `from` to `to`. Only a local file's close is deferred, so this waits for no file server.
    pub(super) fn pass(&self, handle: u64, from: &Owner, to: &Owner) {
        if let Some((file, owner)) = lock(&self.open).get_mut(&handle).filter(|(_, owner)| owner == from && from != to) {
            to.held.add(file);
            from.held.remove(file);
            *owner = to.clone();
        }
    }

    /// Closes a handle after `release`. The owner's claim on the file ends with its last one.
    pub(super) fn close(&self, handle: u64, release: impl FnOnce(BorrowedFd<'_>)) {
        // The holder and the end of its job may close it at the same time.
        if !lock(&self.closing).insert(handle) {
            return;
        }
        if let Some(file) = self.get(handle) {
            release(file.as_fd());
        }
        let removed = lock(&self.open).remove(&handle);
        lock(&self.closing).remove(&handle);
        let Some((file, owner)) = removed else { return };
        owner.held.remove(&file);
        if let Ok(id) = id_of(&*file)
            && owner.held.guards.contains(id)
        {
            drop(file);
            // Under the lock: a claim by a new handle comes later.
            let all = lock(&self.open);
            if !all.values().any(|(other, own)| *own == owner && id_of(&**other).is_ok_and(|other| other == id)) {
                owner.held.guards.end(Claimant::Connection(owner.number), Some(id));
            }
        }
    }
}
