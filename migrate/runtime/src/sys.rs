//! Kernel interfaces: `/proc` files, and system calls without a safe wrapper. This module has the only unsafe code of the shim.

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use mosix_sys::procfs::{self, Stat};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A descriptor that becomes readable when the process ends.
///
/// # Errors
/// The process does not exist, or the descriptor cannot be opened or registered with the event loop.
pub fn process_descriptor(pid: i32) -> io::Result<AsyncFd<File>> {
    watch(File::from(mosix_sys::sys::pidfd_open(pid)?))
}

/// Whether a read would return at once, with data or end of file.
pub fn has_input(file: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(file, PollFlags::POLLIN)];
    let _ = poll(&mut fds, PollTimeout::ZERO);
    fds[0].any() != Some(false)
}

/// Makes the kernel kill the command's process when the thread that started it ends.
pub(crate) fn end_with_this_thread(command: &mut Command) -> &mut Command {
    let ask = || Ok(rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?);
    // SAFETY: between fork and exec there is one system call, which touches no memory.
    unsafe { command.pre_exec(ask) }
}

/// Whether the process is gone, a zombie or exiting: the kernel then no longer moves it to another cgroup.
pub fn has_ended(pid: i32) -> bool {
    match procfs::text(pid, "stat") {
        Ok(text) => Stat::parse(text).is_none_or(|stat| stat.is_exiting()),
        // Any other error, such as a lack of free descriptors, does not mean that the process has ended.
        Err(error) => matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)),
    }
}

/// Registers an open file with the event loop.
///
/// # Errors
/// epoll(7) rejects the file, e.g. a regular one.
pub fn watch(file: File) -> io::Result<AsyncFd<File>> {
    watch_for(file, Interest::READABLE | Interest::WRITABLE)
}

/// Like [`watch`], for one direction: events of the other do not wake the event loop.
///
/// # Errors
/// As [`watch`].
pub fn watch_for(file: File, interest: Interest) -> io::Result<AsyncFd<File>> {
    // SAFETY: a `File` keeps the same open descriptor for its lifetime, and the `AsyncFd` owns it.
    Ok(unsafe { AsyncFd::register_with_interest(file, interest) }?)
}

/// Makes the socket drop all incoming packets, without an answer to their senders.
///
/// # Errors
/// The kernel rejects the socket filter.
pub fn deafen(socket: BorrowedFd<'_>) -> io::Result<()> {
    // Keep no byte of any packet.
    let mut filter = libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 0 };
    let program = libc::sock_fprog { len: 1, filter: &raw mut filter };
    let length = size_of_val(&program) as libc::socklen_t;
    // SAFETY: the kernel reads one `sock_fprog` and its one `sock_filter`, which outlive the call.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, (&raw const program).cast(), length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Makes the kernel choose the socket's local port from this range.
pub(crate) fn choose_port_from(socket: BorrowedFd<'_>, ports: &RangeInclusive<u16>) -> io::Result<()> {
    const IP_LOCAL_PORT_RANGE: libc::c_int = 51;
    let range = u32::from(*ports.start()) | u32::from(*ports.end()) << 16;
    let length = size_of_val(&range) as libc::socklen_t;
    // SAFETY: the kernel reads one u32, which outlives the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, IP_LOCAL_PORT_RANGE, (&raw const range).cast(), length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Value of a line in `/proc/meminfo`, in bytes; 0 if there is none.
pub fn memory_bytes(what: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    procfs::number::<u64>(&text, what).map_or(0, |kib| kib << 10)
}

/// Rows and columns of a terminal.
///
/// # Errors
/// The descriptor is not a terminal, or the terminal has been hung up.
pub fn window_size(terminal: BorrowedFd<'_>) -> io::Result<(u16, u16)> {
    let mut size = libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCGWINSZ fills one `winsize`, which outlives the call.
    let result = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCGWINSZ, &raw mut size) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok((size.ws_row, size.ws_col)) }
}
