//! Tells the file server whether the guest has output that home may lack, so that it need not ask init before each change.
//!
//! Such output is either still in a pipe, socket or terminal, which an epoll instance shows, or init has begun to read it, which an eventfd shows
//! until home has echoed all. Init sets the eventfd before it reads, and the server looks at it last.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;

use mosix_files::environment::OutputProbe;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::eventfd::{EfdFlags, EventFd};

/// What init shares with the server.
pub(crate) struct Probe {
    output: OutputProbe,
    /// Counts the present [`Absence`]s.
    absences: EventFd,
}

/// While this exists, init waits for CRIU or the file server, and cannot confirm output.
pub(crate) struct Absence(Arc<Probe>);

impl Drop for Absence {
    fn drop(&mut self) {
        let _ = self.0.absences.read();
    }
}

/// A descriptor from which init reads output.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    /// The descriptor's number may be reused by another channel.
    pub(crate) channel: u16,
    pub(crate) fd: BorrowedFd<'a>,
    pub(crate) is_terminal: bool,
}

/// Init's end.
pub(crate) struct PendingOutput {
    probe: Arc<Probe>,
    /// One for each process that examines them.
    unread: Vec<Epoll>,
    unconfirmed: EventFd,
    watched: Vec<(u16, RawFd)>,
    is_set: bool,
}

impl PendingOutput {
    pub(crate) fn new() -> io::Result<(Self, Arc<Probe>)> {
        let counter = || EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_SEMAPHORE);
        let unconfirmed = counter()?;
        let (unread, output) = new_probe(&unconfirmed)?;
        let probe = Arc::new(Probe { output, absences: counter()? });
        Ok((Self { probe: probe.clone(), unread: vec![unread], unconfirmed, watched: Vec::new(), is_set: false }, probe))
    }

    /// A probe for a further process. Call this before the first [`Self::update`].
    pub(crate) fn add_probe(&mut self) -> io::Result<OutputProbe> {
        let (unread, probe) = new_probe(&self.unconfirmed)?;
        self.unread.push(unread);
        Ok(probe)
    }

    /// Init is about to read output, or to add a source.
    pub(crate) fn set(&mut self) {
        self.is_set = self.is_set || self.unconfirmed.write(1).is_ok();
    }

    pub(crate) fn begin_absence(&self) -> Option<Absence> {
        self.probe.absences.write(1).ok().map(|_| Absence(self.probe.clone()))
    }

    /// Init is about to wait for these `sources`. `is_confirmed`: home has all that it has read.
    pub(crate) fn update(&mut self, sources: &[Source<'_>], is_confirmed: bool) {
        let key = |source: &Source<'_>| (source.channel, source.fd.as_raw_fd());
        if !sources.iter().map(key).eq(self.watched.iter().copied()) {
            for (_, fd) in self.watched.extract_if(.., |old| sources.iter().all(|source| key(source) != *old)) {
                self.unread.iter().for_each(|unread| crate::sys::remove_from_epoll(unread.0.as_fd(), fd));
            }
            let is_watched =
                |source: &&Source<'_>| self.watched.contains(&key(source)) || self.unread.iter().all(|unread| add(unread, source).is_ok());
            self.watched = sources.iter().filter(is_watched).map(key).collect();
        }
        if self.watched.len() < sources.len() {
            self.set();
        } else if is_confirmed && std::mem::take(&mut self.is_set) {
            let _ = self.unconfirmed.read();
        }
    }
}

fn new_probe(unconfirmed: &EventFd) -> io::Result<(Epoll, OutputProbe)> {
    let unread = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    let probe = OutputProbe::new([unread.0.try_clone()?, unconfirmed.as_fd().try_clone_to_owned()?]);
    Ok((unread, probe))
}

impl Probe {
    pub(crate) fn descriptors(&self) -> [RawFd; 3] {
        let [unread, unconfirmed] = self.output.descriptors();
        [unread.as_raw_fd(), unconfirmed.as_raw_fd(), self.absences.as_raw_fd()]
    }

    pub(super) fn is_init_absent(&self) -> bool {
        !is_zero(&self.absences)
    }

    /// Whether home certainly has all output so far.
    pub(super) fn is_clear(&self) -> bool {
        self.output.is_clear()
    }
}

/// A kernel thread moves a terminal's output to its master, and only a poll of the master waits for that. epoll polls a writable one each time.
fn add(unread: &Epoll, source: &Source<'_>) -> nix::Result<()> {
    let events = if source.is_terminal { EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT } else { EpollFlags::EPOLLIN };
    unread.add(source.fd, EpollEvent::new(events, 0))
}

fn is_zero(counter: &EventFd) -> bool {
    poll(&mut [PollFd::new(counter.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_is_absent_until_the_outer_absence_ends() {
        let (pending, probe) = PendingOutput::new().unwrap();
        let dump = pending.begin_absence();
        drop(pending.begin_absence());
        assert!(probe.is_init_absent());
        drop(dump);
        assert!(!probe.is_init_absent());
    }

    #[test]
    fn output_is_pending_from_its_write_until_home_has_confirmed_it() {
        let ((reader, writer), terminal) = (nix::unistd::pipe().unwrap(), nix::pty::openpty(None, None).unwrap());
        let (mut pending, probe) = PendingOutput::new().unwrap();
        let sources =
            [(&reader, false), (&terminal.master, true)].map(|(fd, is_terminal)| Source { channel: 1, fd: fd.as_fd(), is_terminal });
        pending.update(&sources, true);
        for (guest, source) in [writer, terminal.slave].iter().zip(sources).cycle().take(200) {
            assert!(probe.is_clear());
            nix::unistd::write(guest, b".").unwrap();
            assert!(!probe.is_clear());
            pending.set();
            nix::unistd::read(source.fd, &mut [0]).unwrap();
            pending.update(&sources, false);
            assert!(!probe.is_clear());
            pending.update(&sources, true);
        }
        pending.update(&[], true);
        assert!(probe.is_clear(), "the end of a source that is not read any more is no output");
    }
}
