//! Probes for features of the kernel: the floor that every node needs, and the configuration without which a node can hold no guest.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::sys::eventfd::{EfdFlags, EventFd};

use crate::procfs;

/// Checks for the features of Linux 6.8, without which a node must not move, save or resume processes.
///
/// The probes need no privileges. Only the answer of a kernel that predates a feature counts against it, so a seccomp filter or a security
/// module cannot make a new kernel fail. Features that a configuration or a container can remove, such as userfaultfd and BPF, are optional,
/// and are checked where they are used.
///
/// # Errors
/// Names the missing features and the remedy.
pub fn check_floor() -> Result<(), String> {
    static MISSING: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let probes = [
            (hides_eventfd_semaphores(), "the semaphore flag in the fdinfo of an eventfd"),
            (lacks_pagemap_scan(), "PAGEMAP_SCAN"),
            (opens_programs_late(), "an execve(2) that opens the program before it locks out tracers"),
        ];
        probes.into_iter().filter(|(is_missing, _)| *is_missing).map(|(_, what)| what).collect()
    });
    if MISSING.is_empty() {
        return Ok(());
    }
    let remedy = "boot Linux 6.8 or newer (on Debian 12, the kernel of bookworm-backports)";
    Err(format!("the kernel lacks features of Linux 6.8 ({}): {remedy}", MISSING.join("; ")))
}

/// Linux 6.5 shows the flag. Without it, a semaphore would be restored as a plain counter.
fn hides_eventfd_semaphores() -> bool {
    let Ok(eventfd) = EventFd::from_flags(EfdFlags::EFD_CLOEXEC) else { return false };
    let info = procfs::fdinfo("thread-self", eventfd.as_raw_fd());
    info.is_ok_and(|info| procfs::field(&info, "eventfd-semaphore").is_none())
}

/// Linux 6.7 has the request, which finds the used pages of a mapping.
fn lacks_pagemap_scan() -> bool {
    const PAGEMAP_SCAN: u64 = 0xc060_6610;
    let Ok(pagemap) = File::open("/proc/self/pagemap") else { return false };
    // SAFETY: with a null pointer for its argument, the request fails and changes nothing.
    let result = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN as _, std::ptr::null_mut::<u8>()) };
    Errno::result(result) == Err(Errno::ENOTTY)
}

/// Linux 6.8 opens the program first of all (commit 978ffcbf00d8), so a gate can attach to a process that waits for the fanotify event of that
/// open. The order shows in the error of a call with two faults: `EACCES` for the program, or `EFAULT` for the arguments.
///
/// No configuration or container hides this probe. So it also stands for the earlier features that only a tracer or a mount could probe.
fn opens_programs_late() -> bool {
    const BAD_ADDRESS: usize = usize::MAX;
    // SAFETY: the kernel only reads the path. A directory cannot be executed, so the call fails and changes nothing.
    let result = unsafe { libc::syscall(libc::SYS_execve, c"/".as_ptr(), BAD_ADDRESS, BAD_ADDRESS) };
    Errno::result(result) == Err(Errno::EFAULT)
}

/// Describes each feature that the configuration of the kernel or of the service withholds from guests, with the way to get it.
#[must_use]
pub fn missing_for_guests() -> Vec<&'static str> {
    let exists = |path| Path::new(path).exists();
    let probes = [
        (exists("/proc/sys/kernel/seccomp"), "seccomp (CONFIG_SECCOMP)"),
        (crate::seccomp::own_filters("self") == 0, "a service without a seccomp filter (SystemCallFilter=)"),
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
    File::open("/dev/fuse").is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `cargo xtask vm` runs this on a kernel below the floor, too.
    #[test]
    fn the_probes_agree_with_the_version_number() {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).map(|number| number.parse::<u32>().unwrap());
        let version = (numbers.next().unwrap(), numbers.next().unwrap());
        if version < (6, 1) {
            return println!("skipped: the version number of a kernel with backports says nothing about its features");
        }
        let missing = [hides_eventfd_semaphores(), lacks_pagemap_scan(), opens_programs_late()];
        assert_eq!(missing, [(6, 5), (6, 7), (6, 8)].map(|first| version < first), "{release}");
        assert_eq!(check_floor().is_ok(), version >= (6, 8));
    }
}
