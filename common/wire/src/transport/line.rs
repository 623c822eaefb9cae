//! One end of a stream: its present socket, and what it has sent and received. Nothing here blocks.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;
use tokio::sync::Notify;

use super::bulk::Bulk;
use super::journal::Journal;
use super::sys;

/// Writers wait when so much is unsent. Below that, the last messages before a close are accepted during a break, too.
const MAX_UNSENT_BYTES: usize = 256 << 10;
/// Acknowledged bytes that stay in the journal. A TCP proxy acknowledges bytes that it may lose.
const SPARE_BYTES: usize = 64 << 10;
/// Most unread bytes from earlier sockets. Each break adds one receive buffer if nobody reads.
const MAX_RESCUED_BYTES: usize = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Read,
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Connected,
    /// Since then the socket has not been written to.
    Broken(Instant),
    /// For this reason.
    Ended(&'static str),
}

/// A line, for its users and its keeper.
#[derive(Debug)]
pub(super) struct Shared {
    line: Mutex<Line>,
    changed: Condvar,
}

impl Shared {
    pub(super) fn new(socket: Arc<TcpStream>) -> Arc<Self> {
        let line = Line {
            socket,
            state: State::Connected,
            is_resumable: false,
            patience: Duration::MAX,
            journal: Journal::default(),
            received: 0,
            bulk: None,
            rescued: VecDeque::new(),
            is_shut_down: false,
            released: None,
            wakers: [None, None],
            keeper: Arc::default(),
        };
        Arc::new(Self { line: Mutex::new(line), changed: Condvar::new() })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Line> {
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the line, and wakes its readers and writers.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Line) -> T) -> T {
        let mut line = self.lock();
        let (result, wakers) = (change(&mut line), std::mem::take(&mut line.wakers));
        drop(line);
        wakers.into_iter().flatten().for_each(Waker::wake);
        self.changed.notify_all();
        result
    }

    /// Blocks until the next change, at most for `limit`.
    pub(super) fn wait(&self, line: MutexGuard<'_, Line>, limit: Duration) {
        drop(self.changed.wait_timeout(line, limit));
    }
}

#[derive(Debug)]
pub(super) struct Line {
    /// In non-blocking mode.
    pub(super) socket: Arc<TcpStream>,
    pub(super) state: State,
    /// An error of the socket is a break, and not the end: there is a keeper, and the peer has not closed the stream.
    pub(super) is_resumable: bool,
    /// Limit of [`super::Patience::open`] for this stream.
    pub(super) patience: Duration,
    journal: Journal,
    /// Bytes that were taken from all sockets.
    pub(super) received: u64,
    /// Set for a bulk transfer.
    bulk: Option<Bulk>,
    /// What earlier sockets had received, and nobody has read.
    rescued: VecDeque<u8>,
    /// Nothing more will be written.
    is_shut_down: bool,
    /// When the last user dropped it.
    pub(super) released: Option<Instant>,
    /// By [`Direction`].
    wakers: [Option<Waker>; 2],
    /// Notified when the keeper has something to do.
    pub(super) keeper: Arc<Notify>,
}

impl Line {
    /// Has [`Shared::change`] wake this task.
    pub(super) fn wake_later(&mut self, direction: Direction, waker: &Waker) {
        self.wakers[direction as usize].get_or_insert_with(|| waker.clone()).clone_from(waker);
    }

    /// The socket that the next call would use. `None`: the call ends at once, or must wait for [`Shared::change`].
    pub(super) fn socket_for(&self, direction: Direction) -> Option<&Arc<TcpStream>> {
        let has_backlog = if direction == Direction::Read { !self.rescued.is_empty() } else { self.has_unsent() };
        (self.state == State::Connected && !has_backlog).then_some(&self.socket)
    }

    /// Without the privilege it stays an ordinary connection.
    pub(super) fn begin_bulk(&mut self) {
        self.bulk = Bulk::begin(&self.socket).ok();
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.journal.unsent_bytes() > 0
    }

    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.socket_for(Direction::Read).is_some() {
            match (&*self.socket).read(buffer) {
                Ok(count) => {
                    self.received += count as u64;
                    self.bulk.iter_mut().for_each(|bulk| bulk.adjust(&self.socket));
                    if count == 0 && !buffer.is_empty() {
                        self.stop_resuming();
                    }
                    return Ok(count);
                }
                Err(error) => self.take_error(error)?,
            }
        }
        if self.rescued.is_empty() {
            return Err(self.why_not());
        }
        let count = self.rescued.read(buffer);
        if self.rescued.is_empty() {
            self.rescued = VecDeque::new();
        }
        count
    }

    pub(super) fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.is_shut_down {
            return Err(ErrorKind::BrokenPipe.into());
        }
        if self.socket_for(Direction::Write).is_some() {
            match (&*self.socket).write_vectored(parts) {
                Ok(count) => {
                    self.journal.append(parts, count);
                    self.note_sent(count);
                    return Ok(count);
                }
                Err(error) => self.take_error(error)?,
            }
        }
        let room = MAX_UNSENT_BYTES.saturating_sub(self.journal.unsent_bytes());
        if room == 0 || matches!(self.state, State::Ended(_)) {
            return Err(self.why_not());
        }
        let count = room.min(parts.iter().map(|part| part.len()).sum());
        self.journal.append(parts, count);
        Ok(count)
    }

    fn note_sent(&mut self, count: usize) {
        self.journal.advance(count);
        if self.journal.wants_trim()
            && let Ok(unacknowledged) = sys::unacknowledged(&self.socket)
        {
            self.journal.trim(unacknowledged + SPARE_BYTES);
        }
    }

    fn why_not(&self) -> io::Error {
        match self.state {
            State::Ended(why) => io::Error::new(ErrorKind::ConnectionReset, why),
            State::Connected | State::Broken(_) => ErrorKind::WouldBlock.into(),
        }
    }

    /// Makes an error of the socket a break, or else returns it.
    pub(super) fn take_error(&mut self, error: io::Error) -> io::Result<()> {
        match error.kind() {
            ErrorKind::WouldBlock => return Err(error),
            // The kernel reports a reset as EPIPE if the peer had closed the connection before (`tcp_reset()`).
            ErrorKind::BrokenPipe => self.stop_resuming(),
            _ => {}
        }
        if !self.is_resumable {
            return Err(error);
        }
        self.pause();
        Ok(())
    }

    fn stop_resuming(&mut self) {
        self.is_resumable = false;
        self.keeper.notify_one();
    }

    /// Stops using the socket, and so stops dropping bytes from the journal. Returns the number of all bytes received.
    ///
    /// If the peer has paused before, that includes all bytes which it has dropped: the kernel keeps acknowledged bytes readable after a reset.
    pub(super) fn pause(&mut self) -> u64 {
        if self.state == State::Connected {
            self.state = State::Broken(Instant::now());
            self.keeper.notify_one();
        }
        self.rescue();
        if self.rescued.len() >= MAX_RESCUED_BYTES {
            self.end("the connection broke too often while its data was not being read");
        }
        self.received
    }

    /// Takes what the socket has received. After the release nobody needs it.
    fn rescue(&mut self) {
        let mut buffer = [0; 16 << 10];
        while self.rescued.len() < MAX_RESCUED_BYTES
            && let Ok(count @ 1..) = (&*self.socket).read(&mut buffer)
        {
            self.received += count as u64;
            if self.released.is_none() {
                self.rescued.extend(&buffer[..count]);
            }
        }
    }

    /// Continues a paused line on a new socket. The peer has received `received` bytes.
    pub(super) fn continue_on(&mut self, socket: TcpStream, received: u64) {
        if !matches!(self.state, State::Broken(_)) {
            return;
        }
        if !self.journal.rewind(received) {
            return self.end("bytes were lost between the nodes: a proxy acknowledged them before the connection broke");
        }
        // The old connection is reset, so that the kernel stops sending on it.
        let _ = set_socket_linger(&self.socket, Some(Duration::ZERO));
        let _ = self.socket.shutdown(Shutdown::Both);
        (self.socket, self.state) = (Arc::new(socket), State::Connected);
        if self.bulk.is_some() {
            self.begin_bulk();
        }
        self.send_unsent();
    }

    /// Gives the socket as much of the unsent bytes as it takes.
    pub(super) fn send_unsent(&mut self) {
        while self.state == State::Connected && self.has_unsent() {
            match (&*self.socket).write(self.journal.next()).map_err(|error| self.take_error(error)) {
                Ok(count) => self.note_sent(count),
                Err(Err(error)) if error.kind() != ErrorKind::WouldBlock => self.end("the other node has closed the connection"),
                Err(_) => return,
            }
        }
        if self.is_shut_down {
            self.shut_down();
        }
    }

    /// Sends the end of the stream, behind all unsent bytes.
    pub(super) fn shut_down(&mut self) {
        self.is_shut_down = true;
        if self.socket_for(Direction::Write).is_some() {
            // An error shows in the next read, or to the keeper.
            let _ = self.socket.shutdown(Shutdown::Write);
        }
    }

    /// No user is left.
    pub(super) fn release(&mut self) {
        self.released = Some(Instant::now());
        if self.is_resumable {
            self.shut_down();
            self.keeper.notify_one();
        }
    }

    /// Whether a released line has nothing left to deliver. Discards input, so that a peer in the same state can finish, too.
    pub(super) fn is_delivered(&mut self) -> bool {
        let mut buffer = [0; 16 << 10];
        while self.read(&mut buffer).is_ok_and(|count| count > 0) {}
        // The FIN counts as a byte.
        !self.has_unsent() && sys::unacknowledged(&self.socket).is_ok_and(|bytes| bytes <= 1)
    }

    /// Ends the stream. What has arrived can still be read.
    pub(super) fn end(&mut self, why: &'static str) {
        let _ = self.socket.shutdown(Shutdown::Both);
        self.rescue();
        self.state = State::Ended(why);
        self.stop_resuming();
    }
}
