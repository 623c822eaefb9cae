//! An eventfd that counts unfinished work, so that another process can see it without asking.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};

pub(crate) type Counter = Arc<OwnedFd>;

pub(crate) fn new() -> io::Result<Counter> {
    Ok(Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_SEMAPHORE)?.into()))
}

pub(crate) fn is_zero(counter: impl AsFd) -> bool {
    poll(&mut [PollFd::new(counter.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0)
}

/// Counts as one until it is dropped.
pub(crate) struct Counted(Counter);

impl Counted {
    pub(crate) fn new(counter: &Counter) -> Self {
        // It fails only at 2^64 - 1.
        let _ = rustix::io::write(counter, &1_u64.to_ne_bytes());
        Self(counter.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}
