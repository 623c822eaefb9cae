//! A process that keeps the pager's userfaultfds open if the pager dies: the kernel would otherwise supply zeros for far pages.
//!
//! It shares the pager's table of descriptors, so it has the userfaultfd of a new child from the moment that this exists. It answers each
//! fault with `SIGBUS`, as the kernel does when swap space fails.

use std::os::fd::{AsFd, FromRawFd, OwnedFd};

use anyhow::{Context, Result, ensure};
use mosix_pages::range::{ADDRESS_END, PAGE_BYTES};
use mosix_sys::userfaultfd::{self, Event};
use mosix_sys::{procfs, sys};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;

/// Interval at which the guard looks for processes that have ended, in ms.
const INTERVAL_MS: u16 = 500;
/// The default of `vm.mmap_min_addr`.
const LOWEST_ADDRESS: u64 = 64 << 10;

/// Starts the guard. This process must have one thread.
pub(super) fn start() -> Result<()> {
    let pid = std::process::id().cast_signed();
    ensure!(procfs::threads(pid)?.len() == 1, "the pager has started a thread before its guard");
    // Closing it here would close it in the guard, too.
    let pager = std::mem::ManuallyDrop::new(sys::pidfd_open(pid)?);
    // SAFETY: the child has a copy of the memory, in which no other thread holds a lock. It never returns from this function.
    let child = unsafe { libc::syscall(libc::SYS_clone, libc::CLONE_FILES | libc::SIGCHLD, 0_usize, 0_usize, 0_usize, 0_usize) };
    if Errno::result(child).context("cannot start the pager's guard")? == 0 {
        let _ = rustix::thread::set_name(c"mosix-guard");
        let _ = SigSet::all().thread_block();
        while poll(&mut [PollFd::new(pager.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE).is_err() {}
        fail_faults(inherit());
        std::process::exit(0);
    }
    Ok(())
}

/// Takes the userfaultfds of the dead pager, and closes its other descriptors, whose peers must notice its end.
fn inherit() -> Vec<OwnedFd> {
    let is_open = |fd: &i32| *fd > libc::STDERR_FILENO && std::fs::symlink_metadata(format!("/proc/self/fd/{fd}")).is_ok();
    // SAFETY: the descriptor is open, and its owner was in the pager.
    let all = procfs::fds("self").unwrap_or_default().into_iter().filter(is_open).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) });
    all.filter(|fd| userfaultfd::is_userfaultfd(fd.as_fd())).collect()
}

fn fail_faults(mut spaces: Vec<OwnedFd>) {
    while !spaces.is_empty() {
        let mut children = Vec::new();
        for uffd in spaces.iter().map(AsFd::as_fd) {
            while let Ok(Some(event)) = userfaultfd::next_event(uffd) {
                match event {
                    Event::Fault { page, .. } => drop(userfaultfd::poison(uffd, page)),
                    Event::Fork(child) => children.push(child),
                    Event::Changed(_) => {}
                }
            }
            // Repeats the faults that were read and not answered.
            let _ = userfaultfd::wake(uffd, LOWEST_ADDRESS, ADDRESS_END - PAGE_BYTES - LOWEST_ADDRESS);
        }
        spaces.append(&mut children);
        spaces.retain(|uffd| !userfaultfd::has_ended(uffd.as_fd()));
        let _ = poll(&mut spaces.iter().map(|uffd| PollFd::new(uffd.as_fd(), PollFlags::POLLIN)).collect::<Vec<_>>(), INTERVAL_MS);
    }
}
