//! The signal by which a process was stopped, changed without anybody noticing.
//!
//! CRIU knows processes that were stopped by SIGSTOP or SIGTSTP (^Z). One that wanted to use the terminal from the background was stopped by SIGTTIN or
//! SIGTTOU. While a stopped thread is traced it can be stopped a second time, by another signal: the kernel counts that as the same stop, and the parent hears
//! nothing of it.

use std::time::{Duration, Instant};

use crate::sys::{self, Stop};
use crate::tracee::{self, Failure, ignore_gone};
use crate::visit::{VisitError, as_tracer, failed, os, seize_others};

/// Has a process that was stopped for the terminal's sake be stopped by SIGSTOP. Any other is left as it is.
///
/// # Errors
/// The process is as it was, or has died.
pub fn forget_terminal_stop(pid: i32, limit: Duration) -> Result<(), VisitError> {
    let deadline = Instant::now() + limit;
    as_tracer(pid, || {
        let mut threads = vec![pid];
        sys::seize(pid, 0).map_err(os(pid, "PTRACE_SEIZE"))?;
        sys::interrupt(pid).or_else(ignore_gone).map_err(os(pid, "PTRACE_INTERRUPT"))?;
        seize_others(pid, &mut threads)?;
        let first = next_stop(pid, deadline)?;
        threads.iter().skip(1).try_for_each(|tid| next_stop(*tid, deadline).map(drop))?;
        if matches!(first, Stop::Event { signal: libc::SIGTTIN | libc::SIGTTOU, .. }) {
            stop_again(pid, &threads, deadline)?;
        }
        threads.iter().try_for_each(|tid| sys::detach(*tid, 0).or_else(ignore_gone)).map_err(os(pid, "PTRACE_DETACH"))
    })
}

fn stop_again(pid: i32, threads: &[i32], deadline: Instant) -> Result<(), VisitError> {
    let mask = sys::blocked(pid).map_err(os(pid, "reading the signal mask"))?;
    // Whatever else is pending comes when it is continued.
    sys::set_blocked(pid, u64::MAX).map_err(os(pid, "blocking signals"))?;
    sys::queue_signal(pid, &sys::SigInfo::queued(libc::SIGSTOP, 0)).map_err(os(pid, "sending SIGSTOP"))?;
    let mut signal = 0;
    loop {
        sys::resume(pid, signal).or_else(ignore_gone).map_err(os(pid, "PTRACE_CONT"))?;
        match next_stop(pid, deadline)? {
            Stop::Signal(libc::SIGSTOP) => signal = libc::SIGSTOP,
            Stop::Event { signal: libc::SIGSTOP, .. } => break,
            _ => signal = 0,
        }
    }
    for tid in threads.iter().skip(1) {
        sys::resume(*tid, 0).or_else(ignore_gone).map_err(os(pid, "PTRACE_CONT"))?;
        next_stop(*tid, deadline)?;
    }
    sys::set_blocked(pid, mask).map_err(os(pid, "restoring the signal mask"))
}

fn next_stop(tid: i32, deadline: Instant) -> Result<Stop, VisitError> {
    let stop = tracee::wait_stop(tid, deadline, &mut Vec::new(), "stopping it by another signal");
    stop.and_then(|stop| if let Stop::Ended(end) = stop { Err(Failure::Died(end)) } else { Ok(stop) })
        .map_err(|failure| failed(tid, failure))
}
