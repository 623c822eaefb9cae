//! The jobs that use the file system, and their requests that do not come from the kernel.
//!
//! A job must not see a sibling's change before its own earlier signals and input. So what one job changes reaches another only by an answer of
//! home, which [waits](crate::holder::environment) for those: attributes are not kept from the answer to a write, and a file that one job can
//! write and another has open is cached only for the first of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use fuser::Request;

use super::guest::{Guest, user_of};
use super::job::{Caller, Job};
use crate::environment::{JobId, Step};
use crate::holder::environment::member::namespaces_of;
use crate::holder::requests::{Then, ToTrees};
use crate::holder::shared::FolderTrees;
use crate::lock;
use crate::protocol::Done;
use crate::trees::protocol::News;

/// Maximum number of handles in one message.
const MAX_ADOPTED: usize = 16_384;

impl Guest {
    pub(crate) fn add_job(self: &Arc<Self>, job: Arc<Job>) {
        lock(&self.jobs).insert(job.id, job);
        self.update_served();
    }

    pub(crate) fn remove_job(self: &Arc<Self>, job: JobId) {
        lock(&self.jobs).remove(&job);
        lock(&self.locks).retain(|(own, ..), _| *own != job);
        self.update_served();
    }

    /// During `leave`, the calls from a PID `namespace` stay those of `job`, so home refuses their effects. Its processes outlive a server that has
    /// crashed until init has noticed that.
    ///
    /// Returns whether no other job is leaving.
    pub(crate) fn while_departing(&self, namespace: u64, job: JobId, leave: impl FnOnce()) -> bool {
        lock(&self.departing).insert(namespace, job);
        leave();
        let mut departing = lock(&self.departing);
        departing.remove(&namespace);
        departing.is_empty()
    }

    /// The descriptions of a job have changed.
    pub(crate) fn update_served(self: &Arc<Self>) {
        // Under the lock of the names, so that the last of two updates has seen both changes.
        let inodes = || lock(&self.jobs).values().chain([&self.own]).flat_map(|job| job.written_inodes()).collect::<BTreeSet<u64>>();
        self.invalidate(|names| names.set_also_served(inodes()), Box::new(|| ()));
    }

    /// The environment's own stands for one that has left.
    pub(super) fn job(&self, id: JobId) -> Arc<Job> {
        lock(&self.jobs).get(&id).unwrap_or(&self.own).clone()
    }

    pub(super) fn has_siblings(&self) -> bool {
        lock(&self.jobs).len() > 1
    }

    /// The job of a thread.
    fn job_of(&self, tid: u32) -> JobId {
        let jobs = lock(&self.jobs);
        if jobs.len() <= 1 && lock(&self.departing).is_empty() {
            return jobs.keys().next().copied().unwrap_or_default();
        }
        drop(jobs);
        let find = |namespace| {
            let present = lock(&self.jobs).values().find(|job| job.namespace() == Some(namespace)).map(|job| job.id);
            present.or_else(|| lock(&self.departing).get(&namespace).copied())
        };
        namespaces_of(tid).find_map(find).unwrap_or_default()
    }

    /// Who makes a request.
    pub(super) fn user(&self, request: &Request) -> Caller {
        self.announce_groups(request, Caller { user: user_of(request), job: self.job_of(request.pid()) })
    }

    /// The same for a request on an open file, which the kernel may make by itself.
    pub(super) fn user_with(&self, request: &Request, handle: u64) -> Caller {
        let job = lock(&self.files).get(&handle).map(|file| file.job).unwrap_or_default();
        self.announce_groups(request, Caller { user: user_of(request), job })
    }

    /// The same for open(2). The shim opens a file for the job that has it open, whose claim must not keep it out.
    pub(super) fn opener(&self, request: &Request, node: u64) -> Caller {
        let caller = self.user(request);
        if caller.job != JobId::NONE || lock(&self.jobs).is_empty() {
            return caller;
        }
        let files = lock(&self.files);
        let owner = files.values().filter(|file| file.node == node).max_by_key(|file| file.is_written);
        Caller { job: owner.map(|file| file.job).unwrap_or_default(), ..caller }
    }

    /// A job's handles, each with its node.
    pub(super) fn handles_of(&self, job: JobId) -> Vec<(u64, u64)> {
        lock(&self.files).iter().filter(|(_, file)| file.job == job).map(|(handle, file)| (*handle, file.node)).collect()
    }

    /// Tells home that these handles are the job's, and are to be closed when that ends.
    pub(super) fn adopt_then(self: &Arc<Self>, job: JobId, mut handles: Vec<(u64, u64)>, then: impl FnOnce() + Send + 'static) {
        if job == JobId::NONE || handles.is_empty() {
            return then();
        }
        let (part, guest) = (handles.split_off(handles.len().saturating_sub(MAX_ADOPTED)), self.clone());
        part.iter().for_each(|(_, node)| self.revoke_deferral(*node));
        let step = Step::Adopt(part.into_iter().map(|(handle, _)| handle).collect());
        self.shared().home.step_then(job, step, move |_| guest.adopt_then(job, handles, then));
    }

    /// Does not block.
    pub(crate) fn obey(self: &Arc<Self>, job: &Arc<Job>, request: ToTrees, then: Then) {
        let (guest, id) = (self.clone(), job.id);
        match request {
            ToTrees::Refresh => self.refresh_then(|| then(Ok(Done::Nothing))),
            ToTrees::Flush => self.flush_then(id, || then(Ok(Done::Nothing))),
            ToTrees::StoreAll => self.flush_then(id, move || {
                guest.clone().when_closed(id, move || {
                    let has_errors = lock(&guest.behind).has_errors(id);
                    then(if has_errors { Err(libc::EIO) } else { Ok(Done::Nothing) });
                });
            }),
            ToTrees::HandOver { descriptors, is_mapped } => self.hand_over_then(id, &descriptors, is_mapped, |result| {
                then(Ok(result.map_or_else(Done::Unmovable, |()| Done::Nothing)));
            }),
            ToTrees::Freeze if id != JobId::NONE => {
                let shared = job.shared();
                shared.waiters.clone().take(move || {
                    shared.delegations.return_all();
                    guest.adopt_then(id, guest.handles_of(id), || then(Ok(Done::Nothing)));
                });
            }
            // A server in the job's own namespace has one barrier and one set of delegations for both file systems.
            ToTrees::Freeze | ToTrees::Mark(_) | ToTrees::Begin { .. } => then(Ok(Done::Nothing)),
        }
    }
}

impl FolderTrees for Guest {
    fn ask(self: Arc<Self>, request: ToTrees, then: Then) {
        self.obey(&self.own, request, then);
    }

    fn accept(self: Arc<Self>, news: News) {
        self.apply(news, Box::new(|| ()));
    }
}
