//! Short time slices for threads that others wait for.
//!
//! From Linux 6.12 on, a thread that wakes up preempts one with a longer slice (sched_setattr(2)). It gets no larger share of the CPU. Otherwise it
//! waits for the end of the other's slice, and on a busy CPU each of the dozens of steps between a tracer and a stub takes milliseconds.

use std::sync::LazyLock;

/// Just above the kernel's minimum, so that it differs from what a program would choose.
const SHORT_NS: u64 = 101_000;
pub(crate) const RESET_ON_FORK: u64 = libc::SCHED_FLAG_RESET_ON_FORK as u64;
const CALLER: i32 = 0;

/// `None` if the kernel has no custom slices.
static DEFAULT_NS: LazyLock<Option<u64>> = LazyLock::new(|| get(CALLER).map(|found| found.sched_runtime).filter(|slice| *slice > 0));

/// Shortens the slice of the calling thread. Its children and new threads get the default.
pub fn shorten_own() {
    DEFAULT_NS.into_iter().for_each(|default| replace(CALLER, default, SHORT_NS, RESET_ON_FORK));
}

/// Shortens the slice of a thread and its future children, unless it has chosen one.
pub fn shorten(thread: i32) {
    DEFAULT_NS.into_iter().for_each(|default| replace(thread, default, SHORT_NS, 0));
}

/// Undoes [`shorten`].
pub fn restore(thread: i32) {
    replace(thread, SHORT_NS, 0, 0);
}

/// A failure only costs time, so it is ignored.
fn replace(thread: i32, old_ns: u64, new_ns: u64, flags: u64) {
    let is_meant = |found: &libc::sched_attr| found.sched_policy == libc::SCHED_OTHER as u32 && found.sched_runtime == old_ns;
    let Some(found) = get(thread).filter(is_meant) else { return };
    set(thread, libc::sched_attr { sched_runtime: new_ns, sched_flags: found.sched_flags & RESET_ON_FORK | flags, ..found });
}

/// `new` is derived from a result of [`get`].
pub(crate) fn set(thread: i32, new: libc::sched_attr) {
    let new = libc::sched_attr { size: size_of_val(&new) as u32, ..new };
    // SAFETY: the kernel only reads `new`, which has its own size in its first field, and which lives through the call.
    unsafe { libc::syscall(libc::SYS_sched_setattr, thread, &raw const new, 0) };
}

pub(crate) fn get(thread: i32) -> Option<libc::sched_attr> {
    // SAFETY: all fields are integers, for which zero is valid.
    let mut found: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of_val(&found);
    // SAFETY: the kernel writes at most `size` bytes to `found`, which lives through the call.
    (unsafe { libc::syscall(libc::SYS_sched_getattr, thread, &raw mut found, size, 0) } == 0).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice_and_nice() -> (u64, i32) {
        get(CALLER).map(|found| (found.sched_runtime, found.sched_nice)).unwrap()
    }

    #[test]
    fn only_the_default_slice_is_shortened_and_nothing_else_changes() {
        let Some(default) = *DEFAULT_NS else { return println!("skipped: this kernel has no custom time slices") };
        let test = move || {
            rustix::process::setpriority_process(Some(rustix::thread::gettid()), 19).unwrap();
            shorten(CALLER);
            assert_eq!(slice_and_nice(), (SHORT_NS, 19));
            restore(CALLER);
            assert_eq!(slice_and_nice(), (default, 19));
            shorten_own();
            assert_eq!([slice_and_nice(), std::thread::spawn(slice_and_nice).join().unwrap()], [(SHORT_NS, 19), (default, 19)]);
            replace(CALLER, SHORT_NS, 2 * default, 0);
            shorten(CALLER);
            restore(CALLER);
            assert_eq!(slice_and_nice(), (2 * default, 19));
        };
        std::thread::spawn(test).join().unwrap();
    }
}
