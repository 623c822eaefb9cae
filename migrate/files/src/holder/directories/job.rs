//! What the file system with home's directories knows of one job. The cache is common to all; handles, locks, queued writes and their errors
//! belong to a job.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use crate::environment::JobId;
use crate::holder::environment::member::Member;
use crate::holder::order::counter::Counter;
use crate::holder::requests::{Inodes, Then, ToJob, result_of};
use crate::holder::shared::{Present, Shared};
use crate::holder::shared_descriptors::filesystem::process_of;
use crate::protocol::Done;
use crate::trees::groups::Groups;
use crate::trees::protocol::{Reference, User};

/// Who makes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) user: User,
    pub(crate) job: JobId,
}

impl Caller {
    /// For calls that need no rights.
    pub(super) const fn nobody(job: JobId) -> Self {
        Self { user: User { uid: 0, gid: 0 }, job }
    }
}

impl From<User> for Caller {
    fn from(user: User) -> Self {
        Self { user, job: JobId::NONE }
    }
}

impl Deref for Caller {
    type Target = User;

    fn deref(&self) -> &User {
        &self.user
    }
}

pub(crate) struct Job {
    pub(crate) id: JobId,
    server: Server,
    /// That of its [`Fence`](crate::Fence).
    pub(super) behind: Option<Counter>,
    /// See [`NEXT_TMPFILE`](crate::trees::nameless::NEXT_TMPFILE).
    pub(super) next_tmpfile: Mutex<Option<Reference>>,
    /// Those that home knows.
    pub(super) groups: Groups,
}

/// Where the job's descriptions are served.
enum Server {
    /// In this process, which is in the job's PID namespace.
    Here(Present),
    /// In its seat. `shared` has no descriptions.
    Apart { member: Arc<Member>, shared: Arc<Shared>, served: Inodes },
}

impl Job {
    pub(crate) fn here(present: Present, behind: Option<Counter>) -> Self {
        Self { id: JobId::NONE, server: Server::Here(present), behind, next_tmpfile: Mutex::default(), groups: Groups::default() }
    }

    pub(crate) fn apart(id: JobId, member: Arc<Member>, shared: Arc<Shared>, served: Inodes) -> Self {
        let behind = Some(member.behind.clone());
        Self { id, server: Server::Apart { member, shared, served }, behind, next_tmpfile: Mutex::default(), groups: Groups::default() }
    }

    /// Its connection to home, and its delegations.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        match &self.server {
            Server::Here(present) => present.get(),
            Server::Apart { shared, .. } => shared.clone(),
        }
    }

    fn member(&self) -> Option<&Arc<Member>> {
        if let Server::Apart { member, .. } = &self.server { Some(member) } else { None }
    }

    /// The inode number of its PID namespace, if that is not the server's.
    pub(super) fn namespace(&self) -> Option<u64> {
        self.member().map(|member| member.namespace)
    }

    /// The job's number for the thread of a request. `None`: it is not of the job.
    pub(super) fn thread(&self, tid: u32) -> Option<u32> {
        self.member().map_or((tid != 0).then_some(tid), |member| member.thread(tid))
    }

    /// The same for its process, or 0.
    pub(super) fn process(&self, tid: u32) -> i32 {
        self.member().map_or_else(|| process_of(tid), |member| member.process(tid).unwrap_or(0))
    }

    /// Gives the holder of a lock the number by which the kernel's FUSE knows it.
    pub(super) fn name_holder(&self, result: Result<Done, i32>, then: impl FnOnce(Result<Done, i32>) + Send + 'static) {
        match (result, self.member().cloned()) {
            (Ok(Done::Holder(Some((lock, pid @ 1..)))), Some(member)) => {
                self.shared().waiters.take(move || then(Ok(Done::Holder(Some((lock, member.find(pid).unwrap_or(0)))))));
            }
            (result, _) => then(result),
        }
    }

    /// Blocks where [`Shared::obey`] does.
    pub(super) fn ask_then(&self, request: ToJob, then: Then) {
        match &self.server {
            Server::Here(present) => present.get().obey(request, then),
            Server::Apart { member, .. } => member.link.ask(request, then),
        }
    }

    pub(super) fn ask(&self, request: ToJob) -> Result<Done, i32> {
        result_of(|then| self.ask_then(request, then))
    }

    /// Whether one of its descriptions may be of the file with this inode number.
    pub(super) fn has_served(&self, inode: u64) -> bool {
        match &self.server {
            Server::Here(present) => present.get().files().iter().any(|file| file.inode == inode && !file.stream),
            Server::Apart { served, .. } => served.all.contains(&inode),
        }
    }

    /// The inode numbers of the files that it can write by a description.
    pub(super) fn written_inodes(&self) -> BTreeSet<u64> {
        match &self.server {
            Server::Here(present) => present.get().inodes().written,
            Server::Apart { served, .. } => served.written.clone(),
        }
    }

    /// Whether home lacks a write to one of its descriptions.
    pub(super) fn has_queued_outputs(&self) -> bool {
        self.member().map_or_else(|| self.shared().outputs.is_behind(), |member| member.has_queued_outputs())
    }

    /// Waits until home has these writes.
    pub(super) fn finish_outputs(&self) {
        if self.has_queued_outputs() {
            let _ = self.ask(ToJob::FinishOutputs);
        }
    }

    /// Whether a change must wait for its output, in threads that siblings need.
    pub(super) fn would_delay_siblings(&self) -> bool {
        self.member().is_some_and(|member| member.has_output())
    }

    /// Whether the process of a thread may have record locks on this file by a description. May block.
    pub(super) fn may_have_locked(&self, inode: u64, tid: u32) -> bool {
        self.has_served(inode) && self.ask(ToJob::MayHaveLocked { inode, process: self.process(tid) }).is_ok()
    }
}
