//! Work in a thread whose system call a seccomp supervisor holds.

use std::io;
use std::time::{Duration, Instant};

use crate::park::SYSCALL_BYTES;
use crate::procfs::{self, Stat};
use crate::sys::{self, Stop};
use crate::tracee::{Failure, Injector, find_syscall, ignore_gone, os, wait_stop};
use crate::visit::{VisitError, as_tracer, failed};
use crate::waits::rewound;

/// The argument with which personality(2) changes nothing.
const QUERY: u64 = 0xffff_ffff;

/// Calls `run`, which must let the held call run. If that returns 0, `correct` is called before the thread executes another instruction.
/// The caller waits as long as the call takes.
///
/// # Errors
/// The thread has ended or has another tracer. `run` has not been called then.
pub fn run_and_correct(tid: i32, run: impl FnOnce(), correct: impl FnOnce()) -> io::Result<()> {
    sys::seize(tid, 0)?;
    // From here on, each error means that the thread was killed.
    let _ = sys::interrupt(tid);
    run();
    loop {
        let signal = match sys::wait(tid, true) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(Some((_, Stop::Ended(_))) | None) | Err(_) => return Ok(()),
            Ok(Some((_, Stop::Signal(signal)))) => signal,
            Ok(_) => 0,
        };
        if sys::registers(tid).is_ok_and(|now| now.rax == 0) {
            correct();
        }
        if sys::detach(tid, signal).is_err() {
            // Its parent can reap it only after its tracer.
            let _ = sys::wait(tid, true);
        }
        return Ok(());
    }
}

/// Repeats the execve(2) of a process that has not set its thread pointer yet, with `ADDR_COMPAT_LAYOUT`: see personality(2). The kernel then
/// maps files from a third of the address space upwards. The first `skipped` arguments are left out.
///
/// `cancel` must end the held call without running it. A process that is not executed again repeats that call.
///
/// # Errors
/// The process has ended or has another tracer. If `cancel` was not called, the call is still held.
pub fn execute_again(pid: i32, skipped: u64, limit: Duration, cancel: impl FnOnce() + Send) -> Result<(), VisitError> {
    let deadline = Instant::now() + limit;
    let work = || {
        let arguments = arguments_of_execve(pid, skipped).map_err(os("reading its arguments"))?;
        sys::seize(pid, libc::PTRACE_O_TRACESYSGOOD).map_err(os("PTRACE_SEIZE"))?;
        sys::interrupt(pid).or_else(ignore_gone).map_err(os("PTRACE_INTERRUPT"))?;
        cancel();
        if let Stop::Ended(end) = wait_stop(pid, deadline, &mut Vec::new(), "stopping it")? {
            return Err(Failure::Died(end));
        }
        let (now, blocked) = (sys::registers(pid).map_err(os("reading registers"))?, sys::blocked(pid).map_err(os("reading its mask"))?);
        let mut next = rewound(now);
        if now.fs_base == 0 {
            sys::set_blocked(pid, u64::MAX).map_err(os("blocking signals"))?;
            let mut injector = Injector::new(pid, now.rip - SYSCALL_BYTES, Vec::new(), deadline)?;
            injector.delivers_stop = true;
            let own = injector.call(libc::SYS_personality, &[QUERY])?.map_err(os("personality"))?;
            injector.call(libc::SYS_personality, &[own | libc::ADDR_COMPAT_LAYOUT as u64])?.map_err(os("personality"))?;
            if injector.call(libc::SYS_execve, &arguments)?.is_ok() {
                next = sys::registers(pid).map_err(os("reading registers"))?;
                let at = find_syscall(pid).and_then(|at| at.ok_or_else(|| io::ErrorKind::NotFound.into()));
                (injector.base, injector.at) = (next, at.map_err(os("searching a syscall instruction"))?);
            }
            // Only execve(2) reads the flag.
            injector.call(libc::SYS_personality, &[own])?.map_err(os("personality"))?;
            sys::set_blocked(pid, blocked).map_err(os("unblocking signals"))?;
        }
        sys::set_registers(pid, next).and_then(|()| sys::detach(pid, 0)).map_err(os("PTRACE_DETACH"))
    };
    as_tracer(pid, || work().map_err(|failure| failed(pid, failure)))
}

/// The addresses of path, arguments and environment. The initial stack holds the number of arguments, and then both lists.
fn arguments_of_execve(pid: i32, skipped: u64) -> io::Result<[u64; 3]> {
    let (stack, mut count) = (Stat::read(pid)?.start_stack().ok_or(io::ErrorKind::InvalidData)?, [0; 8]);
    sys::read_memory(pid, stack, &mut count)?;
    let word = |index: u64| stack + 8 * index;
    Ok([procfs::auxiliary(pid, libc::AT_EXECFN)?, word(1 + skipped), word(2 + u64::from_ne_bytes(count))])
}
