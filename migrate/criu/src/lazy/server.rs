//! The server's loop: CRIU's words, the processes' events, faults, and the rest in the background.

use std::collections::HashMap;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::changes::Changes;
use super::memory::{Memory, Origin, Work};
use super::missing::Missing;
use super::remote::Remote;
use super::socket::{self, Word};
use super::{Keep, LazyError, Report};

/// What is known of a process before its task appears.
pub(super) type Expected = HashMap<i32, (Origin, Missing, Changes)>;

/// Pause before pages are placed again that the kernel has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct Loop {
    listener: UnixListener,
    criu: Option<UnixStream>,
    /// A byte of it is the word to begin; at its end the caller has given up.
    caller: UnixStream,
    expected: Expected,
    memories: Vec<Memory>,
    /// Whose turn it is in the background.
    turn: usize,
    finished: Option<Instant>,
    deadline: Instant,
    limit: Duration,
    work: Work,
    /// The caller has said that all mappings exist.
    begun: bool,
    keep: Option<Keep>,
    /// Set if the pages are on another node.
    remote: Option<Remote>,
}

/// Who has something to say.
struct Ready {
    listener: bool,
    criu: bool,
    caller: bool,
}

impl Loop {
    pub(super) fn new(
        listener: UnixListener,
        caller: UnixStream,
        expected: Expected,
        limit: Duration,
        keep: Option<Keep>,
        remote: Option<Remote>,
    ) -> Self {
        Self {
            listener,
            criu: None,
            caller,
            expected,
            memories: Vec::new(),
            turn: 0,
            finished: None,
            deadline: Instant::now() + limit,
            limit,
            work: Work::new(),
            begun: false,
            keep,
            remote,
        }
    }

    /// Until all is in.
    pub(super) fn run(&mut self) -> Result<Report, LazyError> {
        loop {
            let ready = self.wait()?;
            if ready.caller {
                self.begun = match (&self.caller).read(&mut [0])? {
                    0 => return Err(LazyError::Cancelled),
                    _ => true,
                };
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
                self.fill()?;
            } else if self.begun {
                // What cannot be placed now has time until the restore is finished.
                self.begun = self.fill()?;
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
        let timeout = match self.remote {
            // A store always has something to do in the background.
            None if self.finished.is_some() || self.begun => Duration::ZERO,
            _ if self.work.must_retry => RETRY_PAUSE,
            _ if self.finished.is_some() => Duration::MAX,
            _ => left,
        };
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        let criu = self.criu.as_ref().map_or(self.listener.as_fd(), AsFd::as_fd);
        let caller = self.finished.is_none().then(|| self.caller.as_fd());
        let others = self.remote.iter().map(AsFd::as_fd).chain(self.memories.iter().map(Memory::descriptor));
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
                keep(&mut self.keep, &uffd)?;
                let (origin, missing, changes) = self.expected.remove(&pid).ok_or(LazyError::Unexpected(pid))?;
                self.memories.push(Memory::new(uffd, origin, missing, changes));
            }
            Word::Zombie => {}
            Word::Finished => {
                let missed = self.expected.iter().find(|(_, (_, missing, _))| !missing.is_empty());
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
        if let Some(remote) = &mut self.remote {
            remote.place_answers(&mut self.memories, &mut self.work)?;
        }
        for memory in &mut self.memories {
            memory.serve_faults(&mut self.work, self.remote.as_mut())?;
        }
        Ok(())
    }

    fn read_events(&mut self, children: &mut Vec<Memory>) -> Result<(), LazyError> {
        for memory in &mut self.memories {
            let known = children.len();
            memory.read_events(&mut self.work, children)?;
            for child in children.iter().skip(known) {
                // Who cannot take it has no copy of the parent's any more either.
                let _ = keep(&mut self.keep, &child.descriptor());
            }
        }
        Ok(())
    }

    /// Copies some pages of the next process that can take them. Returns whether any could be placed.
    fn fill(&mut self) -> Result<bool, LazyError> {
        if let Some(remote) = &mut self.remote {
            remote.prefetch(&mut self.memories);
            return Ok(true);
        }
        let mut placed = false;
        for _ in 0..self.memories.len() {
            self.turn = self.turn.wrapping_add(1) % self.memories.len();
            if let Some(memory) = self.memories.get_mut(self.turn) {
                placed = memory.fill(&mut self.work)?;
            }
            if placed {
                break;
            }
        }
        Ok(placed)
    }
}

fn keep(keep: &mut Option<Keep>, descriptor: &impl AsFd) -> io::Result<()> {
    keep.as_mut().map_or(Ok(()), |keep| keep(descriptor.as_fd()))
}
