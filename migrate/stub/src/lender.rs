//! Lends stubs to code that rebuilds their processes inside them.

use std::time::Instant;

use mosix_sys::sys::{self, End};
use mosix_sys::tracee::{self, Failure, Injector};
use mosix_sys::{procfs, time_slice};

use crate::birth::{clone, dismiss};
use crate::error::StubError;
use crate::keeper::{ADOPT_LIMIT, Keeper, failed, go_on, pause_again, trace_without_exit};
use crate::strip::strip;
use crate::stub_image::{SCRATCH, SYSCALL};
use crate::threads;

/// Access to the stubs on the thread that traces them. No event reports a stub that dies while it is lent.
pub struct Lender<'a>(pub(crate) &'a mut Keeper);

impl Lender<'_> {
    /// Whether this is a stub that has not been killed.
    pub fn has(&self, pid: i32) -> bool {
        self.0.stubs.contains_key(&pid) && !self.0.killed.contains(pid)
    }

    /// Whether a stub is stopped by job control. It stays so when it is detached.
    pub fn is_stopped(&self, pid: i32) -> bool {
        self.0.stubs.get(&pid).is_some_and(|stub| stub.stopped_by.is_some())
    }

    /// Holds a stub, with all signals blocked, until [`Self::give_back`] or [`Self::forget`].
    pub fn take(&mut self, pid: i32, deadline: Instant) -> Result<Injector, StubError> {
        self.0.hold(pid, deadline)?;
        // It may become its process again.
        time_slice::restore(pid);
        let threads = self.threads(pid);
        let prepared = trace_without_exit(pid).and_then(|()| sys::set_blocked(pid, u64::MAX));
        let injector = prepared.map_err(tracee::os("holding a stub")).and_then(|()| Injector::new(pid, SYSCALL, threads, deadline));
        injector.map_err(|failure| {
            self.resume(pid);
            failed(pid, failure)
        })
    }

    /// The parked threads of a stub.
    pub fn threads(&self, pid: i32) -> Vec<i32> {
        self.0.stubs.get(&pid).map(|stub| stub.threads.clone()).unwrap_or_default()
    }

    /// Holds a parked thread of a held stub, until [`Self::strip`] or [`Self::forget`].
    pub fn take_thread(&mut self, tid: i32, deadline: Instant) -> Result<Injector, Failure> {
        threads::hold(tid, deadline).inspect(|_| time_slice::restore(tid))
    }

    /// As [`Watcher::end_threads`](crate::Watcher::end_threads).
    pub fn end_threads(&mut self, pid: i32, tids: &[i32]) -> Result<(), StubError> {
        self.0.end_threads(pid, tids)
    }

    /// As [`Watcher::reap`](crate::Watcher::reap). The parent must not be held.
    pub fn reap(&mut self, parent: i32, child: i32) -> Result<(), StubError> {
        self.0.reap(parent, child)
    }

    /// Removes the memory and timers that a held stub has been given, and parks its `held` threads again.
    pub fn strip(&self, stub: &mut Injector, held: &[i32]) {
        // The stub of a process that was forked away has its command line here.
        let mut scratch = vec![0; (SCRATCH.end - SCRATCH.start) as usize];
        let _ = sys::read_memory(stub.pid, SCRATCH.start, &mut scratch);
        stub.deadline = Instant::now() + ADOPT_LIMIT;
        if let Err(error) = strip(stub, held, &[], self.0.stubs.get(&stub.pid).is_some_and(|stub| stub.keeps_ids))
            .map(|()| sys::write_memory(stub.pid, SCRATCH.start, &scratch))
        {
            tracing::warn!(pid = stub.pid, "a stub keeps parts of a failed rebuild: {error}");
        }
    }

    /// See [`Watcher::free_memory`](crate::Watcher::free_memory).
    pub(crate) fn free_memory(&mut self, pid: i32) -> Result<(), StubError> {
        let mut stub = self.take(pid, Instant::now() + ADOPT_LIMIT)?;
        self.strip(&mut stub, &[]);
        self.give_back(stub);
        let end = End::Signaled { signal: libc::SIGKILL, core: false };
        if self.0.stubs.contains_key(&pid) { Ok(()) } else { Err(StubError::Gone { pid, end }) }
    }

    /// Makes a held stub wait for signals again.
    pub fn give_back(&mut self, mut stub: Injector) {
        let pid = stub.pid;
        let is_paused = stub.come_to_rest().and_then(|()| pause_again(&mut stub)).is_ok();
        if !is_paused && !procfs::status(pid).is_ok_and(|status| status.tracer != 0) {
            return self.forget(pid);
        }
        if let Some(known) = self.0.stubs.get_mut(&pid) {
            stub.kept.iter().for_each(|info| known.foreign_signal(pid, info));
        }
        self.resume(pid);
    }

    fn resume(&mut self, pid: i32) {
        go_on(pid, sys::set_blocked(pid, 0));
        time_slice::shorten(pid);
        self.0.killed.trace_exit(pid);
        if !self.is_stopped(pid) {
            go_on(pid, sys::resume(pid, 0));
        } else if let Err(error) = self.0.stay_stopped(pid) {
            tracing::warn!(pid, "cannot stop a stub again: {error}");
        }
    }

    /// This stub has been detached, or has died.
    pub fn forget(&mut self, pid: i32) {
        self.0.stubs.remove(&pid);
    }

    /// As [`Watcher::finish`](crate::Watcher::finish).
    pub fn finish(&mut self, pid: i32, end: End) -> Result<(), StubError> {
        self.0.finish(pid, end)
    }
}

/// Runs `work` on a temporary child of a held stub, which shares its memory and descriptors, but has a new user namespace.
pub fn with_user_namespace<T>(stub: &mut Injector, work: impl FnOnce(&mut Injector) -> T) -> Result<T, Failure> {
    let mut child = clone(stub, libc::CLONE_VM | libc::CLONE_FILES | libc::CLONE_NEWUSER)?.map_err(tracee::os("clone"))?;
    let result = work(&mut child);
    dismiss(child, stub).map(|()| result)
}
