//! The byte stream below TLS. It can outlive its TCP connection.
//!
//! Each end keeps what it has written until the peer's kernel has acknowledged it, and counts what it has read. If the connection is reset or
//! stalls, the client opens another one. Both ends say how much they have received, and send the rest again. TLS and the messages above it notice
//! only a delay, and a healthy connection carries no additional byte.
//!
//! | file | job |
//! |---|---|
//! | `journal.rs` | the bytes that may have to be sent again, without I/O |
//! | `line.rs` | the state of one end, and its non-blocking reads and writes |
//! | `bulk.rs` | the receive window of a large transfer |
//! | `keeper.rs` | the task that notices a break, and replaces the connection |
//! | `request.rs` | the messages for that, and their way to the process that has the stream |
//!
//! A stream ends when the peer closes it, when the peer's node says that no process has it any more, or after [`Patience::open`].

mod bulk;
mod journal;
mod keeper;
mod line;
mod request;
mod sys;

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

pub(crate) use keeper::{Resumption, Role};
use line::{Direction, Line, Shared};
pub(crate) use request::SECRET_BYTES;
pub use request::{is_request, pass_descriptor, route, take_descriptor};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How long a stream waits for a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    /// While it is in use. Then reads and writes fail.
    pub open: Duration,
    /// After it was dropped with bytes that the peer has not acknowledged.
    pub dropped: Duration,
}

/// One end of a stream, for tasks.
#[derive(Debug)]
pub struct Transport {
    owner: Arc<Owner>,
    /// The socket that was used last.
    registered: AsyncFd<Arc<TcpStream>>,
}

/// The stream is dropped with this.
#[derive(Debug)]
pub(crate) struct Owner(Arc<Shared>);

impl Owner {
    pub(crate) fn received_bytes(&self) -> u64 {
        self.0.lock().received
    }

    /// Ends the stream at once: reads and writes fail.
    pub(crate) fn cut(&self) {
        self.0.change(|line| line.end("the connection was cut"));
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.change(Line::release);
    }
}

impl Transport {
    pub(crate) fn new(tcp: tokio::net::TcpStream) -> io::Result<Self> {
        tcp.set_nodelay(true)?;
        let socket = Arc::new(tcp.into_std()?);
        Ok(Self { registered: sys::watch(socket.clone())?, owner: Arc::new(Owner(Shared::new(socket))) })
    }

    /// From now on the stream outlives its connection. Both ends must do this, with the same secret.
    pub(crate) fn resume(&self, resumption: Resumption) -> io::Result<()> {
        keeper::start(self.owner.0.clone(), resumption)
    }

    /// Waits at most so long for a new connection: for a stream whose failure costs less than a delay.
    pub fn limit_patience(&self, limit: Duration) {
        self.owner.0.lock().patience = limit;
    }

    /// Marks the stream as a bulk transfer, which keeps the queues of the network short for others. The receiving end must do this.
    pub fn yield_to_others(&self) {
        self.owner.0.lock().begin_bulk();
    }

    /// The shortest round trip that the kernel has measured on this connection. It does not include any wait for a CPU.
    pub fn shortest_round_trip(&self) -> Option<Duration> {
        sys::flow(self.registered.get_ref()).ok().map(|flow| flow.round_trip).filter(|trip| !trip.is_zero())
    }

    pub(crate) fn into_blocking(self, patience: Duration) -> Blocking {
        Blocking { owner: self.owner, patience }
    }

    /// Runs `call` for `wanted` bytes when the line is ready for it.
    fn poll_call(
        &mut self,
        context: &mut Context<'_>,
        (direction, wanted): (Direction, usize),
        mut call: impl FnMut(&mut Line) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let mut line = self.owner.0.lock();
        loop {
            line.wake_later(direction, context.waker());
            let Some(socket) = line.socket_for(direction) else {
                return match call(&mut line) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
                    result => Poll::Ready(result),
                };
            };
            if !Arc::ptr_eq(socket, self.registered.get_ref()) {
                self.registered = sys::watch(socket.clone())?;
            }
            let mut readiness = ready!(match direction {
                Direction::Read => self.registered.poll_read_ready(context),
                Direction::Write => self.registered.poll_write_ready(context),
            })?;
            match call(&mut line) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => readiness.clear_ready(),
                result => {
                    // After a short count the next call would block.
                    if result.as_ref().is_ok_and(|count| (1..wanted).contains(count)) {
                        readiness.clear_ready();
                    }
                    return Poll::Ready(result);
                }
            }
        }
    }
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buffer.initialize_unfilled();
        let count = ready!(self.get_mut().poll_call(context, (Direction::Read, room.len()), |line| line.read(room)))?;
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let wanted = parts.iter().map(|part| part.len()).sum();
        self.get_mut().poll_call(context, (Direction::Write, wanted), |line| line.write(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.owner.0.lock().shut_down();
        Poll::Ready(Ok(()))
    }
}

/// One end of a stream, for a thread that blocks. The event loop does not watch its socket.
#[derive(Debug)]
pub(crate) struct Blocking {
    pub(crate) owner: Arc<Owner>,
    /// A call that makes no progress for so long fails with `WouldBlock`, as on a socket with a timeout.
    patience: Duration,
}

impl Blocking {
    fn call(&self, direction: Direction, mut call: impl FnMut(&mut Line) -> io::Result<usize>) -> io::Result<usize> {
        let (shared, began) = (&self.owner.0, Instant::now());
        loop {
            let mut line = shared.lock();
            let left = self.patience.saturating_sub(began.elapsed());
            match call(&mut line) {
                Err(error) if error.kind() == ErrorKind::WouldBlock && !left.is_zero() => {}
                result => return result,
            }
            let Some(socket) = line.socket_for(direction).cloned() else {
                shared.wait(line, left);
                continue;
            };
            drop(line);
            let events = if direction == Direction::Read { PollFlags::IN } else { PollFlags::OUT };
            match poll(&mut [PollFd::new(&socket, events)], Timespec::try_from(left).ok().as_ref()) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

impl Read for Blocking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.call(Direction::Read, |line| line.read(buffer))
    }
}

impl Write for Blocking {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.call(Direction::Write, |line| line.write(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
