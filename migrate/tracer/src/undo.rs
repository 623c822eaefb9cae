//! Takes back a fork or a new thread, so that the program cannot tell that it was made. This waits for the threads, and is meant to be rare.

use std::io;
use std::time::{Duration, Instant};

use libc::user_regs_struct;
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys::{self, Stop, read_words};
use mosix_sys::tracee::{self, ALL_BLOCKED, Injector, SYSCALL};

use crate::calls::follows_syscall;

const LIMIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_micros(50);
/// exit(2) for 32-bit code.
const EXIT_32_BIT: u64 = 1;
const SIGCHLD_BIT: u64 = 1 << (libc::SIGCHLD - 1);

/// The thread `tid` is stopped at the event of its `child`, and the `others` of its process have been interrupted. Leaves it in a stop before the call.
pub(crate) fn fork(tid: i32, child: i32, pidfd: Option<u64>, others: &[i32]) -> io::Result<()> {
    let (deadline, in_call) = (Instant::now() + LIMIT, sys::registers(tid)?);
    let is_native = follows_syscall(tid, &in_call);
    let before_call = user_regs_struct { rip: in_call.rip - SYSCALL.len() as u64, rax: in_call.orig_rax, orig_rax: u64::MAX, ..in_call };
    let is_thread = procfs::threads(tid)?.contains(&child);
    if is_thread {
        until(deadline, || Ok(sys::registers(child).is_ok()))?;
        sys::wait(child, false)?;
        sys::set_blocked(child, ALL_BLOCKED)?;
        sys::set_registers(child, user_regs_struct { rax: if is_native { libc::SYS_exit as u64 } else { EXIT_32_BIT }, ..before_call })?;
        sys::resume(child, 0)?;
    } else {
        sys::kill(child, libc::SIGKILL)?;
    }
    until(deadline, || has_exited(child))?;
    // Only its tracer sees the zombie so far. A thread that does not run is not in wait(2), and stops before its next call.
    until(deadline, || Ok(!others.iter().any(|other| Stat::of_thread(*other, *other).is_ok_and(|stat| stat.state() == 'R'))))?;
    let had_sigchld = procfs::status(tid)?.pending & SIGCHLD_BIT != 0;
    sys::wait(child, false)?;
    leave_call(tid, deadline)?;
    if is_native {
        remove_traces(tid, (!is_thread).then_some(child), pidfd, had_sigchld, deadline)?;
    }
    sys::set_registers(tid, before_call)
}

fn until(deadline: Instant, mut is_reached: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    while !is_reached()? {
        if Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Resumes it from any stop, and leaves it a zombie.
fn has_exited(child: i32) -> io::Result<bool> {
    let news = sys::peek(child)?;
    let Some((_, false)) = news else { return Ok(news.is_some()) };
    let signal = if let Some((_, Stop::Signal(signal))) = sys::wait(child, false)? { signal } else { 0 };
    sys::resume(child, signal).or_else(tracee::ignore_gone).map(|()| false)
}

fn leave_call(tid: i32, deadline: Instant) -> io::Result<()> {
    loop {
        sys::resume_to_syscall(tid)?;
        if let Stop::Syscall = tracee::wait_stop(tid, deadline, &mut Vec::new(), "taking back a fork").map_err(io::Error::other)? {
            return Ok(());
        }
    }
}

/// Has the thread reap the `zombie`, take the `SIGCHLD` of that, and close the pidfd.
fn remove_traces(tid: i32, zombie: Option<i32>, pidfd: Option<u64>, had_sigchld: bool, deadline: Instant) -> io::Result<()> {
    let (registers, mask) = (sys::registers(tid)?, sys::blocked(tid)?);
    let mut thread = Injector::new(tid, registers.rip - SYSCALL.len() as u64, Vec::new(), deadline).map_err(io::Error::other)?;
    let mut call = |number, arguments: &[u64]| thread.call(number, arguments).map(drop).map_err(io::Error::other);
    sys::set_blocked(tid, ALL_BLOCKED)?;
    if let Some([fd]) = pidfd.and_then(|address| read_words(tid, address)) {
        call(libc::SYS_close, &[u64::from(fd as u32)])?;
    }
    if let Some(zombie) = zombie {
        call(libc::SYS_wait4, &[zombie as u64, 0, (libc::WNOHANG | libc::__WALL) as u64, 0])?;
    }
    // The set of signals is followed by a timeout of zero. It borrows the top of the stack.
    if let Some(own) = read_words::<3>(tid, registers.rsp).filter(|_| zombie.is_some() && !had_sigchld) {
        let write = |words: [u64; 3]| sys::write_memory(tid, registers.rsp, words.map(u64::to_ne_bytes).as_flattened());
        write([SIGCHLD_BIT, 0, 0])?;
        call(libc::SYS_rt_sigtimedwait, &[registers.rsp, 0, registers.rsp + 8, 8])?;
        write(own)?;
    }
    sys::set_blocked(tid, mask)?;
    thread.kept.iter().try_for_each(|info| sys::kill(tid, info.signo))
}
