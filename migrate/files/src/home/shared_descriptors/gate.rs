//! Home's end of a delegation: holds up whoever opens a file, until the guest's locks are exact again.
//!
//! A lease would do that, too, but fails an `open` with O_NONBLOCK, which `tar` and `grep` use. A permission event of fanotify only delays it. A lease is
//! taken for a moment nevertheless: it alone tells that nobody has the file open already. The kernel counts an opener before it asks fanotify, and asks
//! fanotify before it breaks leases; so each opener either makes the lease fail or waits at the gate, and none meets the lease.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response};

use super::originals::is_local;
use crate::home::fanotify_groups;
use crate::lock;
use crate::sys;

/// An `open` waits so long at most for the gate to be dropped.
const LONGEST_DELAY_MS: u16 = 2000;
/// An exemption ends by itself after so long.
const LONGEST_EXEMPTION: Duration = Duration::from_millis(500);
/// How often it is checked whether it has ended.
const POLL_INTERVAL_MS: u8 = 1;

/// Delays each `open` of one file. It opens for good when it is dropped, when this process ends, or 2 s after the first opener has come.
#[derive(Debug)]
pub struct OpenGate {
    exempt: Arc<Mutex<Vec<i32>>>,
    /// Its thread ends when this is closed.
    _alive: PipeWriter,
}

impl OpenGate {
    /// Closes a gate on the file of a description, unless the file has another one. The threads in `exempt` pass until [`Self::end_exemption`]. `on_opener` is
    /// called when another one waits, or the gate is dropped. May take some milliseconds.
    ///
    /// # Errors
    /// `EAGAIN`: somebody else has the file open. Others: the file can change without this kernel, or that has no leases or permission events.
    pub fn close(file: &File, exempt: Vec<i32>, on_opener: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        if !is_local(file) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_REPORT_TID;
        let group = fanotify_groups::with_files(flags)?;
        group.mark(MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_PERM, file, None::<&str>)?;
        sys::try_write_lease(file.as_fd())?;
        let (dropped, alive) = io::pipe()?;
        let gate = Self { exempt: Arc::new(Mutex::new(exempt)), _alive: alive };
        let exempt = gate.exempt.clone();
        std::thread::Builder::new().name("gate".into()).spawn(move || {
            let strangers = admit_exempt(&group, &dropped, &exempt);
            // Other events are never read: the kernel denies an open for whose event this process has no descriptor left.
            if strangers.is_empty() {
                is_readable(&[group.as_fd(), dropped.as_fd()], PollTimeout::NONE);
            }
            on_opener();
            is_readable(&[dropped.as_fd()], LONGEST_DELAY_MS.into());
            // The kernel admits all who wait.
            drop(group);
        })?;
        Ok(gate)
    }

    /// Nobody passes any more.
    pub fn end_exemption(&self) {
        lock(&self.exempt).clear();
    }
}

/// Admits the exempt threads as long as there are any. Returns the events of others, which stay unanswered: the kernel finds an event by the number of its
/// descriptor, so that must not be reused meanwhile.
fn admit_exempt(group: &Fanotify, dropped: &PipeReader, exempt: &Mutex<Vec<i32>>) -> Vec<FanotifyEvent> {
    let (begun, mut strangers) = (Instant::now(), Vec::new());
    while begun.elapsed() < LONGEST_EXEMPTION && !is_readable(&[dropped.as_fd()], PollTimeout::ZERO) {
        is_readable(&[group.as_fd()], POLL_INTERVAL_MS.into());
        let exempt = lock(exempt);
        if exempt.is_empty() {
            break;
        }
        for event in group.read_events().unwrap_or_default() {
            match event.fd().filter(|_| exempt.contains(&event.pid())) {
                Some(fd) => drop(group.write_response(FanotifyResponse::new(fd, Response::FAN_ALLOW))),
                None => strangers.push(event),
            }
        }
    }
    strangers
}

/// Waits until one of them is readable or closed.
fn is_readable(fds: &[BorrowedFd<'_>], timeout: PollTimeout) -> bool {
    let mut fds: Vec<_> = fds.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    loop {
        match poll(&mut fds, timeout) {
            Err(Errno::EINTR) => {}
            result => return result != Ok(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::OpenOptionsExt;
    use std::sync::mpsc::{Receiver, channel};

    use tempfile::NamedTempFile;

    use super::*;

    fn gate(file: &NamedTempFile, exempt: Vec<i32>) -> Option<(OpenGate, Receiver<()>)> {
        let (tell, comes) = channel();
        match OpenGate::close(file.as_file(), exempt, move || tell.send(()).unwrap_or(())) {
            Ok(gate) => Some((gate, comes)),
            Err(error) => {
                assert_ne!(error.raw_os_error(), Some(libc::EAGAIN));
                println!("skipped: no gate on temporary files: {error}");
                None
            }
        }
    }

    #[test]
    fn an_opener_that_does_not_want_to_wait_is_delayed_and_not_refused() {
        let file = NamedTempFile::new().unwrap();
        let Some((gate, comes)) = gate(&file, Vec::new()) else { return };
        let path = file.path().to_owned();
        let opener = std::thread::spawn(move || File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path));
        comes.recv().unwrap();
        assert!(!opener.is_finished());
        drop(gate);
        let other = opener.join().unwrap().unwrap();
        let refused = OpenGate::close(file.as_file(), Vec::new(), || ()).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EAGAIN), "{other:?} is open");
    }

    #[test]
    fn a_gate_that_nobody_drops_opens_by_itself() {
        let file = NamedTempFile::new().unwrap();
        let Some((_gate, comes)) = gate(&file, Vec::new()) else { return };
        file.reopen().unwrap();
        comes.try_recv().unwrap();
    }

    #[test]
    fn an_exempt_thread_passes_until_that_ends() {
        let file = NamedTempFile::new().unwrap();
        let Some((gate, comes)) = gate(&file, vec![rustix::thread::gettid().as_raw_pid()]) else { return };
        file.reopen().unwrap();
        assert!(comes.try_recv().is_err());
        gate.end_exemption();
        file.reopen().unwrap();
        comes.try_recv().unwrap();
    }
}
