//! System calls on other processes for which there is no safe wrapper. All `unsafe` code of this crate.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::c_long;

/// Number of limits that the kernel knows.
pub(crate) const LIMITS: u32 = 16;
/// `IOPRIO_WHO_PROCESS` of `linux/ioprio.h`: one thread.
const ONE_THREAD: c_long = 1;

/// Of `linux/prctl.h` and `linux/keyctl.h`, which libc lacks.
pub(crate) const PR_SET_MDWE: u64 = 65;
pub(crate) const PR_GET_MDWE: u64 = 66;
pub(crate) const KEYCTL_GET_KEYRING_ID: c_long = 0;
pub(crate) const KEYCTL_DESCRIBE: c_long = 6;
pub(crate) const KEYCTL_READ: c_long = 11;

fn check(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Whether `int 0x80` is a system call. A child tries it.
pub(crate) fn has_32_bit_calls() -> bool {
    const GETPID_32_BIT: u32 = 20;
    // SAFETY: the child is a copy without an exit signal. It makes only system calls, of which getpid(2) changes no other register.
    unsafe {
        let child = libc::syscall(libc::SYS_clone, 0, 0, 0, 0, 0);
        if child == 0 {
            libc::prctl(libc::PR_SET_DUMPABLE, 0);
            libc::signal(libc::SIGSEGV, libc::SIG_DFL);
            std::arch::asm!("int 0x80", inout("eax") GETPID_32_BIT => _);
            libc::_exit(0);
        }
        let mut status = -1;
        while child > 0 && libc::waitpid(child as i32, &raw mut status, libc::__WCLONE) < 0 && *libc::__errno_location() == libc::EINTR {}
        status == 0
    }
}

/// I/O priority of a thread, as for ioprio_set(2).
pub(crate) fn io_priority(thread: i32) -> io::Result<i32> {
    // SAFETY: no memory is involved.
    check(unsafe { libc::syscall(libc::SYS_ioprio_get, ONE_THREAD, thread) }).map(|priority| priority as i32)
}

/// Sets it.
pub(crate) fn set_io_priority(thread: i32, priority: i32) -> io::Result<()> {
    // SAFETY: no memory is involved.
    check(unsafe { libc::syscall(libc::SYS_ioprio_set, ONE_THREAD, thread, priority) }).map(drop)
}

/// Scheduling policy and parameters of a thread.
pub(crate) fn scheduling(thread: i32) -> io::Result<libc::sched_attr> {
    // SAFETY: all fields are integers, zero is valid for each.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of_val(&attributes);
    // SAFETY: the kernel writes at most `size` bytes to `attributes`, which lives through the call.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, thread, &raw mut attributes, size, 0) })?;
    Ok(attributes)
}

/// Sets them.
pub(crate) fn set_scheduling(thread: i32, policy: u32, flags: u64, nice: i32, priority: u32) -> io::Result<()> {
    // SAFETY: all fields are integers, zero is valid for each.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    attributes.size = size_of_val(&attributes) as u32;
    (attributes.sched_policy, attributes.sched_flags) = (policy, flags);
    (attributes.sched_nice, attributes.sched_priority) = (nice, priority);
    // SAFETY: the kernel only reads `attributes`, which says its size and lives through the call.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, thread, &raw const attributes, 0) }).map(drop)
}

/// Soft and hard limit of a process; sets them first if `new` is given.
pub(crate) fn limit(process: i32, resource: u32, new: Option<(u64, u64)>) -> io::Result<(u64, u64)> {
    let new = new.map(|(soft, hard)| libc::rlimit { rlim_cur: soft, rlim_max: hard });
    let new = new.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    let mut old = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `new` is null or points to a limit that lives through the call, and `old` is written to.
    check(c_long::from(unsafe { libc::prlimit(process, resource as libc::__rlimit_resource_t, new, &raw mut old) }))?;
    Ok((old.rlim_cur, old.rlim_max))
}

fn clock_ns(clock: libc::clockid_t) -> io::Result<i64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes one `timespec`, which lives through the call.
    check(unsafe { libc::clock_gettime(clock, &raw mut time) }.into())?;
    Ok(time.tv_sec * 1_000_000_000 + time.tv_nsec)
}

/// CPU time of all threads of a process, also of those that have ended.
pub(crate) fn cpu_time_ns(process: i32) -> io::Result<u64> {
    /// `CPUCLOCK_SCHED`; clock_getcpuclockid(3) makes the same number.
    const RUN_TIME: libc::clockid_t = 2;
    clock_ns(!process << 3 | RUN_TIME).map(i64::unsigned_abs)
}

/// What times(2) returns when a monotonic clock is zero that is `lead_ns` ahead of this process's.
pub(crate) fn times_epoch_ticks(lead_ns: i64, tick_ns: u64) -> io::Result<i64> {
    // SAFETY: without a buffer the kernel writes nothing.
    let ticks = unsafe { libc::times(std::ptr::null_mut()) };
    Ok(ticks - (clock_ns(libc::CLOCK_MONOTONIC)? + lead_ns).div_euclid(tick_ns.cast_signed()))
}

/// Sets the user and group with which the calling thread opens files.
pub(crate) fn set_file_ids(user: u32, group: u32) {
    // SAFETY: both calls take a number, and change only this thread.
    unsafe { (libc::setfsgid(group), libc::setfsuid(user)) };
}

/// Starts `/bin/true` with these IDs, and returns its PID. `Command` would fork for that, which takes a large caller milliseconds.
///
/// With `users` it runs in that user namespace, without capabilities even if the user is root there.
pub(crate) fn spawn_true(user: u32, group: u32, users: Option<std::os::fd::BorrowedFd<'_>>) -> io::Result<i32> {
    const STACK_WORDS: usize = 1024;
    extern "C" fn child(ids: *mut libc::c_void) -> libc::c_int {
        let (program, none) = (c"/bin/true".as_ptr(), [std::ptr::null::<libc::c_char>()]);
        // SAFETY: `ids` points to the tuple below, whose thread waits. The raw calls touch no state of the C library but that thread's errno.
        unsafe {
            let (user, group, users, has_failed) = *ids.cast::<(u32, u32, i32, &AtomicBool)>();
            // An unprivileged caller cannot drop its groups, and asks only about its own user.
            libc::syscall(libc::SYS_setgroups, 0, 0);
            // Root must get no capabilities from the program, or a process with fewer could not look into it.
            libc::syscall(libc::SYS_prctl, libc::PR_SET_SECUREBITS, libc::SECBIT_NOROOT);
            if libc::syscall(libc::SYS_setgid, group) == 0 && libc::syscall(libc::SYS_setuid, user) == 0 {
                let enter = || {
                    libc::syscall(libc::SYS_setns, users, libc::CLONE_NEWUSER) == 0
                        && libc::syscall(libc::SYS_prctl, libc::PR_SET_SECUREBITS, libc::SECBIT_NOROOT) == 0
                };
                if users < 0 || enter() {
                    libc::syscall(libc::SYS_execve, program, [program, none[0]].as_ptr(), none.as_ptr());
                }
            }
            has_failed.store(true, Ordering::Relaxed);
        }
        1
    }
    let has_failed = AtomicBool::new(false);
    let (mut ids, mut stack) =
        ((user, group, users.map_or(-1, |fd| std::os::fd::AsRawFd::as_raw_fd(&fd)), &has_failed), vec![0_u128; STACK_WORDS]);
    let (all, mut mask) = (u64::MAX, 0_u64);
    // SAFETY: the child runs on its own stack with all signals blocked, so no handler runs there. This thread waits until it has executed a program
    // or exited, so the stack and the IDs outlive it. The kernel reads and writes signal sets of 8 bytes.
    let pid = unsafe {
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const all, &raw mut mask, 8);
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
        let pid = libc::clone(child, stack.as_mut_ptr_range().end.cast(), flags, (&raw mut ids).cast());
        let result = if pid < 0 { Err(io::Error::last_os_error()) } else { Ok(pid) };
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const mask, 0, 8);
        result
    }?;
    if !has_failed.load(Ordering::Relaxed) {
        return Ok(pid);
    }
    mosix_sys::sys::wait(pid, true).and(Err(io::Error::other("cannot execute /bin/true")))
}
