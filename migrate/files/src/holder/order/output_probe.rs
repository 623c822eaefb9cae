//! Shows without a message whether a guest has output that home may lack.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;

use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};

use super::counter::is_zero;
use crate::lock;

/// Two descriptors that the guest's init keeps up to date.
#[derive(Debug)]
pub struct OutputProbe {
    unread: Epoll,
    unconfirmed: OwnedFd,
    /// A scan of the ready list hides its entries from other threads.
    scanning: Mutex<()>,
}

impl OutputProbe {
    /// `unread` is an epoll instance with all sources of output, which only one process may examine. `unconfirmed` is an eventfd that is set from
    /// before init reads output until home has that.
    #[must_use]
    pub fn new([unread, unconfirmed]: [OwnedFd; 2]) -> Self {
        Self { unread: Epoll(unread), unconfirmed, scanning: Mutex::default() }
    }

    /// The arguments of [`Self::new`].
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.unread.0.as_fd(), self.unconfirmed.as_fd()]
    }

    /// Whether home certainly has all output so far. A terminal is always writable, which does not count.
    pub fn is_clear(&self) -> bool {
        let (_scanning, mut events) = (lock(&self.scanning), [EpollEvent::empty(); 2]);
        let is_read = |count: usize, events: &[EpollEvent]| events[..count].iter().all(|event| event.events() == EpollFlags::EPOLLOUT);
        self.unread.wait(&mut events, 0_u8).is_ok_and(|count| is_read(count, &events)) && is_zero(&self.unconfirmed)
    }
}
