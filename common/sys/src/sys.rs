//! System calls on other processes, each wrapped once: ptrace, wait, queued signals, foreign memory and descriptors.
//!
//! All `unsafe` of the crate is here. Errors are the kernel's own (`io::Error` with its errno).

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use libc::{c_int, c_long, c_void, pid_t, user_regs_struct};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd};

/// ptrace options of a thread that is to become a stub. `EXITKILL`: a dead daemon must not leave stubs that look alive.
pub const STUB_OPTIONS: c_int = libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_EXITKILL | libc::PTRACE_O_TRACESYSGOOD;

/// Lets injected calls pass a seccomp filter of the tracee (needs CAP_SYS_ADMIN).
pub const SUSPEND_SECCOMP: c_int = 1 << 21;

/// `PTRACE_GET_RSEQ_CONFIGURATION`.
const GET_RSEQ: u32 = 0x420f;
/// `PTRACE_SET_SYSCALL_USER_DISPATCH_CONFIG` and its counterpart.
const SET_SYSCALL_DISPATCH: u32 = 0x4210;
const GET_SYSCALL_DISPATCH: u32 = 0x4211;
const GET_FILTER: u32 = 0x420c;
const GETSIGMASK: u32 = 0x420a;
const SETSIGMASK: u32 = 0x420b;

/// How a process ended, as its parent's `wait()` tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// It called exit with this code.
    Exited(u8),
    /// A signal killed it.
    Signaled {
        /// Number of the signal.
        signal: i32,
        /// A core was dumped. A process that was made a stub never dumps one.
        core: bool,
    },
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            End::Exited(code) => write!(f, "exited with {code}"),
            End::Signaled { signal, .. } => write!(f, "killed by signal {signal}"),
        }
    }
}

/// What a tracee reports to its tracer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// It is gone.
    Ended(End),
    /// Entry to or exit from a system call.
    Syscall,
    /// `PTRACE_EVENT_*`, with the signal that goes with it.
    Event {
        /// Number of the event.
        event: i32,
        /// `SIGTRAP`, or the stop signal of a group stop.
        signal: i32,
    },
    /// A signal is about to be delivered.
    Signal(i32),
}

/// The kernel's `siginfo_t` on x86_64, as far as signals sent by processes fill it.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct SigInfo {
    /// Number of the signal.
    pub signo: i32,
    /// Usually 0.
    pub errno: i32,
    /// `SI_*`: how it was sent.
    pub code: i32,
    pad: i32,
    /// Sender.
    pub pid: i32,
    /// Real user of the sender.
    pub uid: u32,
    /// What `sigqueue()` passed.
    pub value: u64,
    rest: [u64; 12],
}

impl SigInfo {
    /// Another signal of the same sender.
    pub fn with_signal(self, signo: i32) -> SigInfo {
        SigInfo { signo, ..self }
    }

    /// The same as another process would send it.
    pub fn from_process(self, pid: i32, uid: u32) -> SigInfo {
        SigInfo { pid, uid, ..self }
    }

    /// The same, but PID 0 stands for the kernel.
    pub fn from_sender(self, pid: i32, uid: u32) -> SigInfo {
        SigInfo { pid, uid, code: if pid == 0 { libc::SI_KERNEL } else { self.code }, ..self }
    }

    /// As it lies in memory.
    pub fn to_bytes(self) -> [u8; size_of::<SigInfo>()] {
        // SAFETY: all fields are integers, and they fill the structure (asserted below): each byte is set.
        unsafe { std::mem::transmute(self) }
    }

    /// A signal without a value, from a process of root.
    pub fn sent(signo: i32, code: i32, pid: i32) -> SigInfo {
        SigInfo { code, pid, ..SigInfo::queued(signo, 0) }
    }

    /// A signal as `sigqueue()` would send it from this process.
    pub fn queued(signo: i32, value: u64) -> SigInfo {
        let pid = std::process::id() as i32;
        SigInfo { signo, errno: 0, code: libc::SI_QUEUE, pad: 0, pid, uid: 0, value, rest: [0; 12] }
    }
}

fn check(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn ptrace(request: u32, pid: pid_t, addr: usize, data: *mut c_void) -> io::Result<()> {
    // SAFETY: private to this module; every caller passes for its request either a plain number as `data`
    // or a pointer to a live object of the type and size that the kernel reads or writes for it.
    check(unsafe { libc::ptrace(request, pid, addr as *mut c_void, data) }).map(drop)
}

fn number(value: c_int) -> *mut c_void {
    value as usize as *mut c_void
}

/// `PTRACE_SEIZE`: the calling thread becomes the tracer of one thread, which runs on.
pub fn seize(tid: pid_t, options: c_int) -> io::Result<()> {
    ptrace(libc::PTRACE_SEIZE, tid, 0, number(options))
}

/// `PTRACE_SETOPTIONS`: replaces the options of a stopped thread.
pub fn set_options(tid: pid_t, options: c_int) -> io::Result<()> {
    ptrace(libc::PTRACE_SETOPTIONS, tid, 0, number(options))
}

/// `PTRACE_INTERRUPT`: asks a running thread for a stop; [`wait`] tells when it has come.
pub fn interrupt(tid: pid_t) -> io::Result<()> {
    ptrace(libc::PTRACE_INTERRUPT, tid, 0, number(0))
}

/// `PTRACE_CONT`, delivering a signal (0: none).
pub fn resume(tid: pid_t, signal: c_int) -> io::Result<()> {
    ptrace(libc::PTRACE_CONT, tid, 0, number(signal))
}

/// `PTRACE_SYSCALL`: resumes to the next entry to or exit from a system call.
pub fn resume_to_syscall(tid: pid_t) -> io::Result<()> {
    deliver_and_resume_to_syscall(tid, 0)
}

/// The same, delivering a signal (0: none).
pub fn deliver_and_resume_to_syscall(tid: pid_t, signal: c_int) -> io::Result<()> {
    ptrace(libc::PTRACE_SYSCALL, tid, 0, number(signal))
}

/// `PTRACE_LISTEN`: a group-stopped thread stays stopped, but reports what happens.
pub fn listen(tid: pid_t) -> io::Result<()> {
    ptrace(libc::PTRACE_LISTEN, tid, 0, number(0))
}

/// `PTRACE_DETACH` of a stopped thread, delivering a signal (0: none).
pub fn detach(tid: pid_t, signal: c_int) -> io::Result<()> {
    ptrace(libc::PTRACE_DETACH, tid, 0, number(signal))
}

/// General registers of a stopped thread.
pub fn registers(tid: pid_t) -> io::Result<user_regs_struct> {
    // SAFETY: a register set is plain numbers; all zero is a valid value.
    let mut regs: user_regs_struct = unsafe { std::mem::zeroed() };
    ptrace(libc::PTRACE_GETREGS, tid, 0, (&raw mut regs).cast())?;
    Ok(regs)
}

/// Sets the general registers of a stopped thread.
pub fn set_registers(tid: pid_t, mut regs: user_regs_struct) -> io::Result<()> {
    ptrace(libc::PTRACE_SETREGS, tid, 0, (&raw mut regs).cast())
}

/// `PTRACE_GETREGSET`: reads the register set `kind` (an `NT_*` of elf.h) into `buffer`, and returns its size.
pub fn register_set(tid: pid_t, kind: usize, buffer: &mut [u8]) -> io::Result<usize> {
    let mut vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    ptrace(libc::PTRACE_GETREGSET, tid, kind, (&raw mut vector).cast()).map(|()| vector.iov_len)
}

/// `PTRACE_SETREGSET`.
pub fn set_register_set(tid: pid_t, kind: usize, bytes: &[u8]) -> io::Result<()> {
    let mut vector = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    ptrace(libc::PTRACE_SETREGSET, tid, kind, (&raw mut vector).cast())
}

/// Whether two processes have one address space.
pub fn is_same_memory(one: pid_t, other: pid_t) -> bool {
    const KCMP_VM: c_long = 1;
    // SAFETY: kcmp takes integers, dereferences none of them and changes nothing.
    unsafe { libc::syscall(libc::SYS_kcmp, c_long::from(one), c_long::from(other), KCMP_VM, 0, 0) == 0 }
}

/// Whether two descriptors, each with its PID, refer to one open file description.
pub fn is_same_description(one: (pid_t, c_int), other: (pid_t, c_int)) -> bool {
    const KCMP_FILE: c_long = 0;
    let [pid, fd, other_pid, other_fd] = [one.0, one.1, other.0, other.1].map(c_long::from);
    // SAFETY: kcmp takes five integers, dereferences none of them and changes nothing.
    unsafe { libc::syscall(libc::SYS_kcmp, pid, other_pid, KCMP_FILE, fd, other_fd) == 0 }
}

/// fcntl(2) with `F_SETSIG`.
pub fn set_io_signal(file: impl std::os::fd::AsFd, signal: c_int) -> io::Result<()> {
    const F_SETSIG: c_int = 10;
    // SAFETY: the command takes an integer, and touches no memory.
    check(unsafe { libc::fcntl(std::os::fd::AsRawFd::as_raw_fd(&file.as_fd()), F_SETSIG, signal) }.into()).map(drop)
}

/// setsockopt(2) with an integer, for options that are known only by number.
pub fn set_socket_option(socket: impl std::os::fd::AsFd, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    let (fd, length) = (std::os::fd::AsRawFd::as_raw_fd(&socket.as_fd()), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the kernel reads `length` bytes of `value`, which outlives the call.
    check(unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), length) }.into()).map(drop)
}

/// A restartable sequence area (`struct rseq`), as its thread registered it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RseqArea {
    /// Where it is.
    pub address: u64,
    /// Its length.
    pub bytes: u32,
    /// What stands before each abort handler.
    pub signature: u32,
}

/// The restartable sequence area of a stopped thread, if it has one.
pub fn rseq_area(tid: pid_t) -> io::Result<Option<RseqArea>> {
    // address, then size and signature, then flags and padding: `struct ptrace_rseq_configuration`
    let mut area = [0u64; 3];
    ptrace(GET_RSEQ, tid, size_of_val(&area), (&raw mut area).cast())?;
    let [address, lengths, _] = area;
    Ok((address != 0).then_some(RseqArea { address, bytes: lengths as u32, signature: (lengths >> 32) as u32 }))
}

/// How a thread's system calls are dispatched to its own handler (`PR_SET_SYSCALL_USER_DISPATCH`): `struct ptrace_sud_config`, with mode (0: off),
/// selector, offset and length.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyscallDispatch([u64; 4]);

/// That of a stopped thread, if it has any.
pub fn syscall_dispatch(tid: pid_t) -> io::Result<Option<SyscallDispatch>> {
    let mut dispatch = SyscallDispatch::default();
    ptrace(GET_SYSCALL_DISPATCH, tid, size_of_val(&dispatch), (&raw mut dispatch.0).cast())?;
    Ok((dispatch != SyscallDispatch::default()).then_some(dispatch))
}

/// Sets that of a stopped thread; the default ends it.
pub fn set_syscall_dispatch(tid: pid_t, mut dispatch: SyscallDispatch) -> io::Result<()> {
    ptrace(SET_SYSCALL_DISPATCH, tid, size_of_val(&dispatch), (&raw mut dispatch.0).cast())
}

/// Where a thread keeps the list of the robust futexes that it holds; `None` if it has none.
pub fn robust_list(tid: pid_t) -> io::Result<Option<u64>> {
    let (mut head, mut bytes) = (0u64, 0usize);
    // SAFETY: the kernel writes a pointer and a size to two live objects of their types.
    check(unsafe { libc::syscall(libc::SYS_get_robust_list, tid, &raw mut head, &raw mut bytes) })?;
    Ok((head != 0).then_some(head))
}

/// Writes one word to private memory of a stopped thread, whatever its protection.
pub fn poke(tid: pid_t, address: u64, word: u64) -> io::Result<()> {
    ptrace(libc::PTRACE_POKEDATA, tid, address as usize, word as usize as *mut c_void)
}

/// The blocked signals of a stopped thread, bit 0 is signal 1.
pub fn blocked(tid: pid_t) -> io::Result<u64> {
    let mut mask = 0u64;
    ptrace(GETSIGMASK, tid, size_of::<u64>(), (&raw mut mask).cast())?;
    Ok(mask)
}

/// Sets the blocked signals of a stopped thread.
pub fn set_blocked(tid: pid_t, mut mask: u64) -> io::Result<()> {
    ptrace(SETSIGMASK, tid, size_of::<u64>(), (&raw mut mask).cast())
}

/// The seccomp filter of a stopped thread with this index; 0 is the oldest. `None`: it has fewer.
pub fn seccomp_filter(tid: pid_t, index: usize) -> io::Result<Option<Vec<u8>>> {
    // SAFETY: without a buffer the kernel only returns the number of instructions.
    let count = match check(unsafe { libc::ptrace(GET_FILTER, tid, index, std::ptr::null_mut::<c_void>()) }) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL)) => return Ok(None),
        count => count? as usize,
    };
    let mut program = vec![0_u8; count * size_of::<libc::sock_filter>()];
    ptrace(GET_FILTER, tid, index, program.as_mut_ptr().cast()).map(|()| Some(program))
}

/// Installs a seccomp filter on the calling thread and its future children. They keep their protection against speculation as it is.
pub fn install_seccomp_filter(program: &[u8]) -> io::Result<()> {
    let len = u16::try_from(program.len() / size_of::<libc::sock_filter>()).map_err(io::Error::other)?;
    let (program, flags) = (libc::sock_fprog { len, filter: program.as_ptr().cast_mut().cast() }, libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW);
    // SAFETY: the kernel only reads `program` and the `len` instructions to which it points.
    check(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) }).map(drop)
}

/// The signal a thread in a signal-delivery stop is about to get.
pub fn signal_info(tid: pid_t) -> io::Result<SigInfo> {
    let mut info = SigInfo::queued(0, 0);
    ptrace(libc::PTRACE_GETSIGINFO, tid, 0, (&raw mut info).cast())?;
    Ok(info)
}

/// Replaces that.
pub fn set_signal_info(tid: pid_t, mut info: SigInfo) -> io::Result<()> {
    ptrace(libc::PTRACE_SETSIGINFO, tid, 0, (&raw mut info).cast())
}

/// `PTRACE_GETEVENTMSG`: the number that goes with the event at which a thread has stopped.
pub fn event_message(tid: pid_t) -> io::Result<u64> {
    let mut message = 0u64;
    ptrace(libc::PTRACE_GETEVENTMSG, tid, 0, (&raw mut message).cast())?;
    Ok(message)
}

/// The tracee that [`wait`] would report now, and whether it has ended. Fails with `ECHILD` if the calling thread has no such tracee or child.
pub fn peek(pid: pid_t) -> io::Result<Option<(pid_t, bool)>> {
    let (mut info, kind) = (SigInfo::queued(0, 0), if pid < 0 { libc::P_ALL } else { libc::P_PID });
    let flags = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT | libc::__WALL | libc::__WNOTHREAD;
    // SAFETY: the kernel writes one siginfo_t (128 bytes), the size of `SigInfo` (asserted below).
    check(unsafe { libc::waitid(kind, pid.cast_unsigned(), (&raw mut info).cast(), flags) }.into())?;
    Ok((info.pid != 0).then_some((info.pid, [libc::CLD_EXITED, libc::CLD_KILLED, libc::CLD_DUMPED].contains(&info.code))))
}

/// Waits for a tracee of the calling thread (`-1`: any). `None`: nothing to report (only with `block` false).
pub fn wait(pid: pid_t, block: bool) -> io::Result<Option<(pid_t, Stop)>> {
    let mut status = 0;
    let flags = libc::__WALL | libc::__WNOTHREAD | if block { 0 } else { libc::WNOHANG };
    // SAFETY: `status` is a live c_int.
    let found = unsafe { libc::waitpid(pid, &raw mut status, flags) };
    match check(c_long::from(found))? {
        0 => Ok(None),
        _ => Ok(Some((found, decode(status)))),
    }
}

fn decode(status: c_int) -> Stop {
    if libc::WIFEXITED(status) {
        return Stop::Ended(End::Exited(libc::WEXITSTATUS(status) as u8));
    }
    if libc::WIFSIGNALED(status) {
        let (signal, core) = (libc::WTERMSIG(status), libc::WCOREDUMP(status));
        return Stop::Ended(End::Signaled { signal, core });
    }
    let (event, signal) = (status >> 16, libc::WSTOPSIG(status));
    match (event, signal) {
        (0, s) if s == libc::SIGTRAP | 0x80 => Stop::Syscall,
        (0, signal) => Stop::Signal(signal),
        (event, signal) => Stop::Event { event, signal },
    }
}

/// Queues a signal with its siginfo to the leader of a process.
pub fn queue_signal(pid: pid_t, info: &SigInfo) -> io::Result<()> {
    // SAFETY: the kernel reads one siginfo_t (128 bytes), the size of `SigInfo` (asserted below).
    check(unsafe { libc::syscall(libc::SYS_rt_tgsigqueueinfo, pid, pid, info.signo, info) }).map(drop)
}

const _: () = assert!(size_of::<SigInfo>() == 128);

/// `kill(2)`.
pub fn kill(pid: pid_t, signal: c_int) -> io::Result<()> {
    // SAFETY: no memory is involved.
    check(c_long::from(unsafe { libc::kill(pid, signal) })).map(drop)
}

/// `pidfd_open(2)`.
pub fn pidfd_open(pid: pid_t) -> io::Result<OwnedFd> {
    // A `Pid` must be positive; the kernel answers EINVAL, too.
    Ok(rustix::process::pidfd_open(Pid::from_raw(pid.max(0)).ok_or(Errno::INVAL)?, PidfdFlags::empty())?)
}

/// Whether the process of a pidfd is not even a zombie any more.
pub fn is_reaped(pidfd: &OwnedFd) -> bool {
    // SAFETY: no memory is involved; the signal 0 is not sent.
    let result = check(unsafe { libc::syscall(libc::SYS_pidfd_send_signal, std::os::fd::AsRawFd::as_raw_fd(pidfd), 0, 0usize, 0) });
    result.is_err_and(|error| error.raw_os_error() == Some(libc::ESRCH))
}

/// Duplicates descriptor `fd` of process `pid`; both refer to the same open file description (`pidfd_getfd(2)`).
pub fn fd_of(pid: pid_t, fd: c_int) -> io::Result<OwnedFd> {
    if pid != crate::fd_table::own() {
        return Ok(pidfd_getfd(pidfd_open(pid)?, fd, PidfdGetfdFlags::empty())?);
    }
    // SAFETY: no memory is involved.
    let copy = check(c_long::from(unsafe { libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 0) }))?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(copy as c_int) })
}

/// Lets `command` inherit these descriptors under their own numbers. They must stay open until it is spawned.
pub fn inherit(command: &mut Command, fds: Vec<c_int>) {
    if fds.is_empty() {
        return;
    }
    // SAFETY: no memory is involved.
    let keep_open = |fd: &c_int| check(c_long::from(unsafe { libc::fcntl(*fd, libc::F_SETFD, 0) })).map(drop);
    // SAFETY: between fork and exec the closure only calls fcntl, and does not allocate.
    unsafe { command.pre_exec(move || fds.iter().try_for_each(keep_open)) };
}

/// Gives the calling thread an empty descriptor table of its own. Another thread must share its present one.
pub(crate) fn leave_fd_table() -> io::Result<()> {
    // SAFETY: no memory is involved, and the other threads keep all descriptors.
    check(unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) }).map(drop)
}

/// Sets `RLIMIT_NOFILE` of another process. Without `CAP_SYS_RESOURCE` only its own user may do that, so a child takes that user's IDs.
pub fn set_open_files_limit(pid: pid_t, soft: u64, hard: u64) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
    // SAFETY: the kernel reads `limit`, which outlives the call.
    let set = || unsafe { libc::prlimit(pid, libc::RLIMIT_NOFILE, &raw const limit, std::ptr::null_mut()) };
    if set() == 0 {
        return Ok(());
    }
    let status = crate::procfs::text(pid, "status")?;
    let [uid, gid] = ["Uid", "Gid"].map(|name| crate::procfs::number::<u32>(&status, name).unwrap_or(0));
    // SAFETY: the child only makes system calls, and exits.
    let child = check(unsafe {
        match libc::fork() {
            0 => libc::_exit(i32::from(
                libc::syscall(libc::SYS_setregid, gid, -1) != 0 || libc::syscall(libc::SYS_setreuid, uid, -1) != 0 || set() != 0,
            )),
            child => child.into(),
        }
    })?;
    match wait(child as pid_t, true)? {
        Some((_, Stop::Ended(End::Exited(0)))) => Ok(()),
        _ => Err(io::ErrorKind::PermissionDenied.into()),
    }
}

/// `SO_RCVLOWAT` of a socket.
pub fn receive_low_water_mark(socket: &OwnedFd) -> io::Result<c_int> {
    socket_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT).map(c_int::from_ne_bytes)
}

/// getsockopt(2), for options that are known only by number.
pub fn socket_option<const BYTES: usize>(socket: impl std::os::fd::AsFd, level: c_int, name: c_int) -> io::Result<[u8; BYTES]> {
    let (fd, mut bytes, mut length) = (std::os::fd::AsRawFd::as_raw_fd(&socket.as_fd()), [0; BYTES], BYTES as libc::socklen_t);
    // SAFETY: the kernel writes at most `length` bytes to `bytes`, which has that size.
    check(unsafe { libc::getsockopt(fd, level, name, bytes.as_mut_ptr().cast(), &raw mut length) }.into()).map(|_| bytes)
}

/// Reads foreign memory; returns how many bytes could be read.
pub fn read_memory(pid: pid_t, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let local = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let remote = libc::iovec { iov_base: address as *mut c_void, iov_len: buffer.len() };
    // SAFETY: `local` is exactly `buffer`; the remote address is checked by the kernel.
    let done = unsafe { libc::process_vm_readv(pid, &raw const local, 1, &raw const remote, 1, 0) };
    check(done as c_long).map(|n| n as usize)
}

/// Reads words from the memory of another process. `None` unless all can be read.
#[must_use]
pub fn read_words<const COUNT: usize>(pid: pid_t, address: u64) -> Option<[u64; COUNT]> {
    let mut words = [[0; 8]; COUNT];
    (read_memory(pid, address, words.as_flattened_mut()).ok()? == 8 * COUNT).then(|| words.map(u64::from_ne_bytes))
}

/// Writes all of `bytes` to writable foreign memory.
pub fn write_memory(pid: pid_t, address: u64, bytes: &[u8]) -> io::Result<()> {
    let local = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    let remote = libc::iovec { iov_base: address as *mut c_void, iov_len: bytes.len() };
    // SAFETY: the kernel only reads `local`, which is exactly `bytes`; the remote address is checked by it.
    let done = unsafe { libc::process_vm_writev(pid, &raw const local, 1, &raw const remote, 1, 0) };
    if check(done as c_long)? as usize != bytes.len() {
        return Err(io::ErrorKind::WriteZero.into());
    }
    Ok(())
}

/// Detaches the mount at `path`, even if it is in use.
pub(crate) fn unmount(path: &str) -> io::Result<()> {
    let path = std::ffi::CString::new(path)?;
    // SAFETY: the string is terminated, and lives through the call.
    if unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) } < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
