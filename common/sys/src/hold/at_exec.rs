//! Holds a process before the first instruction of a new program. The kernel stops it there only for a tracer that was attached during execve(2).

use std::time::{Duration, Instant};

use super::{Hold, STOP_LIMIT, is_plain, room};
use crate::partial::place;
use crate::procfs::text;
use crate::sys::{self, Stop};
use crate::tracee::wait_stop;
use crate::visit::{CS_64, VisitError, as_tracer, failed, os, visit_tracee};

/// A process whose execve(2) fails is traced for this long.
const EXEC_LIMIT: Duration = Duration::from_millis(250);

impl Hold {
    /// Holds a process that waits within execve(2) until `proceed` is called. That returns false if the process has already continued.
    /// `None`: the call has failed, a signal has come first, or the program cannot be held.
    ///
    /// # Errors
    /// The process has ended, or has a tracer. It runs on unchanged, but `proceed` may not have been called.
    pub fn at_exec(pid: i32, proceed: impl FnOnce() -> bool + Send) -> Result<Option<Self>, VisitError> {
        // The end of this thread detaches from a process that has not stopped.
        as_tracer(pid, || {
            sys::seize(pid, libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_TRACESYSGOOD).map_err(os(pid, "PTRACE_SEIZE"))?;
            if !proceed() || !stops_for(pid, libc::PTRACE_EVENT_EXEC)? {
                return Ok(None);
            }
            // The first stop is still within the system call.
            sys::interrupt(pid).and_then(|()| sys::resume(pid, 0)).map_err(os(pid, "completing its execve(2)"))?;
            if stops_for(pid, libc::PTRACE_EVENT_STOP)? { hold_stopped(pid) } else { Ok(None) }
        })
    }
}

/// Waits for the next stop. Detaches unless that is for the `wanted` event.
fn stops_for(pid: i32, wanted: i32) -> Result<bool, VisitError> {
    let signal = match wait_stop(pid, Instant::now() + EXEC_LIMIT, &mut Vec::new(), "its execve(2)").map_err(|why| failed(pid, why))? {
        Stop::Event { event, signal: libc::SIGTRAP } if event == wanted => return Ok(true),
        Stop::Ended(end) => return Err(VisitError::Died { pid, end }),
        Stop::Signal(signal) => signal,
        _ => 0,
    };
    sys::detach(pid, signal).map(|()| false).map_err(os(pid, "PTRACE_DETACH"))
}

/// Diverts the stopped process, and detaches.
fn hold_stopped(pid: i32) -> Result<Option<Hold>, VisitError> {
    let now = sys::registers(pid).map_err(os(pid, "reading its registers"))?;
    let find_room = || room(pid, &text(pid, "maps").ok()?);
    let install = |address| Hold::install(pid, address, now, true).ok();
    let is_suitable = now.cs == CS_64 && is_plain(pid);
    let mut hold = find_room().filter(|_| is_suitable).and_then(install);
    if hold.is_some() || !is_suitable {
        return sys::detach(pid, 0).map(|()| hold).map_err(os(pid, "PTRACE_DETACH"));
    }
    let map = |stopped: &mut crate::Stopped| place::map_page(stopped.injector()).map_err(|failure| failed(pid, failure));
    visit_tracee(pid, Instant::now() + STOP_LIMIT, map, || hold = find_room().and_then(install))?;
    Ok(hold)
}
