//! The server's loop: CRIU's words, the processes' events, faults, and the rest in the background.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use mosix_sys::userfaultfd::Account;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::memory::{Memory, Work};
use super::remote::Remote;
use super::socket::{self, Word};
use super::{Keep, LazyError, Report};

/// What is known of a process before its task appears.
pub(super) type Expected = HashMap<i32, Account>;

/// Pause before pages are placed again that the kernel has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct Loop {
    listener: UnixListener,
    criu: Option<UnixStream>,
    /// Readable when the caller has given up.
    caller: UnixStream,
    expected: Expected,
    memories: Vec<Memory>,
    finished: Option<Instant>,
    deadline: Instant,
    limit: Duration,
    work: Work,
    keep: Keep,
    remote: Remote,
}

/// Who has something to say.
struct Ready {
    listener: bool,
    criu: bool,
    caller: bool,
}

impl Loop {
    pub(super) fn new(listener: UnixListener, caller: UnixStream, expected: Expected, limit: Duration, keep: Keep, remote: Remote) -> Self {
        Self {
            listener,
            criu: None,
            caller,
            expected,
            memories: Vec::new(),
            finished: None,
            deadline: Instant::now() + limit,
            limit,
            work: Work::new(),
            keep,
            remote,
        }
    }

    /// Until all is in.
    pub(super) fn run(&mut self) -> Result<Report, LazyError> {
        loop {
            let ready = self.wait()?;
            if ready.caller {
                return Err(LazyError::Cancelled);
            }
            if ready.listener && self.finished.is_none() {
                self.criu = Some(socket::accept(&self.listener)?);
            } else if ready.criu {
                self.obey()?;
            }
            self.serve()?;
            if let Some(finished) = self.finished {
                // One that has got all its pages still asks for pages that never were, as long as there are copies of its descriptor.
                self.memories.retain(|memory| !memory.has_ended());
                if self.memories.iter().all(Memory::is_complete) {
                    return Ok(Report { filled_in: finished.elapsed(), ..self.work.report });
                }
                self.remote.prefetch(&mut self.memories);
            }
        }
    }

    /// After an error. Returns the descriptors of processes that may run although they miss pages.
    ///
    /// `None`: CRIU has not said its last word. It cannot any more, and lets nothing run.
    pub(super) fn give_up(mut self) -> Option<Vec<OwnedFd>> {
        if let Some(criu) = &self.criu {
            // No word can arrive after this, so what is read is all there will be. If it fails CRIU has gone.
            let _ = criu.shutdown(std::net::Shutdown::Read);
            while let Ok(word @ (Word::Task(..) | Word::Zombie | Word::Finished)) = socket::read(criu) {
                if matches!(word, Word::Finished) {
                    self.finished = Some(Instant::now());
                }
            }
        }
        self.finished.map(|_| self.memories.into_iter().map(Memory::into_descriptor).collect())
    }

    fn wait(&self) -> Result<Ready, LazyError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() && self.finished.is_none() {
            return Err(LazyError::Deadline(self.limit));
        }
        let timeout = if self.work.must_retry {
            RETRY_PAUSE
        } else if self.finished.is_some() {
            Duration::MAX
        } else {
            left
        };
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        let criu = self.criu.as_ref().map_or(self.listener.as_fd(), AsFd::as_fd);
        let caller = self.finished.is_none().then(|| self.caller.as_fd());
        let others = std::iter::once(self.remote.as_fd()).chain(self.memories.iter().map(Memory::descriptor));
        let mut fds: Vec<PollFd<'_>> =
            [criu].into_iter().chain(caller).chain(others).map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(io::Error::from(errno).into()),
        }
        let ready = |at: usize| fds.get(at).and_then(PollFd::any) == Some(true);
        Ok(Ready { listener: self.criu.is_none() && ready(0), criu: self.criu.is_some() && ready(0), caller: caller.is_some() && ready(1) })
    }

    fn obey(&mut self) -> Result<(), LazyError> {
        let Some(criu) = &self.criu else { return Ok(()) };
        match socket::read(criu)? {
            Word::Task(pid, uffd) => {
                (self.keep)(uffd.as_fd())?;
                let account = self.expected.remove(&pid).ok_or(LazyError::Unexpected(pid))?;
                self.memories.push(Memory::new(uffd, pid, account));
            }
            Word::Zombie => {}
            Word::Finished => {
                let missed = self.expected.iter().find(|(_, account)| !account.missing.is_empty());
                if let Some((pid, _)) = missed {
                    return Err(LazyError::Absent(*pid));
                }
                self.finished = Some(Instant::now());
                self.work.restored = true;
            }
            Word::End if self.finished.is_none() => return Err(LazyError::Abandoned),
            // CRIU's work is done; a closed connection would always be readable, and the listener takes its place.
            Word::End => self.criu = None,
        }
        Ok(())
    }

    fn serve(&mut self) -> Result<(), LazyError> {
        self.work.must_retry = false;
        let mut children = Vec::new();
        let read = self.read_events(&mut children);
        // After an error, too: their descriptors must not be closed.
        self.memories.append(&mut children);
        read?;
        self.remote.place_answers(&mut self.memories, &mut self.work)?;
        for memory in &mut self.memories {
            memory.serve_faults(&mut self.work, &mut self.remote)?;
        }
        Ok(())
    }

    fn read_events(&mut self, children: &mut Vec<Memory>) -> Result<(), LazyError> {
        for memory in &mut self.memories {
            let known = children.len();
            memory.read_events(&mut self.work, children)?;
            for child in children.iter().skip(known) {
                // Who cannot take it has no copy of the parent's any more either.
                let _ = (self.keep)(child.descriptor());
            }
        }
        Ok(())
    }
}
