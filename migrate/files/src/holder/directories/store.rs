//! The guest's end of what home does [behind](super::behind) it: when home is asked, and who waits for that.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use fuser::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::behind::{Answer, Behind};
use super::guest::{Delivery, Guest};
use super::job::Caller;
use crate::environment::JobId;
use crate::holder::order::counter::Counted;
use crate::holder::room::{Key, SPARE_ATTRIBUTE, spare_bytes};
use crate::holder::shared_descriptors::delegation::wait_for;
use crate::lock;
use crate::trees::protocol::{Attributes, Call, Changes, Entry, Place, Value};

/// Nothing waits longer than two of these.
const LOOK: Duration = Duration::from_millis(2);
/// Flags of files whose writes are done when they return.
const EACH_WAITS: i32 = libc::O_DIRECT | libc::O_SYNC | libc::O_DSYNC;

impl Guest {
    /// The guest has opened a file whose changes by others home reports; `is_new`: it may have made or emptied it.
    pub(super) fn may_write(&self, file: (u64, u64), user: Caller, flags: i32, attributes: Attributes, is_new: bool) {
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY && flags & EACH_WAITS == 0 && !lock(&self.names).is_also_served(file.0);
        // A write may clear these bits.
        if writes && attributes.mode & (libc::S_IFMT | libc::S_ISUID | libc::S_ISGID) == libc::S_IFREG {
            let is_new = is_new && attributes.size == 0 && attributes.links <= 1;
            lock(&self.behind).add(file, user, is_new.then_some(attributes));
            let account = (attributes.inode.device, attributes.uid, attributes.gid);
            lock(&self.files).entry(file.1).and_modify(|file| file.writer = Some((user, account)));
        }
    }

    /// Takes a write, if it need not wait for home.
    pub(super) fn write_behind(self: &Arc<Self>, (node, handle): (u64, u64), flags: i32, offset: u64, bytes: &[u8]) -> Answer {
        let is_cached = lock(&self.files).get(&handle).is_some_and(|file| file.is_cached);
        if flags & EACH_WAITS != 0 || !is_cached && lock(&self.names).bypass(node) {
            return Answer::AskHome;
        }
        if !self.has_room((node, handle), bytes.len()) {
            let last = lock(&self.behind).last_by(handle);
            // An earlier write that has failed must be reported first.
            wait_for(|done| self.store_then(last, done));
            if !lock(&self.behind).has_error(handle) {
                return Answer::AskHome;
            }
        }
        // Others may have appended, too: only home knows the end.
        let offset = (flags & libc::O_APPEND == 0).then_some(offset);
        let answer = self.with_behind(|behind| behind.write(handle, offset, bytes));
        if matches!(answer, Answer::Written { .. }) {
            lock(&self.names).touch(&[node]);
            self.spend(bytes.len() as u64);
        }
        answer
    }

    /// See [`crate::holder::room`]. May wait for home.
    fn has_room(self: &Arc<Self>, (node, handle): (u64, u64), bytes: usize) -> bool {
        let Some((user, account)) = lock(&self.files).get(&handle).and_then(|file| file.writer) else { return true };
        let ask = || {
            let call = Call::GetAttribute { file: self.place(node, Some(handle)).map_err(Errno::code)?, name: SPARE_ATTRIBUTE.into() };
            let (tell, told) = sync_channel(1);
            // The kernel has locked the pages of this write.
            self.call_with(Delivery::AtOnce, user, call, move |_, _, result| drop(tell.send(result)));
            if let Value::Bytes(value) = told.recv().unwrap_or(Err(Errno::EIO)).map_err(Errno::code)? { Ok(value) } else { Err(libc::EIO) }
        };
        self.shared().home.rooms.fit(Key::Account(account), bytes, || spare_bytes(ask()))
    }

    /// The guest adds so many bytes to a file.
    pub(super) fn spend(&self, bytes: u64) {
        self.shared().home.rooms.spend(bytes);
    }

    /// Takes changes of attributes, if they need not wait for home. Returns the new ones.
    pub(super) fn set_behind(&self, node: u64, user: Caller, changes: &Changes) -> Option<Attributes> {
        let changed = self.with_behind(|behind| behind.set(node, user, changes))?;
        lock(&self.names).touch(&[node]);
        Some(changed)
    }

    /// Somebody else changes these, or the guest does in another way: only home knows their attributes.
    pub(super) fn share(&self, nodes: impl IntoIterator<Item = u64>) {
        let mut behind = lock(&self.behind);
        nodes.into_iter().for_each(|node| behind.share(node));
    }

    /// Each job's agent is to know whether home lacks something of that job.
    fn with_behind<T>(&self, act: impl FnOnce(&mut Behind) -> T) -> T {
        let mut behind = lock(&self.behind);
        let result = act(&mut behind);
        let mut counted = lock(&self.counted);
        counted.retain(|job, _| behind.late_jobs().any(|late| late == *job));
        for job in behind.late_jobs() {
            counted.entry(job).or_insert_with(|| self.job(job).behind.iter().chain([&self.is_behind]).map(Counted::new).collect());
        }
        result
    }

    /// Has home do what it has not done, if there is much or somebody waits.
    pub(super) fn store_if_urgent(self: &Arc<Self>) {
        if lock(&self.behind).is_urgent() {
            self.store();
        }
    }

    fn store(self: &Arc<Self>) {
        let Some((user, nodes, call)) = lock(&self.behind).next() else { return };
        self.change(user, nodes, call, move |guest, moment, result| {
            let results = match result {
                Ok(Value::Stored(results)) => Ok(results),
                result => Err(result.err().unwrap_or(Errno::EIO).code()),
            };
            let failed =
                |results: &Vec<(u64, Result<_, i32>)>| results.iter().filter_map(|(file, result)| Some((*file, result.err()?))).collect();
            let failed = results.as_ref().map(failed).map_err(|error| *error);
            let lost = lock(&guest.behind).nodes_of(&failed);
            lost.into_iter().for_each(|node| guest.discard(node));
            let waiting = guest.with_behind(|behind| behind.stored(failed));
            for attributes in results.into_iter().flatten().filter_map(|(_, result)| result.ok()) {
                let mut names = lock(&guest.names);
                let node = names.number_of(&attributes.inode);
                // What is still to be done changes them again.
                if lock(&guest.behind).last_of(|other| other == node) == 0 {
                    names.refresh(node, moment, attributes);
                }
            }
            waiting.into_iter().for_each(|then| then());
            guest.store_if_urgent();
        });
    }

    /// Does something when home has done all that the guest did until this step.
    pub(super) fn store_then(self: &Arc<Self>, step: u64, then: impl FnOnce() + Send + 'static) {
        let ready = lock(&self.behind).when_stored(step, Box::new(then));
        match ready {
            Some(then) => then(),
            None => self.store(),
        }
    }

    /// The same for all steps of a job so far.
    pub(super) fn flush_then(self: &Arc<Self>, job: JobId, then: impl FnOnce() + Send + 'static) {
        let last = lock(&self.behind).last_of_job(job);
        self.store_then(last, then);
    }

    /// Does something when home has closed the files that a job has closed, as far as that keeps others from running or locking them.
    pub(super) fn when_closed(&self, job: JobId, then: impl FnOnce() + Send + 'static) {
        let ready = lock(&self.behind).closing.when_closed(job, Box::new(then));
        ready.into_iter().for_each(|then| then());
    }

    /// The guest has closed a descriptor. If it was the last one somebody may want to run or lock the file.
    pub(super) fn may_close(&self, job: JobId, node: u64, handle: u64) {
        let is_written = lock(&self.files).get(&handle).is_some_and(|file| file.is_written);
        let shown = lock(&self.names).shown(node);
        let is_program = is_written && shown.is_none_or(|shown| shown.attributes.mode & 0o111 != 0);
        if is_program || self.has_lock(job, node) {
            self.with_behind(|behind| behind.closing.may_close(job, handle));
        }
    }

    /// The guest uses a handle, so its output need not wait for an earlier close to be the last one.
    pub(super) fn keeps_open(&self, handle: u64) {
        self.with_behind(|behind| behind.closing.closed(handle)).into_iter().for_each(|then| then());
    }

    /// The guest has closed a file: home does so when it has done all that came before.
    pub(super) fn close(self: &Arc<Self>, user: Caller, handle: u64, call: Call) {
        let last = lock(&self.behind).close(handle);
        let guest = self.clone();
        self.store_then(last, move || {
            lock(&guest.behind).remove(handle);
            guest.call(user, call, move |guest, _, _| {
                let waiting = guest.with_behind(|behind| behind.closing.closed(handle));
                waiting.into_iter().for_each(|then| then());
            });
        });
    }

    /// Whether home must have written the guest's shared outputs before it makes this call.
    pub(super) fn follows_outputs(&self, job: JobId, call: &Call) -> bool {
        match call {
            _ if lock(&self.names).also_served.is_empty() || !self.job(job).has_queued_outputs() => false,
            // The file may be that output.
            Call::Read { handle, .. } | Call::Write { handle, .. } | Call::Find { handle, .. } => {
                let node = lock(&self.files).get(handle).map(|file| file.node);
                node.is_some_and(|node| lock(&self.names).is_also_served(node))
            }
            _ => call.inodes().iter().flatten().any(|inode| lock(&self.names).also_served.contains(&inode.number)),
        }
    }

    /// The last step that home must have done before it makes this call; 0: none.
    pub(super) fn last_before(&self, call: &Call) -> u64 {
        if !lock(&self.behind).is_behind() {
            return 0;
        }
        let names = lock(&self.names);
        let at = |place: &Place| Some(names.number_of(&place.inode));
        let of = |handle: u64| lock(&self.files).get(&handle).map(|file| file.node);
        let file = match call {
            Call::Root(_)
            | Call::Unnamed { .. }
            | Call::Refer(_)
            | Call::Reopen { .. }
            | Call::Close(_)
            | Call::CloseUncached(_)
            | Call::Space(_)
            | Call::Check(_)
            | Call::Await(_) => return 0,
            Call::StoreAll(_) | Call::Claim { .. } | Call::Groups(_) | Call::IsServed(_) => return 0,
            // Whoever sees this sees all that the guest did before.
            Call::Make { .. }
            | Call::Create { .. }
            | Call::Remove { .. }
            | Call::Rename { .. }
            | Call::Link { .. }
            | Call::Set { .. }
            | Call::HandOver(_)
            | Call::SetServed(_)
            | Call::SetAttribute { .. }
            | Call::Write { .. }
            | Call::Copy { .. }
            | Call::Allocate { .. }
            | Call::Lock { .. }
            | Call::LockAndCheck { .. } => return lock(&self.behind).last(),
            Call::Open { flags, .. } if flags & libc::O_TRUNC != 0 => return lock(&self.behind).last(),
            Call::Look(Entry { folder, name }) => {
                let folder = names.number_of(&folder.inode);
                return lock(&self.behind).last_of(|node| names.may_lead_to(folder, name, node));
            }
            Call::List { folder, .. } => {
                let folder = names.number_of(&folder.inode);
                return lock(&self.behind).last_of(|node| names.parent(node) == folder);
            }
            Call::Stat(file) | Call::Path(file) | Call::ReadLink(file) | Call::ListAttributes(file) => at(file),
            Call::Access { file, .. } | Call::Open { file, .. } | Call::Sync { file, .. } | Call::GetAttribute { file, .. } => at(file),
            Call::Read { handle, .. } | Call::Find { handle, .. } | Call::TestLock { handle, .. } => of(*handle),
        };
        file.map_or(0, |file| lock(&self.behind).last_of(|node| node == file))
    }

    /// Lets nothing wait for long.
    pub(crate) fn keep_up(self: &Arc<Self>) -> ! {
        loop {
            let _ = poll(&mut [PollFd::new(self.is_behind.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE);
            self.look();
            std::thread::sleep(LOOK);
        }
    }

    fn look(self: &Arc<Self>) {
        let (is_old, waiting) = self.with_behind(|behind| (behind.is_old(), behind.closing.expire()));
        if is_old {
            self.store();
        }
        waiting.into_iter().for_each(|then| then());
    }
}
