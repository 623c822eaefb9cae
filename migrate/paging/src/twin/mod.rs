//! A *twin* is a process that shares the address space of another one, and makes system calls there for the pager.
//!
//! The kernel lets nobody take pages out of a process from outside. With a twin the process is stopped only once, and has neither a tracer nor
//! a new thread, child or descriptor. The twin's memory belongs to the user, so none of its answers is trusted beyond that process.

mod code;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_pages::range::{HUGE_BYTES, PAGE_BYTES, Range};
use mosix_sys::{Stopped, Threads, descriptors, sys, userfaultfd, visit};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_send_signal};

use self::code::{CODE, MESSAGE_WORDS, PAGER_FD, PROCESS_FD};

/// Code, message, and an aligned staging area.
const AREA_BYTES: u64 = 2 * PAGE_BYTES + 2 * HUGE_BYTES;
/// Index of the first word of a message behind the arguments.
const PAYLOAD: usize = 7;
/// The twin's descriptors of the userfaultfd, and of the process until [`Twin::arm`].
const UFFD: u64 = 7;
const UNARMED_FD: u64 = 8;
const STOP_LIMIT: Duration = Duration::from_secs(1);
/// A twin that takes longer has been stopped or frozen.
const CALL_LIMIT: Duration = Duration::from_secs(5);

/// Killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Twin {
    /// The process whose memory it shares.
    pub(crate) process: i32,
    pub(crate) pid: i32,
    pidfd: OwnedFd,
    socket: UnixStream,
    /// `/proc/PID/mem`, which never waits for a missing page.
    pub(crate) memory: File,
    /// The memory that the twin has added.
    pub(crate) area: Range,
}

impl Twin {
    /// Stops `process` for a moment, in which its page faults must be served. `is_allowed` is asked when it cannot change any more.
    pub(crate) fn create(process: i32, is_allowed: impl FnOnce() -> bool + Send) -> Result<Self> {
        let create = |stopped: &mut Stopped| {
            ensure!(is_allowed(), "the process has changed");
            stopped.extend(CALL_LIMIT);
            let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE);
            let start = stopped.call(libc::SYS_mmap, &[0, AREA_BYTES, protection as u64, flags as u64, u64::MAX, 0])?.context("mmap")?;
            Self::start(stopped, process, start).inspect_err(|_| drop(stopped.call(libc::SYS_munmap, &[start, AREA_BYTES])))
        };
        let twin = visit(process, Threads::All, STOP_LIMIT, |stopped| Ok(create(stopped)))??;
        twin.call(libc::SYS_close, &[PAGER_FD as u64])??;
        // Its working directory would keep a file system busy.
        twin.call_with(libc::SYS_chdir, &[twin.payload(0)], &mut [b'/'.into()])??;
        twin.keep_as(twin.call(libc::SYS_pidfd_open, &[process as u64])??, UNARMED_FD)?;
        twin.confine().context("cannot confine its twin")?;
        Ok(twin)
    }

    /// The process controls the twin's code, and must not regain privileges through it that it drops later.
    fn confine(&self) -> Result<()> {
        const CAPABILITY_VERSION_3: u64 = 0x2008_0522;
        self.call_with(libc::SYS_capset, &[self.payload(0), self.payload(1)], &mut [CAPABILITY_VERSION_3, 0, 0, 0])??;
        self.call(libc::SYS_prctl, &[libc::PR_SET_NO_NEW_PRIVS as u64, 1])??;
        let filter = code::filter();
        let mut program = [vec![filter.len() as u64, self.payload(2)], filter].concat();
        Ok(self.call_with(libc::SYS_seccomp, &[libc::SECCOMP_SET_MODE_FILTER.into(), 0, self.payload(0)], &mut program)?.map(drop)?)
    }

    fn start(stopped: &mut Stopped, process: i32, start: u64) -> Result<Self> {
        stopped.call(libc::SYS_madvise, &[start, AREA_BYTES, libc::MADV_DONTFORK as u64])?.context("madvise")?;
        sys::write_memory(process, start, &CODE)?;
        stopped.call(libc::SYS_mprotect, &[start, PAGE_BYTES, (libc::PROT_READ | libc::PROT_EXEC) as u64])?.context("mprotect")?;
        let child = stopped.call_at(start, libc::SYS_clone, &[libc::CLONE_VM as u64])?.context("clone")?;
        // SIGSTOP interrupts the wait although all signals are blocked.
        while stopped
            .call(libc::SYS_wait4, &[child, 0, libc::__WALL as u64])?
            .is_err_and(|error| error.raw_os_error() != Some(libc::ECHILD))
        {}
        let mut pid = [0; 4];
        sys::read_memory(process, start + PAGE_BYTES, &mut pid)?;
        let pid = i32::from_ne_bytes(pid);
        let pidfd = sys::pidfd_open(pid).context("its user cannot start another process")?;
        ensure!(pid != process && sys::is_same_memory(pid, process), "its twin has ended");
        let socket = UnixStream::from(pidfd_getfd(&pidfd, PAGER_FD, PidfdGetfdFlags::empty())?);
        socket.set_read_timeout(Some(CALL_LIMIT))?;
        socket.set_write_timeout(Some(CALL_LIMIT))?;
        let memory = File::open(format!("/proc/{process}/mem"))?;
        Ok(Self { process, pid, pidfd, socket, memory, area: Range::new(start, start + AREA_BYTES) })
    }

    /// Kills the twin, and stops the process to unmap its memory. Returns false if the process has ended, or runs another program.
    pub(crate) fn remove(self) -> Result<bool> {
        self.kill();
        let has_area = || {
            let mut code = CODE.map(|_| 0);
            File::open(format!("/proc/{}/mem", self.process)).and_then(|memory| memory.read_exact_at(&mut code, self.area.start)).is_ok()
                && code == CODE
        };
        let unmap = |stopped: &mut Stopped| has_area().then(|| stopped.call(libc::SYS_munmap, &[self.area.start, AREA_BYTES])).transpose();
        Ok(has_area() && visit(self.process, Threads::All, STOP_LIMIT, unmap)?.transpose()?.is_some())
    }

    /// Returns when it cannot move a page any more.
    pub(crate) fn kill(&self) {
        if pidfd_send_signal(&self.pidfd, Signal::KILL).is_ok() {
            while poll(&mut [PollFd::new(self.pidfd.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE) == Err(Errno::EINTR) {}
        }
    }

    /// False if either process has ended, or runs another program.
    pub(crate) fn is_attached(&self) -> bool {
        sys::is_same_memory(self.pid, self.process)
    }

    /// Where pages are moved to.
    pub(crate) fn staging(&self) -> u64 {
        (self.area.start + 2 * PAGE_BYTES).next_multiple_of(HUGE_BYTES)
    }

    /// Creates the userfaultfd of the address space.
    pub(crate) fn create_userfaultfd(&self) -> Result<OwnedFd> {
        let device = self.pass(userfaultfd::open_device()?.as_fd())?;
        self.keep_as(self.call(libc::SYS_ioctl, &[device, userfaultfd::NEW, libc::O_NONBLOCK as u64])??, UFFD)?;
        self.call(libc::SYS_close, &[device])??;
        let uffd = pidfd_getfd(&self.pidfd, UFFD as i32, PidfdGetfdFlags::empty())?;
        ensure!(userfaultfd::is_userfaultfd(uffd.as_fd()), "its twin has no userfaultfd");
        userfaultfd::follow_all(uffd.as_fd())?;
        Ok(uffd)
    }

    /// Replaces its userfaultfd with an older one of this address space.
    pub(crate) fn adopt_userfaultfd(&self, uffd: BorrowedFd<'_>) -> Result<()> {
        self.pass(uffd).and_then(|number| self.keep_as(number, UFFD))
    }

    fn keep_as(&self, fd: u64, number: u64) -> Result<()> {
        self.call(libc::SYS_dup2, &[fd, number])??;
        Ok(self.call(libc::SYS_close, &[fd])?.map(drop)?)
    }

    /// From now on the twin kills the process if the pager dies. Until then its copy of the userfaultfd keeps the kernel from supplying zeros.
    pub(crate) fn arm(&self) -> Result<()> {
        self.keep_as(UNARMED_FD, PROCESS_FD)
    }

    /// Moves pages of one mapping. Returns the number of bytes that are done.
    pub(crate) fn move_pages(&self, from: Range, to: u64) -> io::Result<nix::Result<u64>> {
        // `UFFDIO_MOVE_MODE_ALLOW_SRC_HOLES`.
        const MODE: u64 = 1 << 1;
        let mut request = [to, from.start, from.bytes(), MODE, 0];
        let result = self.call_with(libc::SYS_ioctl, &[UFFD, userfaultfd::MOVE, self.payload(0)], &mut request)?;
        Ok(if (1..=from.bytes()).contains(&request[4]) { Ok(request[4]) } else { result.map(|_| from.bytes()) })
    }

    /// madvise(2).
    pub(crate) fn advise(&self, range: Range, advice: i32) -> io::Result<nix::Result<u64>> {
        self.call(libc::SYS_madvise, &[range.start, range.bytes(), advice as u64])
    }

    /// Gives the twin a copy of a descriptor, and returns its number there.
    fn pass(&self, fd: BorrowedFd<'_>) -> Result<u64> {
        // A `msghdr` without data, and its control message of three words.
        let mut words = [0, 0, 0, 0, self.payload(7), 24, 0, 0, 0, u64::MAX];
        self.send(libc::SYS_recvmsg, &[0, self.payload(0)], &words)?;
        descriptors::send(self.socket.as_fd(), fd)?;
        self.receive(&mut words)??;
        Ok(u64::from(words[9] as u32))
    }

    /// The address of a word of the payload.
    fn payload(&self, index: usize) -> u64 {
        self.area.start + PAGE_BYTES + 8 * (PAYLOAD + index) as u64
    }

    /// The inner result is the call's own. After an outer error the twin is of no use.
    fn call(&self, number: i64, arguments: &[u64]) -> io::Result<nix::Result<u64>> {
        self.call_with(number, arguments, &mut [])
    }

    fn call_with(&self, number: i64, arguments: &[u64], payload: &mut [u64]) -> io::Result<nix::Result<u64>> {
        self.send(number, arguments, payload)?;
        self.receive(payload)
    }

    fn send(&self, number: i64, arguments: &[u64], payload: &[u64]) -> io::Result<()> {
        let mut message = [0; MESSAGE_WORDS];
        message[0] = number.cast_unsigned();
        message[1..][..arguments.len()].copy_from_slice(arguments);
        message[PAYLOAD..][..payload.len()].copy_from_slice(payload);
        (&self.socket).write_all(message.map(u64::to_ne_bytes).as_flattened())
    }

    fn receive(&self, payload: &mut [u64]) -> io::Result<nix::Result<u64>> {
        let mut message = [[0; 8]; MESSAGE_WORDS];
        (&self.socket).read_exact(message.as_flattened_mut())?;
        let message = message.map(u64::from_ne_bytes);
        payload.copy_from_slice(&message[PAYLOAD..][..payload.len()]);
        Ok(match message[0].cast_signed() {
            errno @ -4095..0 => Err(Errno::from_raw(-errno as i32)),
            _ => Ok(message[0]),
        })
    }
}

impl Drop for Twin {
    fn drop(&mut self) {
        // Before its socket is closed, which would make it kill the process.
        self.kill();
    }
}
