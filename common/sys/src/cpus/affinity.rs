//! sched_getaffinity(2) and sched_setaffinity(2).

use std::io;

/// The kernel's words for 1024 CPUs, as many as glibc knows.
pub(super) const MASK_WORDS: usize = 16;

/// CPUs on which a thread may run.
pub(super) fn get(thread: i32) -> io::Result<[u64; MASK_WORDS]> {
    let mut mask = [0u64; MASK_WORDS];
    // SAFETY: the kernel writes at most the given size to `mask`, which lives through the call.
    check(unsafe { libc::syscall(libc::SYS_sched_getaffinity, thread, size_of_val(&mask), mask.as_mut_ptr()) })?;
    Ok(mask)
}

/// Sets them.
pub(super) fn set(thread: i32, mask: &[u64]) -> io::Result<()> {
    // SAFETY: the kernel only reads the given size of `mask`, which lives through the call.
    check(unsafe { libc::syscall(libc::SYS_sched_setaffinity, thread, size_of_val(mask), mask.as_ptr()) }).map(drop)
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
