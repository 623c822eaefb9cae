//! The guest's locks on files in home's trees. Home holds them, and each is a moment at which the two agree on what has been written.

use std::sync::Arc;

use fuser::Errno;

use super::guest::{Guest, LockHolder};
use super::job::Caller;
use crate::environment::JobId;
use crate::holder::maps;
use crate::holder::shared::Patience;
use crate::holder::shared_descriptors::delegation::{Coherence, Description, Key, LockCall, Route, Ticket, wait_for};
use crate::lock;
use crate::lock_ranges::Ranges;
use crate::protocol::{Done, Lock, NO_FILE, Owner, What};
use crate::trees::protocol::{Call, Outcome, Value};

impl Guest {
    /// Takes, changes or gives back a lock. The guest sees what others have written when it has it.
    pub(super) fn lock_then(
        self: &Arc<Self>,
        (user, tid): (Caller, u32),
        (node, handle): (u64, u64),
        asked: Lock,
        patience: Option<Patience>,
        then: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let (guest, call) = (self.clone(), LockCall::Set(Description::InTree(*user, handle), asked));
        self.job(user.job).shared().delegations.route(Key::InTree(node), call, move |route| match route {
            Route::Local => {
                guest.note(user.job, node, handle, &asked);
                then(Ok(()));
            }
            Route::Home(ticket) => guest.lock_at_home(ticket, (user, tid), (node, handle), asked, patience, then),
        });
    }

    fn lock_at_home(
        self: &Arc<Self>,
        ticket: Ticket,
        (user, tid): (Caller, u32),
        (node, handle): (u64, u64),
        asked: Lock,
        patience: Option<Patience>,
        then: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let guest = self.clone();
        let ask = move || {
            let job = guest.job(user.job);
            if job.id != user.job {
                return then(Err(Errno::ESRCH));
            }
            let shared = job.shared();
            let call = if is_release(&asked) {
                Call::Lock { handle, lock: asked }
            } else {
                Call::LockAndCheck { handle, lock: asked, after: lock(&guest.names).acknowledged() }
            };
            shared.ask_or_wait(NO_FILE, What::Tree(*user, Box::new(call)), patience, move |_, result| {
                let done = match result {
                    Ok(done) => done,
                    Err(error) => {
                        if is_lost_in_conversion(&asked, error) {
                            guest.note(user.job, node, handle, &Lock { kind: libc::F_UNLCK as i16, ..asked });
                        }
                        drop(ticket);
                        return then(Err(Errno::from_i32(error)));
                    }
                };
                guest.note(user.job, node, handle, &asked);
                ticket.done(TreeFile { guest: guest.clone(), job: user.job, node });
                if is_release(&asked) {
                    return then(Ok(()));
                }
                let shared = guest.shared();
                let granted = move || shared.refresh_files_then(|| then(Ok(())));
                match done {
                    Done::Tree(Outcome { result: Ok(Value::News(news)), .. }) => guest.apply(news, Box::new(granted)),
                    _ => guest.refresh_then(granted),
                }
            });
        };
        let opened = self.clone();
        let ask = move || opened.when_open(handle, ask);
        // It is for others, too.
        self.share([node]);
        let stored = self.clone();
        let ask = move || stored.flush_then(user.job, ask);
        // Others may read what it wrote through a mapping as soon as it gives the lock back.
        if is_release(&asked) && maps::shares(tid.cast_signed(), node) { self.forget_contents_then(node, ask) } else { ask() }
    }

    /// Finds out who has a lock that conflicts with this one.
    pub(super) fn test_lock_then(
        self: &Arc<Self>,
        user: Caller,
        (node, handle): (u64, u64),
        asked: Lock,
        then: impl FnOnce(Result<Done, i32>) + Send + 'static,
    ) {
        let (guest, call) = (self.clone(), LockCall::Test(Description::InTree(*user, handle), asked));
        self.job(user.job).shared().delegations.route(Key::InTree(node), call, move |route| {
            let Route::Home(ticket) = route else { return then(Ok(Done::Holder(None))) };
            let (home, what) = (guest.shared().home.clone(), What::Tree(*user, Box::new(Call::TestLock { handle, lock: asked })));
            let answer = move |result| {
                drop(ticket);
                then(result);
            };
            guest.when_open(handle, move || home.ask_for(user.job, NO_FILE, &what, answer));
        });
    }

    /// The process of a thread has closed a file, and so loses its record locks on it. `has_served_locks`: it may have some by a description.
    pub(super) fn unlock_then(
        self: &Arc<Self>,
        (user, tid): (Caller, u32),
        (node, handle): (u64, u64),
        has_served_locks: bool,
        then: impl FnOnce() + Send + 'static,
    ) {
        let (guest, job) = (self.clone(), self.job(user.job));
        job.shared().delegations.route(Key::InTree(node), LockCall::Close, move |route| {
            // Home keeps a description for each process that has taken locks, until that releases all at once.
            let was_locked = lock(&guest.locks).keys().any(|(own, locked, ..)| (*own, *locked) == (user.job, node));
            let pid = (was_locked || has_served_locks).then(|| job.process(tid));
            let pid = pid.filter(|pid| has_served_locks || lock(&guest.locks).contains_key(&(user.job, node, 0, Owner::Process(*pid))));
            match (route, pid) {
                (Route::Home(ticket), Some(pid)) => {
                    guest.lock_at_home(ticket, (user, tid), (node, handle), Lock::none_of(pid), None, |_| then());
                }
                _ => then(),
            }
        });
    }

    /// A job has a lock on this file. The environment itself asks about all jobs.
    pub(super) fn has_lock(&self, job: JobId, node: u64) -> bool {
        let is_meant = |(own, locked, ..): &LockHolder| *locked == node && [*own, JobId::NONE].contains(&job);
        lock(&self.locks).iter().any(|(holder, held)| is_meant(holder) && !held.as_ref().is_some_and(Ranges::is_empty))
    }

    fn note(&self, job: JobId, node: u64, handle: u64, asked: &Lock) {
        let holder = (job, node, if matches!(asked.owner, Owner::Process(_)) { 0 } else { handle }, asked.owner);
        let mut locks = lock(&self.locks);
        if asked.releases_all() {
            locks.remove(&holder);
        } else {
            locks.entry(holder).or_insert_with(|| Some(Ranges::default())).take_if(|ranges| !ranges.set(asked));
        }
    }
}

/// A file whose locks may be delegated.
struct TreeFile {
    guest: Arc<Guest>,
    job: JobId,
    node: u64,
}

impl Coherence for TreeFile {
    fn refresh(&self) {
        wait_for(|done| self.guest.shared().refresh_then(done));
    }

    fn flush(&self) {
        wait_for(|done| self.guest.write_back_then(self.node, done));
        self.guest.job(self.job).finish_outputs();
        wait_for(|done| self.guest.flush_then(self.job, done));
    }
}

/// flock(2) removes the old lock before it looks for conflicts. A wait fails only after such a conflict.
fn is_lost_in_conversion(asked: &Lock, error: i32) -> bool {
    asked.owner == Owner::Flock && [libc::EAGAIN, libc::EINTR, libc::ENOLCK].contains(&error)
}

fn is_release(lock: &Lock) -> bool {
    i32::from(lock.kind) == libc::F_UNLCK
}
