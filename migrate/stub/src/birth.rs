//! A stub forks before its process does, and so home's kernel chooses the ID of each new process and thread.
//!
//! The child gets what any child gets: parent, process group, credentials, terminal, control group and limits. It closes its descriptors, because
//! the shim holds home's ends of what the guest has open. After its exit it stays a zombie until the guest's parent has waited for it.

use std::io;
use std::time::Instant;

use mosix_sys::sys::{self, Stop};
use mosix_sys::tracee::{self, Failure, Injector};

use crate::error::StubError;
use crate::keeper::{Keeper, ORDER_LIMIT, Stub, StubEvent, go_on, pause_again};
use crate::stub_image;

/// A call that a signal interrupted, as its tracer sees it: make it again.
const ERESTARTNOINTR: i32 = 513;

impl Keeper {
    pub(crate) fn fork(&mut self, parent: i32, on_event: impl Fn(i32, StubEvent) + Send + 'static) -> Result<io::Result<i32>, StubError> {
        let made = self.inject_even_if_stopped(parent, Instant::now() + ORDER_LIMIT, |parent| {
            let mut child = match clone(parent, libc::SIGCHLD)? {
                Ok(child) => child,
                Err(error) => return Ok(Err(error)),
            };
            match child.call(libc::SYS_close_range, &[0, u64::from(u32::MAX), 0]).and_then(|_| pause_again(&mut child)) {
                Ok(()) => Ok(Ok(child)),
                Err(failure) => dismiss(child, parent).and(Err(of_another(failure))),
            }
        })?;
        Ok(made.map(|Injector { pid, kept, .. }| {
            let mut stub = Stub::new(Box::new(move |event| on_event(pid, event)));
            kept.iter().for_each(|info| stub.foreign_signal(pid, info));
            self.stubs.insert(pid, stub);
            go_on(pid, sys::resume(pid, 0));
            pid
        }))
    }

    pub(crate) fn reap(&mut self, parent: i32, child: i32) -> Result<(), StubError> {
        self.inject_even_if_stopped(parent, Instant::now() + ORDER_LIMIT, |parent| reap(parent, child))
    }

    /// Ends a child whose parent was killed, or ran out of time, within its call. Does nothing to any other process.
    pub(crate) fn dismiss_stray(pid: i32) {
        if stub_image::is_stub(pid) {
            let _ = sys::kill(pid, libc::SIGKILL);
        }
    }
}

/// Has a stub call clone(2). The new process or thread is in its first ptrace stop. The inner result is the call's own.
pub(crate) fn clone(maker: &mut Injector, flags: i32) -> Result<io::Result<Injector>, Failure> {
    let id = loop {
        match maker.call(libc::SYS_clone, &[u64::from((flags | libc::CLONE_PTRACE).cast_unsigned())])? {
            Ok(id) => break id as i32,
            // The next call keeps the signal, or runs out of time.
            Err(error) if error.raw_os_error() == Some(ERESTARTNOINTR) => {}
            Err(error) => return Ok(Err(error)),
        }
    };
    if let Stop::Ended(end) = tracee::wait_stop(id, maker.deadline, &mut Vec::new(), "starting a new stub")? {
        return Err(of_another(Failure::Died(end)));
    }
    Injector::new(id, stub_image::SYSCALL, Vec::new(), maker.deadline).map(Ok)
}

/// Kills and reaps a child that [`clone`] has made.
pub(crate) fn dismiss(child: Injector, parent: &mut Injector) -> Result<(), Failure> {
    let _ = sys::kill(child.pid, libc::SIGKILL);
    while tracee::wait_stop(child.pid, child.deadline, &mut Vec::new(), "").is_ok_and(|stop| !matches!(stop, Stop::Ended(_))) {
        go_on(child.pid, sys::resume(child.pid, 0));
    }
    reap(parent, child.pid)
}

/// Does nothing unless `child` is a zombie, and a child of this stub.
pub(crate) fn reap(parent: &mut Injector, child: i32) -> Result<(), Failure> {
    parent.call(libc::SYS_wait4, &[child as u64, 0, (libc::WNOHANG | libc::__WALL) as u64, 0]).map(drop)
}

/// Only the death of the process that was told to clone may be taken for its own.
pub(crate) fn of_another(failure: Failure) -> Failure {
    match failure {
        Failure::Died(_) => Failure::Os("creating a new stub, which was killed,", io::Error::from_raw_os_error(libc::ESRCH)),
        other => other,
    }
}
