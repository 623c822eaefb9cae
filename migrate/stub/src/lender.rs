//! Lends stubs to code that rebuilds their processes inside them.

use std::time::Instant;

use mosix_sys::sys::{self, End};
use mosix_sys::tracee::{self, Failure, Injector};
use mosix_sys::{procfs, time_slice};

use crate::birth::{Birth, Newborn};
use crate::error::StubError;
use crate::keeper::{ADOPT_LIMIT, Keeper, failed, go_on, pause_again};
use crate::strip::strip;
use crate::stub_image::{SCRATCH, SYSCALL};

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
        let prepare = || {
            // A killed thread that stopped at its exit would hide the exit of its leader.
            let seccomp = if procfs::status(pid)?.seccomp { sys::SUSPEND_SECCOMP } else { 0 };
            sys::set_options(pid, sys::STUB_OPTIONS | seccomp)?;
            sys::set_blocked(pid, u64::MAX)
        };
        let injector = prepare().map_err(tracee::os("holding a stub")).and_then(|()| Injector::new(pid, SYSCALL, Vec::new(), deadline));
        injector.map_err(|failure| {
            self.resume(pid);
            failed(pid, failure)
        })
    }

    /// Removes the threads, memory and timers that a held stub has been given.
    pub fn strip(&self, stub: &mut Injector) {
        // The stub of a process that was forked away has its command line here.
        let mut scratch = vec![0; (SCRATCH.end - SCRATCH.start) as usize];
        let _ = sys::read_memory(stub.pid, SCRATCH.start, &mut scratch);
        stub.deadline = Instant::now() + ADOPT_LIMIT;
        if let Err(error) = strip(stub, &[]).map(|()| sys::write_memory(stub.pid, SCRATCH.start, &scratch)) {
            tracing::warn!(pid = stub.pid, "a stub keeps parts of a failed rebuild: {error}");
        }
    }

    /// See [`Watcher::free_memory`](crate::Watcher::free_memory).
    pub(crate) fn free_memory(&mut self, pid: i32) -> Result<(), StubError> {
        let mut stub = self.take(pid, Instant::now() + ADOPT_LIMIT)?;
        self.strip(&mut stub);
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

    /// As [`Watcher::bear`](crate::Watcher::bear). Its parent must not be held.
    pub fn bear(&mut self, birth: Birth) -> Result<(), StubError> {
        self.0.bear(birth)
    }

    /// As [`Watcher::finish`](crate::Watcher::finish).
    pub fn finish(&mut self, pid: i32, end: End) -> Result<(), StubError> {
        self.0.finish(pid, end)
    }
}

/// Gives a held stub a thread with this ID, which is held, too.
pub fn clone_thread(leader: &mut Injector, tid: i32) -> Result<Injector, Failure> {
    use libc::{CLONE_FILES, CLONE_FS, CLONE_SIGHAND, CLONE_SYSVSEM, CLONE_THREAD, CLONE_VM};
    let flags = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM;
    let Newborn(thread) = Newborn::with_flags(leader, Some(tid), flags)?;
    leader.others.push(tid);
    Ok(thread)
}

/// Runs `work` on a temporary child of a held stub, which shares its memory and descriptors, but has a new user namespace.
pub fn with_user_namespace<T>(stub: &mut Injector, work: impl FnOnce(&mut Injector) -> T) -> Result<T, Failure> {
    let mut child = Newborn::with_flags(stub, None, libc::CLONE_VM | libc::CLONE_FILES | libc::CLONE_NEWUSER)?;
    let result = work(&mut child.0);
    child.dismiss();
    Ok(result)
}
