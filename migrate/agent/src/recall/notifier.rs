//! The listener of a seccomp filter with user notification: see seccomp_unotify(2).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

nix::ioctl_readwrite!(receive, b'!', 0, libc::seccomp_notif);
nix::ioctl_readwrite!(send, b'!', 1, libc::seccomp_notif_resp);
nix::ioctl_write_ptr!(add_descriptor, b'!', 3, libc::seccomp_notif_addfd);
nix::ioctl_write_int!(set_flags, b'!', 4);

/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`.
const SYNC_WAKE_UP: u64 = 1;

/// Makes the kernel repeat a call when its thread has handled a stop or a signal. Without one pending, the thread would see this number.
pub(crate) const ERESTARTNOINTR: i32 = 513;

/// A call that waits for its answer. Only SIGKILL interrupts it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Held {
    id: u64,
    pub(crate) tid: i32,
    pub(super) arch: u32,
    pub(crate) number: u32,
    pub(crate) arguments: [u64; 6],
    /// The instruction pointer.
    pub(super) address: u64,
}

pub(crate) struct Notifier(pub(super) OwnedFd);

impl Notifier {
    /// Installs a program on the calling thread and all its future children. Patch 0024 of CRIU does the same.
    pub(super) fn install(program: &[u8]) -> io::Result<Self> {
        let flags =
            libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
        let len = u16::try_from(program.len() / size_of::<libc::sock_filter>()).map_err(io::Error::other)?;
        let program = libc::sock_fprog { len, filter: program.as_ptr().cast_mut().cast() };
        // SAFETY: the kernel only reads `program` and the `len` instructions to which it points.
        let fd = Errno::result(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) })?;
        // SAFETY: the kernel has just made this descriptor, and nobody else has it.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd as i32) }))
    }

    /// Makes the calling thread, which reads the calls, run at once on the CPU that a held thread leaves. A signal interrupts a call only until
    /// it is read.
    pub(super) fn read_promptly(&self) {
        // SAFETY: the argument is a number, and no memory is involved.
        let _ = unsafe { set_flags(self.0.as_raw_fd(), SYNC_WAKE_UP) };
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -20);
    }

    /// Waits for the next call. `None`: its thread was interrupted meanwhile, or no process has the filter any more.
    pub(super) fn next(&self) -> io::Result<Option<Held>> {
        // SAFETY: the structure is all integers, and the kernel wants it zeroed.
        let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: the kernel writes one structure, which lives through the call.
        match unsafe { receive(self.0.as_raw_fd(), &raw mut call) } {
            Ok(_) => {
                let libc::seccomp_data { nr, arch, args, instruction_pointer: address } = call.data;
                Ok(Some(Held { id: call.id, tid: call.pid.cast_signed(), arch, number: nr.cast_unsigned(), arguments: args, address }))
            }
            Err(Errno::ENOENT | Errno::EINTR) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Lets the call run.
    pub(super) fn run(&self, call: &Held) {
        self.answer(libc::seccomp_notif_resp { id: call.id, val: 0, error: 0, flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 });
    }

    /// Lets the call fail without running.
    pub(crate) fn fail(&self, call: &Held, errno: i32) {
        self.answer(libc::seccomp_notif_resp { id: call.id, val: 0, error: -errno, flags: 0 });
    }

    /// Lets the call return 0 without running.
    pub(crate) fn succeed(&self, call: &Held) {
        self.return_value(call, 0);
    }

    /// The same with another value.
    pub(super) fn return_value(&self, call: &Held, val: i64) {
        self.answer(libc::seccomp_notif_resp { id: call.id, val, error: 0, flags: 0 });
    }

    fn answer(&self, mut answer: libc::seccomp_notif_resp) {
        // SAFETY: the kernel reads one structure, which lives through the call. It fails only if the thread was killed.
        let _ = unsafe { send(self.0.as_raw_fd(), &raw mut answer) };
    }

    /// Puts `file` in the place of the caller's descriptor `number`, as dup3(2) does.
    pub(super) fn replace(&self, call: &Held, number: i32, file: BorrowedFd<'_>, close_on_exec: bool) -> io::Result<()> {
        self.add(call, (libc::SECCOMP_ADDFD_FLAG_SETFD as u32, number), file, close_on_exec).map(drop)
    }

    /// Lets the call return a new descriptor of `file` without running. After an error it still needs an answer.
    pub(super) fn return_descriptor(&self, call: &Held, file: BorrowedFd<'_>, close_on_exec: bool) -> io::Result<()> {
        self.add(call, (libc::SECCOMP_ADDFD_FLAG_SEND as u32, 0), file, close_on_exec).map(drop)
    }

    /// Gives the caller a new descriptor of `file`, and returns its number. The call stays held.
    pub(crate) fn add_descriptor(&self, call: &Held, file: BorrowedFd<'_>) -> io::Result<i32> {
        self.add(call, (0, 0), file, true)
    }

    fn add(&self, call: &Held, (flags, number): (u32, i32), file: BorrowedFd<'_>, close_on_exec: bool) -> io::Result<i32> {
        let request = libc::seccomp_notif_addfd {
            id: call.id,
            flags,
            srcfd: file.as_raw_fd().cast_unsigned(),
            newfd: number.cast_unsigned(),
            newfd_flags: if close_on_exec { libc::O_CLOEXEC as u32 } else { 0 },
        };
        // SAFETY: the kernel reads one structure, which lives through the call.
        Ok(unsafe { add_descriptor(self.0.as_raw_fd(), &raw const request) }?)
    }
}
