//! Probes for the features of the kernel without which a node can hold no guest.

use std::path::Path;

use nix::errno::Errno;

/// Describes each feature that is missing, with the way to get it.
#[must_use]
pub fn missing_for_guests() -> Vec<&'static str> {
    let exists = |path| Path::new(path).exists();
    let probes = [
        (holds_calls(), "seccomp notifications that signals do not interrupt (Linux 5.19)"),
        (crate::park::own_filters("self") == 0, "a service without a seccomp filter (SystemCallFilter=)"),
        (exists("/proc/sys/kernel/ns_last_pid"), "checkpoints (CONFIG_CHECKPOINT_RESTORE)"),
        (exists("/proc/self/ns/pid"), "PID namespaces (CONFIG_PID_NS)"),
        (exists("/proc/self/ns/time"), "time namespaces (CONFIG_TIME_NS)"),
        (
            std::fs::read("/proc/sys/kernel/yama/ptrace_scope").ok().is_none_or(|scope| scope != b"3\n"),
            "ptrace (kernel.yama.ptrace_scope below 3)",
        ),
    ];
    probes.into_iter().filter(|(is_present, _)| !is_present).map(|(_, what)| what).collect()
}

/// Whether FUSE can be used. Opening its device loads its module.
#[must_use]
pub fn has_fuse() -> bool {
    std::fs::File::open("/dev/fuse").is_ok()
}

/// The kernel checks the flags before it reads the program.
fn holds_calls() -> bool {
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: with a null pointer for the program, the call fails and changes nothing.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, std::ptr::null::<libc::sock_fprog>()) };
    Errno::result(result) == Err(Errno::EFAULT)
}
