//! Many streams on one connection, by the yamux protocol. Each stream has its own window, so one that is not read blocks no other.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, Join, ReadBuf, ReadHalf, SimplexStream, WriteHalf, copy, copy_buf, sink};
use tokio::sync::{Notify, watch};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt, TokioAsyncReadCompatExt};
pub(super) use yamux::Mode;

use super::Connection;
use crate::pulse::{Pulse, Watched};

/// An end that has this many streams opens no more.
const MAX_STREAMS: usize = 1024;
/// At this number yamux closes the connection.
const FATAL_STREAMS: usize = 4 * MAX_STREAMS;
/// Each window has 256 KiB, and together they can grow by this much. They also bound the data that waits to be sent.
const WINDOW_GROWTH_BYTES: usize = 16 << 20;
/// Maximum size of a frame, and of a write to the connection.
const FRAME_BYTES: usize = 64 << 10;

type Frames = Compat<Join<Watched<ReadHalf<Box<dyn Connection>>>, WriteHalf<SimplexStream>>>;

/// When a connection is closed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// Minimum time without a stream.
    pub(super) idle: Duration,
    /// Further time without a [`Multiplexer::hold`]: the remaining streams would wait for a lost peer. Also limits sending the last data.
    pub(super) lease: Duration,
}

/// Counts as a user until it is dropped.
pub(super) type User = watch::Receiver<()>;

#[derive(Default)]
struct Users {
    present: watch::Sender<()>,
    /// One was added since this was cleared.
    has_new: Cell<bool>,
}

impl Users {
    fn add(&self) -> User {
        self.has_new.set(true);
        self.present.subscribe()
    }

    async fn until_absent_for(&self, time: Duration) {
        loop {
            self.present.closed().await;
            self.has_new.set(false);
            tokio::time::sleep(time).await;
            if !self.has_new.get() {
                return;
            }
        }
    }
}

/// One end of the connection.
pub(super) struct Multiplexer {
    /// `None` once it is closing.
    session: RefCell<Option<yamux::Connection<Frames>>>,
    streams: Users,
    holds: Users,
    /// yamux must be polled to notice a new stream.
    opened: Notify,
    pub(super) pulse: Pulse,
}

impl Multiplexer {
    /// The future carries the streams until the connection is closed or lost, and passes those that the peer opens to `accept`.
    pub(super) fn new(
        connection: Box<dyn Connection>,
        mode: Mode,
        timeouts: Timeouts,
        accept: impl FnMut(&Rc<Self>, Substream),
    ) -> (Rc<Self>, impl Future<Output = yamux::Result<()>>) {
        let mut config = yamux::Config::default();
        config.set_max_connection_receive_window(Some(FATAL_STREAMS * yamux::DEFAULT_CREDIT as usize + WINDOW_GROWTH_BYTES));
        config.set_max_num_streams(FATAL_STREAMS).set_split_send_size(FRAME_BYTES);
        // Writes of yamux must neither block nor fail. It reads nothing while its answer to a ping waits, so two ends could deadlock; and
        // after a failed write it would not read the peer's last messages. The buffer also joins the frames of several streams.
        let ((reader, writer), (unsent, buffer)) = (tokio::io::split(connection), tokio::io::simplex(usize::MAX));
        let (pulse, reader) = Pulse::watch(reader);
        let session = Some(yamux::Connection::new(tokio::io::join(reader, buffer).compat(), config, mode)).into();
        let end = Rc::new(Self { session, streams: Users::default(), holds: Users::default(), opened: Notify::new(), pulse });
        (end.clone(), end.run(send(unsent, writer), timeouts, accept))
    }

    /// `None` if the connection is closed or has too many streams. The peer learns of the stream with its first byte.
    pub(super) fn open(&self) -> Option<Substream> {
        let mut session = self.session.borrow_mut();
        let session = session.as_mut().filter(|_| self.streams.present.receiver_count() < MAX_STREAMS)?;
        self.opened.notify_one();
        match session.poll_new_outbound(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(stream)) => Some(self.count(stream)),
            Poll::Ready(Err(_)) | Poll::Pending => None,
        }
    }

    /// Keeps the streams open. The caller must notice the loss of the peer.
    pub(super) fn hold(&self) -> User {
        self.holds.add()
    }

    fn count(&self, stream: yamux::Stream) -> Substream {
        Substream { stream: Some(stream.compat()), _counted: self.streams.add() }
    }

    async fn run(
        self: Rc<Self>,
        sending: impl Future<Output = ()>,
        timeouts: Timeouts,
        mut accept: impl FnMut(&Rc<Self>, Substream),
    ) -> yamux::Result<()> {
        let (idle, abandoned) = (self.streams.until_absent_for(timeouts.idle), self.holds.until_absent_for(timeouts.idle + timeouts.lease));
        tokio::pin!(sending, idle, abandoned);
        let mut next = poll_fn(|context| self.session.borrow_mut().as_mut().map_or(Poll::Ready(None), |it| it.poll_next_inbound(context)));
        loop {
            tokio::select! {
                biased;
                stream = &mut next => match stream {
                    Some(Ok(stream)) => accept(&self, self.count(stream)),
                    end => return end.transpose().map(drop),
                },
                () = self.opened.notified() => {}
                () = &mut sending => return Ok(()),
                () = &mut idle => break,
                () = &mut abandoned => {
                    // Unlike an orderly close, this wakes the streams.
                    self.session.take();
                    return Ok(());
                }
            }
        }
        if let Some(mut session) = self.session.take() {
            poll_fn(|context| session.poll_close(context)).await?;
        }
        tokio::time::timeout(timeouts.lease, sending).await.map_err(|late| io::Error::from(late).into())
    }
}

/// Resolves when yamux has closed its end of `unsent`. The loss of the connection is noticed by reading.
async fn send(unsent: ReadHalf<SimplexStream>, mut writer: WriteHalf<Box<dyn Connection>>) {
    let mut unsent = BufReader::with_capacity(FRAME_BYTES, unsent);
    match copy_buf(&mut unsent, &mut writer).await {
        Ok(_) => drop(writer.shutdown().await),
        Err(_) => drop(copy_buf(&mut unsent, &mut sink()).await),
    }
}

/// A stream of a shared connection. If that is lost, reads return what has arrived, and then end of file.
pub struct Substream {
    /// `None` while it is dropped.
    stream: Option<Compat<yamux::Stream>>,
    _counted: User,
}

impl Substream {
    fn stream(&mut self) -> io::Result<Pin<&mut Compat<yamux::Stream>>> {
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Drop for Substream {
    /// yamux does not reset a stream that was shut down, so a peer that still writes would wait for its window forever.
    fn drop(&mut self) {
        if let Some(mut stream) = self.stream.take().filter(|stream| stream.get_ref().is_write_closed())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { copy(&mut stream, &mut sink()).await });
        }
    }
}

impl AsyncRead for Substream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Substream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests;
