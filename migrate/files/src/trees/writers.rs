//! Tests whether a file is open for writing, without disturbing those who open it.
//!
//! Only a read lease can tell, and an `open` with `O_NONBLOCK` that meets one fails. The kernel counts a writer, then asks fanotify, and then breaks
//! leases. So under a permission mark each writer either makes the lease fail, or waits until the lease has ended.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, OnceLock};

use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags, Response};

use super::guards::answer;
use crate::home::lock;
use crate::sys;

/// One for the process: the kernel allows few fanotify groups.
static GATE: OnceLock<Arc<Gate>> = OnceLock::new();

struct Gate {
    group: Fanotify,
    /// Locked while there is a lease.
    leased: Mutex<()>,
}

/// Makes [`has_none`] work. Needs root.
pub(super) fn prepare() -> io::Result<()> {
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = lock(&CREATING);
    if GATE.get().is_some() {
        return Ok(());
    }
    let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_UNLIMITED_QUEUE | InitFlags::FAN_UNLIMITED_MARKS;
    let group = Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC | EventFFlags::O_LARGEFILE)?;
    let gate = Arc::new(Gate { group, leased: Mutex::new(()) });
    let kept = gate.clone();
    std::thread::Builder::new().name("lease".into()).spawn(move || {
        loop {
            let events = kept.group.read_events().unwrap_or_default();
            // A later lease on these files fails if one of the openers writes.
            drop(lock(&kept.leased));
            events.iter().for_each(|event| answer(&kept.group, event, Response::FAN_ALLOW));
        }
    })?;
    GATE.get_or_init(|| gate);
    Ok(())
}

/// Whether it is certain that nobody has this file open for writing. The description must be read-only.
pub(super) fn has_none(file: BorrowedFd<'_>) -> bool {
    let Some(gate) = GATE.get() else { return false };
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
    use std::os::fd::AsFd;
    use std::os::unix::fs::OpenOptionsExt;

    use super::*;

    #[test]
    fn a_writer_is_found_and_never_meets_the_lease() {
        if prepare().is_err() {
            return println!("skipped: needs root and fanotify");
        }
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
