//! The raw system calls of a process that is about to execute a program.

use std::io;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

use mosix_attributes::Limit;
use nix::errno::Errno;

use crate::exec::descriptors::Opened;

/// Size of the kernel's signal set.
const SET_BYTES: usize = 8;

/// Sets the signal mask, ignores the signals in `ignored`, and gives all others their default action. glibc would refuse its own two signals.
pub(crate) fn set_signals(blocked: u64, ignored: u64) -> io::Result<()> {
    for signal in (1..=64).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)) {
        // Handler, flags, restorer and mask.
        let action = [if ignored >> (signal - 1) & 1 == 1 { libc::SIG_IGN } else { libc::SIG_DFL }, 0, 0, 0];
        // SAFETY: the kernel reads one `struct sigaction`, which lives through the call and names no code.
        Errno::result(unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &raw const action, null_mut::<u8>(), SET_BYTES) })?;
    }
    // SAFETY: the kernel reads one signal set, which lives through the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const blocked, null_mut::<u8>(), SET_BYTES) })?;
    Ok(())
}

/// Makes the hard limit at least that of `limit`.
pub(crate) fn raise_limit(limit: Limit) -> io::Result<()> {
    let mut now = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel writes one `rlimit`, which lives through the call.
    Errno::result(unsafe { libc::getrlimit(limit.resource, &raw mut now) })?;
    set_limit(Limit { soft: now.rlim_cur.max(limit.soft), hard: now.rlim_max.max(limit.hard), ..limit })
}

pub(crate) fn set_limit(limit: Limit) -> io::Result<()> {
    // SAFETY: the kernel reads one `rlimit`, which lives through the call.
    Ok(Errno::result(unsafe { libc::setrlimit(limit.resource, &libc::rlimit { rlim_cur: limit.soft, rlim_max: limit.hard }) }).map(drop)?)
}

/// Makes `opened` the only descriptors that survive execve(2). Their present numbers must lie above the new ones.
pub(crate) fn replace_descriptors(opened: Vec<Opened>) -> io::Result<()> {
    // SAFETY: this closes nothing yet.
    Errno::result(unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) })?;
    for (file, fds) in opened {
        for fd in fds {
            // SAFETY: the owner of a replaced descriptor does not use it again, because the caller executes a program or exits.
            Errno::result(unsafe { libc::dup2(file.as_raw_fd(), fd) })?;
        }
    }
    Ok(())
}
