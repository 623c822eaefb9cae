//! A thread that must make a system call on another node waits for its move in pause(2).
//!
//! The call is held by a seccomp supervisor or a FUSE server, and neither wait lets a tracer stop the thread. So the call is ended before it has
//! had any effect, and the thread is sent back to its `syscall` instruction with the number of pause(2) and all signals blocked. Its arguments
//! stay in their registers. Whoever puts the number and the signal mask back makes it repeat the call, and no signal handler sees the detour.

use std::io;
use std::time::{Duration, Instant};

use libc::user_regs_struct;

use crate::sys::{self, Stop};
use crate::tracee::{ignore_gone, wait_stop};
use crate::visit::{CS_64, VisitError, as_tracer, failed, os};

/// In the mount namespace of a guest that has a supervisor: a directory with one file for each parked thread.
pub const REGISTER: &str = "/proc/1/task/parked";

/// Length of the `syscall` instruction.
pub(crate) const SYSCALL_BYTES: u64 = 2;
const PAUSE: u64 = libc::SYS_pause as u64;
/// The mask of a parked thread: the kernel keeps SIGKILL and SIGSTOP out of it.
pub const ALL_BLOCKED: u64 = !(1 << (libc::SIGKILL - 1) | 1 << (libc::SIGSTOP - 1));

/// What a parked thread needs to repeat its call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parked {
    /// Number of the call.
    pub call: u64,
    /// Its signal mask.
    pub blocked: u64,
    /// Address behind its `syscall` instruction.
    pub address: u64,
}

impl Parked {
    /// Whether a stopped thread with these registers is still parked: in pause(2), or about to enter it.
    #[must_use]
    pub fn is_at(&self, address: u64, ax: u64, orig_ax: u64) -> bool {
        address == self.address && orig_ax == PAUSE || address == self.restart_address() && ax == PAUSE
    }

    /// Address of its `syscall` instruction.
    #[must_use]
    pub fn restart_address(&self) -> u64 {
        self.address.wrapping_sub(SYSCALL_BYTES)
    }
}

/// Parks a thread whose call is held. `end_call` makes the call return; `record` runs while the thread is stopped, before it is changed.
///
/// # Errors
/// The thread has ended, has another tracer or runs 32-bit code, or `record` failed. If `end_call` has run, the thread sees its result.
pub fn park(
    tid: i32,
    limit: Duration,
    end_call: impl FnOnce() + Send,
    record: impl FnOnce(Parked) -> io::Result<()> + Send,
) -> Result<(), VisitError> {
    with_stopped(tid, limit, end_call, |now| send_to_pause(tid, now, record))
}

/// Parks a thread that waits in open(2), which has no effect until it returns. Changes nothing if the call has returned.
///
/// # Errors
/// As [`park`].
pub fn park_open(tid: i32, limit: Duration, record: impl FnOnce(Parked) -> io::Result<()> + Send) -> Result<(), VisitError> {
    let is_open = |call: u64| [libc::SYS_open, libc::SYS_openat, libc::SYS_openat2, libc::SYS_creat].contains(&call.cast_signed());
    let work = |now: user_regs_struct| {
        if now.rax == crate::waits::ERESTARTSYS && is_open(now.orig_rax) {
            send_to_pause(tid, now, record)
        } else {
            crate::waits::repeat(tid)
        }
    };
    with_stopped(tid, limit, || (), work)
}

fn send_to_pause(tid: i32, now: user_regs_struct, record: impl FnOnce(Parked) -> io::Result<()>) -> io::Result<()> {
    if now.cs != CS_64 {
        return Err(io::Error::other("the process runs 32-bit code"));
    }
    let parked = Parked { call: now.orig_rax, blocked: sys::blocked(tid)?, address: now.rip };
    record(parked)?;
    sys::set_blocked(tid, ALL_BLOCKED)?;
    sys::set_registers(tid, user_regs_struct { rax: PAUSE, orig_rax: u64::MAX, rip: parked.restart_address(), ..now })
}

/// Lets the call of a parked thread fail with `errno`. Changes nothing if the thread is not parked so.
///
/// # Errors
/// The thread has ended, or has another tracer.
pub fn fail(tid: i32, parked: Parked, errno: i32, limit: Duration) -> Result<(), VisitError> {
    let release = |now: user_regs_struct| {
        if !parked.is_at(now.rip, now.rax, now.orig_rax) {
            return Ok(());
        }
        sys::set_registers(tid, user_regs_struct { rax: -i64::from(errno) as u64, orig_rax: u64::MAX, rip: parked.address, ..now })?;
        sys::set_blocked(tid, parked.blocked)
    };
    with_stopped(tid, limit, || (), release)
}

/// Stops one thread, which `wake` lets leave the kernel, and gives its registers to `work`.
pub(crate) fn with_stopped(
    tid: i32,
    limit: Duration,
    wake: impl FnOnce() + Send,
    work: impl FnOnce(user_regs_struct) -> io::Result<()> + Send,
) -> Result<(), VisitError> {
    let deadline = Instant::now() + limit;
    as_tracer(tid, || {
        sys::seize(tid, 0).map_err(os(tid, "PTRACE_SEIZE"))?;
        sys::interrupt(tid).or_else(ignore_gone).map_err(os(tid, "PTRACE_INTERRUPT"))?;
        wake();
        let signal = match wait_stop(tid, deadline, &mut Vec::new(), "stopping it").map_err(|failure| failed(tid, failure))? {
            Stop::Ended(end) => return Err(VisitError::Died { pid: tid, end }),
            // The kernel queues it again if it is blocked by then.
            Stop::Signal(signal) => signal,
            _ => 0,
        };
        let done = sys::registers(tid).and_then(work).map_err(os(tid, "changing its system call"));
        sys::detach(tid, signal).or_else(ignore_gone).map_err(os(tid, "PTRACE_DETACH")).and(done)
    })
}

/// Number of seccomp filters of a process, without that of a guest's supervisor.
#[must_use]
pub fn own_filters(pid: impl std::fmt::Display) -> u32 {
    let status = crate::procfs::text(&pid, "status").unwrap_or_default();
    let count: u32 = crate::procfs::number(&status, "Seccomp_filters").unwrap_or(0);
    let is_strict = count == 0 && crate::procfs::field(&status, "Seccomp") == Some("1");
    let is_supervised = count > 0 && std::path::Path::new(&format!("/proc/{pid}/root{REGISTER}")).exists();
    count + u32::from(is_strict) - u32::from(is_supervised)
}
