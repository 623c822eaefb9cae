//! Tests whether a file is open for writing, without disturbing those who open it.
//!
//! Only a read lease can tell, and an `open` with `O_NONBLOCK` that meets one fails. The kernel counts a writer, then asks fanotify, and then breaks
//! leases. So under a permission mark each writer either makes the lease fail, or waits until the lease has ended.

use std::io::{self, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, Weak};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{Fanotify, InitFlags, MarkFlags, MaskFlags, Response};

use super::guards::answer;
use crate::home::fanotify_groups;
use crate::lock;
use crate::sys;

/// One for the process, as long as it is used: the kernel allows few fanotify groups.
static KEEPER: Mutex<Weak<Keeper>> = Mutex::new(Weak::new());

/// [`has_none`] works while this exists.
#[derive(Debug)]
pub(super) struct Keeper {
    gate: Arc<Gate>,
    /// The gate's thread ends when this is closed. A shim waits for its threads before it exits.
    _alive: PipeWriter,
}

#[derive(Debug)]
struct Gate {
    group: Fanotify,
    /// Locked while there is a lease.
    leased: Mutex<()>,
}

/// Needs root.
pub(super) fn prepare() -> io::Result<Arc<Keeper>> {
    let mut known = lock(&KEEPER);
    if let Some(keeper) = known.upgrade() {
        return Ok(keeper);
    }
    let unlimited = InitFlags::FAN_UNLIMITED_QUEUE | InitFlags::FAN_UNLIMITED_MARKS;
    let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | unlimited;
    let group = fanotify_groups::with_files(flags)?;
    let (gate, (dropped, alive)) = (Arc::new(Gate { group, leased: Mutex::new(()) }), io::pipe()?);
    let keeper = Arc::new(Keeper { gate: gate.clone(), _alive: alive });
    std::thread::Builder::new().name("lease".into()).spawn(move || {
        let mut fds = [PollFd::new(dropped.as_fd(), PollFlags::POLLIN), PollFd::new(gate.group.as_fd(), PollFlags::POLLIN)];
        while poll(&mut fds, PollTimeout::NONE).is_err() || fds[0].any() == Some(false) {
            // A later lease fails if the opener writes.
            let _no_lease = lock(&gate.leased);
            gate.group.read_events().unwrap_or_default().iter().for_each(|event| answer(&gate.group, event, Response::FAN_ALLOW));
        }
    })?;
    *known = Arc::downgrade(&keeper);
    Ok(keeper)
}

/// Whether it is certain that nobody has this file open for writing. The description must be read-only.
pub(super) fn has_none(file: BorrowedFd<'_>) -> bool {
    let Some(keeper) = lock(&KEEPER).upgrade() else { return false };
    let gate = &keeper.gate;
    let mark = |how| gate.group.mark(how, MaskFlags::FAN_OPEN_PERM, file, None::<&str>);
    let _leased = lock(&gate.leased);
    let is_granted = mark(MarkFlags::FAN_MARK_ADD).is_ok() && sys::try_read_lease(file).is_ok();
    // A mark that stays only costs time.
    let _ = mark(MarkFlags::FAN_MARK_REMOVE);
    is_granted
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::OpenOptionsExt;

    use super::*;

    #[test]
    fn a_writer_is_found_and_never_meets_the_lease() {
        let Ok(_keeper) = prepare() else { return println!("skipped: needs root and fanotify") };
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let (reader, open) = (File::open(&path).unwrap(), || File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&path));
        assert!(has_none(reader.as_fd()));
        let writer = open().unwrap();
        assert!(!has_none(reader.as_fd()));
        drop(writer);
        std::thread::scope(|scope| {
            let opener = scope.spawn(|| (0..50_000).try_for_each(|_| open().map(drop)));
            while !opener.is_finished() {
                has_none(reader.as_fd());
            }
            opener.join().unwrap().unwrap();
        });
    }
}
