//! Process creation with chosen numbers, and the few calls that nix has no safe form for. The agent's only unsafe code.
//!
//! The agent is single-threaded where it forks, so a fork leaves no lock held in the child.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use mosix_protocol::agent::Usage;
use nix::sched::CloneFlags;
use nix::unistd::Pid;

/// Which side of a fork one is on.
pub(crate) enum Fork {
    /// The new process.
    Child,
    /// The old one, with the new one's number.
    Parent(Pid),
}

/// Forks pid 1 of fresh pid, mount and host name namespaces. A guest at home uses the node's IPC objects, any other gets a namespace for these, too.
pub(crate) fn clone_into_namespaces(is_home: bool) -> io::Result<Fork> {
    let flags = libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWUTS | if is_home { 0 } else { libc::CLONE_NEWIPC };
    clone(flags as u64, None)
}

/// Removes a descriptor from an epoll instance, unless it has been closed.
pub(crate) fn remove_from_epoll(epoll: BorrowedFd<'_>, fd: RawFd) {
    // SAFETY: this operation ignores the event, and only looks the number up in the instance.
    unsafe { libc::epoll_ctl(epoll.as_raw_fd(), libc::EPOLL_CTL_DEL, fd, std::ptr::null_mut()) };
}

/// `CLONE_NEWTIME` of `linux/sched.h`, which libc lacks.
const CLONE_NEWTIME: libc::c_int = 0x80;

/// All namespaces that a guest may have of its own.
pub(crate) fn guest_namespaces() -> CloneFlags {
    let time = CloneFlags::from_bits_retain(CLONE_NEWTIME);
    CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWNET
        | time
}

/// Gives a time namespace of their own to the children.
pub(crate) fn unshare_time() -> io::Result<()> {
    // SAFETY: the call takes an integer and concerns only children that come later.
    check(unsafe { libc::unshare(CLONE_NEWTIME) })
}

/// Makes one mount read-only, and leaves its other attributes and the mounts below it as they are.
pub(crate) fn set_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    let attributes = libc::mount_attr { attr_set: libc::MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let (path, size) = (c"".as_ptr(), size_of_val(&attributes));
    // SAFETY: the kernel reads the empty path and `size` bytes of the attributes, which live through the call.
    let result =
        unsafe { libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), path, libc::AT_EMPTY_PATH, &raw const attributes, size) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// From where on looks at a Unix socket (MSG_PEEK) go through what has not been read. `None`: each begins with the first, as usual.
pub(crate) fn look_from(socket: BorrowedFd<'_>, start: Option<i32>) -> io::Result<()> {
    let start = start.unwrap_or(-1);
    let length = size_of_val(&start) as libc::socklen_t;
    // SAFETY: the kernel reads one integer, which lives through the call.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEEK_OFF, (&raw const start).cast(), length) })
}

/// Leaves the session's keyring for an empty one. Whoever inherits the shim's could use the keys of root.
pub(crate) fn forget_keys() {
    /// `KEYCTL_JOIN_SESSION_KEYRING` of `linux/keyctl.h`.
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: without a name the call touches no memory. It fails only where the kernel has no keys.
    unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, std::ptr::null::<libc::c_char>()) };
}

/// Forks; the child has the number `pid` in this pid namespace (clone3(2), `set_tid`).
pub(crate) fn fork_as(pid: i32) -> io::Result<Fork> {
    clone(0, Some(pid))
}

/// Runs `work` in a child with the number `pid`, which then exits. It shares the descriptor table, because closing a served file can block.
pub(crate) fn spawn_as(pid: i32, work: impl FnOnce()) -> io::Result<()> {
    if let Fork::Child = clone(libc::CLONE_FILES as u64, Some(pid))? {
        work();
        // SAFETY: ends this process without running a destructor, which would close descriptors of the parent.
        unsafe { libc::_exit(0) };
    }
    Ok(())
}

/// Forks; the child has the next free number.
pub(crate) fn fork() -> io::Result<Fork> {
    clone(0, None)
}

fn clone(flags: u64, pid: Option<i32>) -> io::Result<Fork> {
    let numbers = [pid.unwrap_or(0)];
    // SAFETY: all fields of clone_args are integers, zero is valid for each.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = flags;
    args.exit_signal = libc::SIGCHLD as u64;
    if pid.is_some() {
        args.set_tid = numbers.as_ptr() as u64;
        args.set_tid_size = 1;
    }
    // SAFETY: args and numbers outlive the call; no new stack, no shared memory: plain fork semantics in a single-threaded process.
    let result = unsafe { libc::syscall(libc::SYS_clone3, &raw mut args, size_of::<libc::clone_args>()) };
    match result {
        0 => Ok(Fork::Child),
        child if child > 0 => Ok(Fork::Parent(Pid::from_raw(child as i32))),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes the terminal `slave` the controlling one of the calling session leader, even if another session has it.
pub(crate) fn take_terminal(slave: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer argument and touches no memory.
    check(unsafe { libc::ioctl(slave.as_raw_fd(), libc::TIOCSCTTY, 1) })
}

/// First byte of what is read from a master in packet mode: output follows. Any other tells what was done to the slave.
pub(crate) const PACKET_DATA: u8 = 0;
/// `TIOCPKT_FLUSHREAD`: what was typed and not read has been thrown away.
pub(crate) const PACKET_INPUT_FLUSHED: u8 = 1;

/// Packet mode: reads of a master also tell of changes of the slave.
pub(crate) fn tell_changes(master: BorrowedFd<'_>) -> io::Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: TIOCPKT reads one int, which lives through the call.
    check(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCPKT, &raw const on) })
}

/// Sets a terminal's size.
pub(crate) fn set_window_size(terminal: BorrowedFd<'_>, (rows, columns): (u16, u16)) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads one winsize, which lives through the call.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) })
}

/// Closes every descriptor but the standard ones and those in `keep`. For a freshly forked process that never returns to code which uses the others.
pub(crate) fn close_all_but(keep: &[RawFd]) -> io::Result<()> {
    let open: Vec<RawFd> =
        std::fs::read_dir("/proc/self/fd")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2 && !keep.contains(fd)) {
        // SAFETY: the owners of these descriptors belong to the parent's code path and are neither used nor dropped in this process, which ends by exit.
        unsafe { libc::close(fd) };
    }
    Ok(())
}

/// Ignores a signal.
pub(crate) fn ignore_signal(signal: nix::sys::signal::Signal) -> nix::Result<()> {
    // SAFETY: SIG_IGN installs no handler code.
    unsafe { nix::sys::signal::signal(signal, nix::sys::signal::SigHandler::SigIgn) }.map(drop)
}

/// A handle on the file that a Unix socket is bound to.
pub(crate) fn file_of_socket(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    /// `SIOCUNIXFILE` of `linux/un.h`, which libc lacks.
    const FILE_OF_SOCKET: libc::Ioctl = 0x89e0;
    // SAFETY: the call takes no argument and returns a new descriptor of ours, or -1.
    let fd = unsafe { libc::ioctl(socket.as_raw_fd(), FILE_OF_SOCKET, 0) };
    check(fd)?;
    // SAFETY: the kernel has just made this descriptor, and nobody else has it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// What a signalfd(2) gave somebody else to read; `None` if that is too short.
pub(crate) fn signal_info(bytes: &[u8]) -> Option<libc::signalfd_siginfo> {
    let bytes: &[u8; size_of::<libc::signalfd_siginfo>()] = bytes.first_chunk()?;
    // SAFETY: as many bytes as the type has, which is all integers: any value is valid.
    Some(unsafe { std::ptr::read_unaligned(bytes.as_ptr().cast()) })
}

/// What a child did.
pub(crate) struct ChildNews {
    pub(crate) pid: i32,
    pub(crate) status: i32,
    pub(crate) usage: Usage,
}

/// Waits for any child (`pid` -1) or one; `None` if nothing happened (`block` false) or there is no such child.
pub(crate) fn wait_child(pid: i32, block: bool) -> Option<ChildNews> {
    let mut status = 0;
    let options = libc::WUNTRACED | libc::WCONTINUED | if block { 0 } else { libc::WNOHANG };
    loop {
        // SAFETY: rusage is plain data, zero is valid; both pointers live through the call.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: as above.
        let result = unsafe { libc::wait4(pid, &raw mut status, options, &raw mut usage) };
        if result > 0 {
            let events = [usage.ru_minflt, usage.ru_majflt, usage.ru_inblock, usage.ru_oublock, usage.ru_nvcsw, usage.ru_nivcsw];
            let usage = Usage::new(microseconds(usage.ru_utime), microseconds(usage.ru_stime), usage.ru_maxrss).with_events(events);
            return Some(ChildNews { pid: result, status, usage });
        }
        if result == 0 || io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return None;
        }
    }
}

fn microseconds(time: libc::timeval) -> i64 {
    time.tv_sec * 1_000_000 + time.tv_usec
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
