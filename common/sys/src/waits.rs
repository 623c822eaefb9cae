//! System calls in which threads wait.
//!
//! A stop ends them, and most begin again by themselves. But some then fail with EINTR (signal(7) has the list), by which a program would learn that it was moved
//! or looked at. So these are made again, too, with the rest of their timeouts.

mod call;
mod dump;
mod interrupted;
pub(crate) mod rest;
mod sockets;

use std::io;
use std::time::{Duration, Instant};

use libc::user_regs_struct;

pub use self::call::{Call, TIMED_CALLS, Timeout};
pub use self::dump::{Change, DumpedWaits};
pub use self::rest::Library;
pub use self::sockets::timeout_of_socket;
use crate::guest_tracer::{self, Connection, Request};
use crate::partial;
use crate::sys::{self, Stop};
use crate::tracee::{ALL_BLOCKED, ignore_gone, wait_stop};
use crate::visit::{CS_64, VisitError, as_tracer, failed, os, seize_others};

const EINTR: u64 = -(libc::EINTR as i64) as u64;
/// The kernel makes the call again, unless a handler is to run: then the program gets EINTR, as without us.
pub(crate) const ERESTARTNOHAND: u64 = -514_i64 as u64;
/// The same, but also after a handler with `SA_RESTART`.
pub(crate) const ERESTARTSYS: u64 = -512_i64 as u64;
const ERESTARTNOINTR: u64 = -513_i64 as u64;
const ERESTART_RESTARTBLOCK: u64 = -516_i64 as u64;

/// Calls that have done nothing when they fail with EINTR, and that the kernel makes again after a signal whose function was set up with `SA_RESTART` (signal(7)).
const RESTARTED: &[i64] = &[
    libc::SYS_read,
    // These wait so only for files that a process serves (FUSE), such as home's.
    libc::SYS_write,
    libc::SYS_readv,
    libc::SYS_writev,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_preadv,
    libc::SYS_pwritev,
    libc::SYS_preadv2,
    libc::SYS_pwritev2,
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_creat,
    libc::SYS_fcntl,
    libc::SYS_flock,
    libc::SYS_accept,
    libc::SYS_accept4,
    libc::SYS_connect,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_recvmmsg,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_sendfile,
    libc::SYS_splice,
    libc::SYS_futex,
];

/// The same, but any signal with a function ends them.
const ENDED: [i64; 10] = [
    libc::SYS_nanosleep,
    libc::SYS_clock_nanosleep,
    libc::SYS_poll,
    libc::SYS_semop,
    libc::SYS_semtimedop,
    libc::SYS_rt_sigtimedwait,
    libc::SYS_epoll_wait,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_io_getevents,
];

/// Whether the kernel makes a call again after a signal with `SA_RESTART`.
#[must_use]
pub fn is_restarted(call: i64) -> bool {
    RESTARTED.contains(&call)
}

/// Whether a call that has failed with EINTR can be made again. A sleep then needs its [`remainder`].
#[must_use]
pub fn can_be_repeated(call: i64) -> bool {
    RESTARTED.contains(&call) || ENDED.contains(&call)
}

/// The registers `rdi` and `rdx` with which an interrupted sleep asks for the time that the kernel has stored as left. `arguments` are its
/// first four.
#[must_use]
pub fn remainder(call: i64, arguments: [u64; 4]) -> (u64, u64) {
    match (call, arguments) {
        (libc::SYS_nanosleep, [_, left @ (1..), third, _]) => (left, third),
        (libc::SYS_clock_nanosleep, [clock, flags, _, left @ (1..)]) if flags as i32 & libc::TIMER_ABSTIME == 0 => (clock, left),
        (_, [first, _, third, _]) => (first, third),
    }
}

/// The signal mask that holds while this call of a thread waits. `None`: the thread's own.
#[must_use]
pub fn mask_of(tid: i32, call: i64, arguments: [u64; 6]) -> Option<u64> {
    let word = |address: u64| (address != 0).then(|| sys::read_words(tid, address)).flatten().map(|[word]| word);
    match call {
        libc::SYS_rt_sigsuspend => word(arguments[0]),
        libc::SYS_ppoll => word(arguments[3]),
        libc::SYS_epoll_pwait | libc::SYS_epoll_pwait2 => word(arguments[4]),
        libc::SYS_pselect6 => word(word(arguments[5])?),
        _ => None,
    }
}

/// For a thread under ptrace that is about to enter a wait again: the registers with which the kernel repeats that call, unless a signal
/// handler runs first. Otherwise the handler would run before the call, which would then wait as if no signal had come. The thread blocks the
/// signals `blocked` until then. If the call blocks more, it is left as it is, since these must not end it.
#[must_use]
pub fn interruptible(tid: i32, rewound: user_regs_struct, blocked: u64) -> user_regs_struct {
    const SYSCALL: [u8; 2] = [0x0f, 0x05];
    let user_regs_struct { rdi, rsi, rdx, r10, r8, r9, .. } = rewound;
    // A read of a regular file waits only if the file is served, and never fails with EINTR at home.
    let is_stream = || std::fs::metadata(format!("/proc/{tid}/fd/{}", rdi as i32)).is_ok_and(|it| !it.is_file() && !it.is_dir());
    let result = match rewound.rax as i64 {
        libc::SYS_read | libc::SYS_readv if is_stream() => ERESTARTSYS,
        libc::SYS_futex if [libc::FUTEX_WAIT, libc::FUTEX_WAIT_BITSET].contains(&(rsi as i32 & libc::FUTEX_CMD_MASK)) => ERESTARTSYS,
        libc::SYS_wait4 | libc::SYS_waitid | libc::SYS_accept | libc::SYS_accept4 | libc::SYS_recvfrom | libc::SYS_recvmsg => ERESTARTSYS,
        call if mask_of(tid, call, [rdi, rsi, rdx, r10, r8, r9]).is_some_and(|mask| mask & ALL_BLOCKED & !blocked != 0) => return rewound,
        libc::SYS_pause | libc::SYS_rt_sigsuspend | libc::SYS_select | libc::SYS_pselect6 | libc::SYS_ppoll => ERESTARTNOHAND,
        call if ENDED.contains(&call) => ERESTARTNOHAND,
        _ => return rewound,
    };
    // A call that has returned can have left such a number, too.
    let mut next = [0; SYSCALL.len()];
    if rewound.cs != CS_64 || sys::read_memory(tid, rewound.rip, &mut next).is_err() || next != SYSCALL {
        return rewound;
    }
    user_regs_struct { orig_rax: rewound.rax, rax: result, rip: rewound.rip + SYSCALL.len() as u64, ..rewound }
}

/// Has the threads of a process that stands still make such calls again when it goes on, and complete those that are [partly done](crate::partial).
///
/// # Errors
/// The process is as it was, but for threads that were seen already.
pub fn repeat_waits(pid: i32, limit: Duration) -> Result<(), VisitError> {
    if let Some((tracer, inner)) = guest_tracer::traces(pid).then(|| Connection::to_tracer_of(pid)).flatten() {
        return tracer.ask(&Request::RepeatWaits(inner)).map(drop).map_err(os(pid, "asking its tracer"));
    }
    let deadline = Instant::now() + limit;
    as_tracer(pid, || {
        let mut threads = Vec::new();
        seize_others(pid, &mut threads)?;
        for tid in threads {
            let signal =
                match wait_stop(tid, deadline, &mut Vec::new(), "inspecting its system calls").map_err(|failure| failed(pid, failure))? {
                    Stop::Ended(_) => continue,
                    Stop::Signal(signal) => signal,
                    _ => 0,
                };
            repeat(tid).and_then(|()| sys::detach(tid, signal)).or_else(ignore_gone).map_err(os(pid, "PTRACE_DETACH"))?;
        }
        Ok(())
    })
}

/// The same for one stopped thread.
///
/// # Errors
/// From ptrace(2).
pub fn repeat(tid: i32) -> io::Result<()> {
    let registers = sys::registers(tid)?;
    let continued = continued(tid, registers, time_left(tid, &registers));
    if continued.rax == registers.rax { Ok(()) } else { sys::set_registers(tid, continued) }
}

/// To be called before these threads are interrupted, so that [`time_left`] has an answer. If that fails, the kernel still continues most waits.
pub(crate) fn watch(threads: impl FnOnce() -> Vec<i32>) {
    if !interrupted::is_started() && threads().into_iter().filter_map(Call::read).any(|call| call.timeout().is_some()) {
        let _ = interrupted::start();
    }
}

/// The rest of the timeout of a wait that the present stop has ended. The thread must not have made a call for its tracer yet.
pub(crate) fn time_left(tid: i32, now: &user_regs_struct) -> Option<Duration> {
    has_ended_wait(now).then(|| interrupted::time_left(tid, &Call::of(now))).flatten()
}

/// Whether the present stop has ended a call with a relative timeout.
pub(crate) fn has_ended_wait(now: &user_regs_struct) -> bool {
    now.cs == CS_64 && [EINTR, ERESTART_RESTARTBLOCK].contains(&now.rax) && Call::of(now).timeout().is_some()
}

/// The registers with which a thread goes on as if it had not been stopped with these. `left` is its [`time_left`].
pub(crate) fn continued(tid: i32, now: user_regs_struct, left: Option<Duration>) -> user_regs_struct {
    match left.and_then(|left| Library::default().shorten(tid, Call::of(&now), left)) {
        Some(call) => call.into_registers(user_regs_struct { rax: ERESTARTNOHAND, ..now }),
        None => partial::continued(tid, repeated(now)),
    }
}

/// Registers with which a thread that was stopped with these makes its call again, if it is such a one.
fn repeated(now: user_regs_struct) -> user_regs_struct {
    let was_ended = now.rax == EINTR && i64::try_from(now.orig_rax).is_ok_and(can_be_repeated);
    // The kernel would have it go on by restart_syscall(2), which a dump breaks. Without a time limit it can as well begin again.
    let is_endless = now.rax == ERESTART_RESTARTBLOCK && now.orig_rax == libc::SYS_poll as u64 && (now.rdx as i32) < 0;
    let (rdi, rdx) = remainder(now.orig_rax.cast_signed(), [now.rdi, now.rsi, now.rdx, now.r10]);
    if now.cs == CS_64 && (was_ended || is_endless) { user_regs_struct { rax: ERESTARTNOHAND, rdi, rdx, ..now } } else { now }
}

/// As [`repeated`], for a thread that gets its registers from `rt_sigreturn`, after which the kernel restarts nothing. A timeout begins anew.
pub(crate) fn rewound(now: user_regs_struct) -> user_regs_struct {
    let now = repeated(now);
    let is_restarted = [ERESTARTSYS, ERESTARTNOINTR, ERESTARTNOHAND, ERESTART_RESTARTBLOCK].contains(&now.rax);
    if is_restarted && now.orig_rax as i64 >= 0 {
        user_regs_struct { rax: now.orig_rax, rip: now.rip - crate::tracee::SYSCALL.len() as u64, ..now }
    } else {
        now
    }
}
