//! Gives the supervisor the listener of the guest's filter.
//!
//! The process that installs the filter sends the listener with sendmsg(2). If the filter holds that call, nobody could answer it, so the
//! supervisor then takes the listener from that process.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use mosix_sys::{procfs, sys};
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use rustix::net::RecvFlags;

/// The listener exists some hundred microseconds after the program was read, while the guest is frozen.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

pub(super) struct Handover {
    /// Edge-triggered: a Unix socket reports space for output each time that its peer reads.
    pub(super) program_read: Epoll,
    /// The process that installs the filter.
    installer: i32,
}

impl Handover {
    /// Call this before the program is sent through `socket`.
    pub(super) fn new(socket: &OwnedFd, installer: i32) -> io::Result<Self> {
        let program_read = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        program_read.add(socket, EpollEvent::new(EpollFlags::EPOLLOUT | EpollFlags::EPOLLET, 0))?;
        program_read.wait(&mut [EpollEvent::empty()], EpollTimeout::ZERO)?;
        Ok(Self { program_read, installer })
    }

    /// `None`: the restore was given up before.
    pub(super) fn listener(self, socket: &OwnedFd) -> io::Result<Option<OwnedFd>> {
        while self.program_read.wait(&mut [EpollEvent::empty()], EpollTimeout::NONE) == Err(Errno::EINTR) {}
        let mut pause = POLL_INTERVAL;
        loop {
            match receive(socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                received => return received,
            }
            if let Some(listener) = self.take() {
                return Ok(Some(listener));
            }
            std::thread::sleep(pause);
            // An installer that has failed must not cost a CPU until its socket is closed.
            pause = (pause + pause / 8).min(100 * POLL_INTERVAL);
        }
    }

    fn take(&self) -> Option<OwnedFd> {
        let is_listener = |pid: &str, fd: i32| {
            std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|link| link.as_os_str() == "anon_inode:seccomp notify")
        };
        let fd = procfs::fds(self.installer).ok()?.into_iter().find(|fd| is_listener(&self.installer.to_string(), *fd))?;
        // An installer whose call is not held may have reused the number.
        sys::fd_of(self.installer, fd).ok().filter(|own| is_listener("self", std::os::fd::AsRawFd::as_raw_fd(own)))
    }
}

fn receive(socket: &OwnedFd) -> io::Result<Option<OwnedFd>> {
    Ok(mosix_sys::descriptors::receive_message(std::os::fd::AsFd::as_fd(socket), &mut [0], RecvFlags::DONTWAIT)?.descriptors.pop())
}
