//! The parked threads of a stub: one for each further thread of its process, so that no other process at home gets its ID.
//!
//! A parked thread runs no instruction. It stays in `PTRACE_LISTEN`, where it takes no signal, but takes part in the stops of job control.

use std::io;
use std::time::Instant;

use libc::{CLONE_FILES, CLONE_FS, CLONE_SIGHAND, CLONE_SYSVSEM, CLONE_THREAD, CLONE_VM};
use mosix_sys::sys::{self, Stop};
use mosix_sys::tracee::{self, Failure, Injector, ignore_gone, os};

use crate::birth::{clone, of_another};
use crate::error::StubError;
use crate::keeper::{Keeper, ORDER_LIMIT, failed, pause_again, trace_without_exit};
use crate::stub_image::SYSCALL;

impl Keeper {
    pub(crate) fn add_thread(&mut self, pid: i32) -> Result<io::Result<i32>, StubError> {
        let made = self.inject_even_if_stopped(pid, Instant::now() + ORDER_LIMIT, |leader| {
            let thread = match clone(leader, CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM)? {
                Ok(thread) => thread.pid,
                Err(error) => return Ok(Err(error)),
            };
            leader.others.push(thread);
            let parked = trace_without_exit(thread).and_then(|()| sys::set_blocked(thread, u64::MAX)).and_then(|()| sys::listen(thread));
            parked.map(|()| Ok(thread)).map_err(os("parking a thread"))
        })?;
        self.stub(pid)?.threads.extend(made.as_ref().ok());
        Ok(made)
    }

    /// Ends those of `tids` that are parked threads of this stub.
    pub(crate) fn end_threads(&mut self, pid: i32, tids: &[i32]) -> Result<(), StubError> {
        for tid in tids {
            let threads = &mut self.stub(pid)?.threads;
            let Some(index) = threads.iter().position(|thread| thread == tid) else { continue };
            let mut kept = Vec::new();
            let result = hold(*tid, Instant::now() + ORDER_LIMIT).and_then(|mut thread| {
                let result = exit(&mut thread);
                kept = thread.kept;
                result
            });
            if matches!(result, Ok(()) | Err(Failure::Died(_))) {
                threads.swap_remove(index);
            }
            let stub = self.stub(pid)?;
            kept.iter().for_each(|info| stub.foreign_signal(pid, info));
            result.map_err(|failure| failed(pid, of_another(failure)))?;
        }
        Ok(())
    }

    /// Handles what wait(2) has reported of a parked thread. Returns false for any other tracee.
    pub(crate) fn handle_thread(&mut self, tid: i32, stop: Stop) -> bool {
        let Some(stub) = self.stubs.values_mut().find(|stub| stub.threads.contains(&tid)) else { return false };
        match stop {
            Stop::Ended(_) => stub.threads.retain(|thread| *thread != tid),
            Stop::Event { event: libc::PTRACE_EVENT_STOP, .. } => crate::keeper::go_on(tid, sys::listen(tid)),
            // After an order that has run out of time.
            _ => drop(sys::interrupt(tid).and_then(|()| sys::resume(tid, 0))),
        }
        true
    }
}

/// Brings a parked thread to a ptrace stop.
pub(crate) fn hold(tid: i32, deadline: Instant) -> Result<Injector, Failure> {
    sys::interrupt(tid).or_else(ignore_gone).map_err(os("PTRACE_INTERRUPT"))?;
    match tracee::wait_stop(tid, deadline, &mut Vec::new(), "stopping a parked thread")? {
        Stop::Ended(end) => Err(Failure::Died(end)),
        _ => Injector::new(tid, SYSCALL, Vec::new(), deadline),
    }
}

/// Parks a held thread. If it is ever detached, it pauses.
pub(crate) fn park(thread: &mut Injector) -> Result<(), Failure> {
    pause_again(thread)?;
    // It stops before its next instruction, and `PTRACE_LISTEN` needs that kind of stop.
    sys::interrupt(thread.pid).and_then(|()| sys::resume(thread.pid, 0)).map_err(os("parking a thread"))?;
    match tracee::wait_stop(thread.pid, thread.deadline, &mut Vec::new(), "parking a thread")? {
        Stop::Ended(end) => Err(of_another(Failure::Died(end))),
        _ => sys::listen(thread.pid).map_err(os("parking a thread")),
    }
}

/// Makes a held thread exit.
pub(crate) fn exit(thread: &mut Injector) -> Result<(), Failure> {
    match thread.call(libc::SYS_exit, &[0]) {
        Err(Failure::Died(_)) => Ok(()),
        result => result.and(Err(Failure::Timeout("ending a thread"))),
    }
}
