//! Finds `eventfd` semaphores where `fdinfo` does not show them, as on Linux 6.1. CRIU would restore them as plain counters.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use mosix_sys::{procfs, sys};
use nix::sys::eventfd::{EfdFlags, EventFd};
use rustix::io::{read, write};

static IS_SHOWN: LazyLock<bool> = LazyLock::new(|| {
    let info = EventFd::from_flags(EfdFlags::EFD_CLOEXEC).ok().and_then(|own| procfs::fdinfo("thread-self", own.as_raw_fd()).ok());
    info.is_some_and(|info| procfs::field(&info, "eventfd-semaphore").is_some())
});

/// The test changes each counter for a moment, so the processes must be dumped and frozen. Guests are left out: their way home must stay open.
pub(crate) fn refuse_semaphores(pids: &[i32]) -> Result<()> {
    for &pid in pids.iter().filter(|pid| !*IS_SHOWN && procfs::innermost_pid(**pid) == Some(**pid)) {
        // A larger count has been refused, and could make the write block.
        let count = |fd: i32| u32::try_from(procfs::hex(&procfs::fdinfo(pid, fd).ok()?, "eventfd-count")?).ok();
        for fd in procfs::fds(pid).unwrap_or_default().into_iter().filter(|fd| count(*fd).is_some()) {
            let found =
                sys::fd_of(pid, fd).and_then(is_semaphore).with_context(|| format!("cannot test the eventfd {fd} of process {pid}"))?;
            ensure!(!found, "fd {fd} of process {pid} is an eventfd semaphore, which cannot move");
        }
    }
    Ok(())
}

/// A read takes 1 from a semaphore, and everything from a counter.
fn is_semaphore(eventfd: impl AsFd) -> std::io::Result<bool> {
    const ADDED: u64 = 2;
    let mut taken = [0; 8];
    write(&eventfd, &ADDED.to_ne_bytes())?;
    read(&eventfd, &mut taken)?;
    let own = u64::from_ne_bytes(taken).checked_sub(ADDED);
    match own {
        Some(count) => write(&eventfd, &count.to_ne_bytes())?,
        None => read(&eventfd, &mut taken)?,
    };
    Ok(own.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_test_for_a_semaphore_keeps_the_count() {
        for (count, flags) in [0, 1, 7].into_iter().flat_map(|count| [(count, EfdFlags::empty()), (count, EfdFlags::EFD_SEMAPHORE)]) {
            let eventfd = EventFd::from_value_and_flags(count, flags).unwrap();
            assert_eq!(is_semaphore(&eventfd).unwrap(), !flags.is_empty());
            assert_eq!(procfs::hex(&procfs::fdinfo("self", eventfd.as_raw_fd()).unwrap(), "eventfd-count"), Some(count.into()));
        }
    }
}
