//! Sending half of a stream of messages between two nodes.
//!
//! A message is written by its sender if the connection accepts it at once. What it does not accept waits in a queue for the task that runs
//! [`Queue::write`]; all later messages follow it there. So a message costs no task switch, and no sender ever blocks.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use mosix_wire::frame::{FrameError, encode};
use serde::Serialize;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};

/// Number of unsent messages above which a sender is behind.
const MANY: usize = 512;

/// Sends messages of type `M`. The stream is closed in an orderly way when all clones are dropped and the queue is empty.
pub struct Sender<M> {
    unsent: mpsc::UnboundedSender<Result<Vec<u8>, FrameError>>,
    shared: Rc<Shared>,
    messages: PhantomData<fn(M)>,
}

/// Unsent messages; see [`Self::write`].
pub struct Queue<M> {
    unsent: mpsc::UnboundedReceiver<Result<Vec<u8>, FrameError>>,
    shared: Rc<Shared>,
    messages: PhantomData<fn(M)>,
}

struct Shared {
    /// `None` until the stream is connected.
    stream: RefCell<Option<Box<dyn AsyncWrite + Unpin>>>,
    /// Number of unsent messages, including the one that is being written.
    waiting: Cell<usize>,
    last: Cell<Instant>,
    /// Notified when the sender is no longer behind.
    has_room: Notify,
}

/// Creates the two ends of a message queue. Messages can be sent before there is a stream.
pub fn channel<M: Serialize>() -> (Sender<M>, Queue<M>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let shared =
        Rc::new(Shared { stream: RefCell::new(None), waiting: Cell::new(0), last: Cell::new(Instant::now()), has_room: Notify::new() });
    (Sender { unsent: sender, shared: shared.clone(), messages: PhantomData }, Queue { unsent: receiver, shared, messages: PhantomData })
}

impl<M> Clone for Sender<M> {
    fn clone(&self) -> Self {
        Self { unsent: self.unsent.clone(), shared: self.shared.clone(), messages: PhantomData }
    }
}

impl<M: Serialize> Sender<M> {
    /// Sends a message, or queues it. The loss of the stream is reported by [`Queue::write`], not here.
    pub fn send(&self, message: &M) {
        self.send_frames(encode(message));
    }

    /// Sends two messages with one write.
    pub fn send_pair(&self, first: &M, second: &M) {
        self.send_frames(encode(first).and_then(|first| Ok([first, encode(second)?].concat())));
    }

    fn send_frames(&self, frames: Result<Vec<u8>, FrameError>) {
        let rest = match frames {
            Ok(mut frame) => match self.shared.write_now(&frame) {
                None => return,
                Some(written) => Ok(frame.split_off(written)),
            },
            Err(error) => Err(error),
        };
        if self.unsent.send(rest).is_ok() {
            self.shared.waiting.update(|waiting| waiting + 1);
        }
    }

    /// Whether the queue is long. It has no limit of its own: callers must bound what they send, by this or by flow control.
    pub fn is_behind(&self) -> bool {
        self.shared.waiting.get() > MANY && !self.unsent.is_closed()
    }

    /// Waits until the queue is short, or the stream is lost.
    pub async fn catch_up(&self) {
        while self.is_behind() {
            tokio::select! {
                () = self.shared.has_room.notified() => {}
                () = self.unsent.closed() => {}
            }
        }
    }
}

impl Shared {
    /// Writes a frame if nothing precedes it. Returns `None` if the connection has accepted everything; otherwise how many bytes it has
    /// accepted. The waker of the queue's task is replaced, so that task must be woken with the rest, even if that is empty.
    fn write_now(&self, frame: &[u8]) -> Option<usize> {
        let mut stream = self.stream.borrow_mut();
        let Some(stream) = stream.as_mut().filter(|_| self.waiting.get() == 0) else { return Some(0) };
        let context = &mut Context::from_waker(Waker::noop());
        let mut written = 0;
        while let Some(rest) = frame.get(written..).filter(|rest| !rest.is_empty()) {
            match Pin::new(&mut *stream).poll_write(context, rest) {
                Poll::Ready(Ok(count)) if count > 0 => written += count,
                // The task will meet the same error.
                _ => return Some(written),
            }
        }
        self.last.set(Instant::now());
        // Encrypted data may still be in a buffer.
        matches!(Pin::new(stream).poll_flush(context), Poll::Pending | Poll::Ready(Err(_))).then_some(written)
    }

    /// Writes the rest of a frame. Nobody else writes meanwhile, since `waiting` is not 0.
    async fn write(&self, mut rest: &[u8]) -> Result<(), FrameError> {
        std::future::poll_fn(|context| {
            let mut stream = self.stream.borrow_mut();
            let Some(stream) = stream.as_mut() else { return Poll::Ready(Err(FrameError::Closed)) };
            while !rest.is_empty() {
                match Pin::new(&mut *stream).poll_write(context, rest) {
                    Poll::Ready(Ok(0)) => return Poll::Ready(Err(FrameError::Closed)),
                    Poll::Ready(Ok(count)) => rest = rest.get(count..).unwrap_or_default(),
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                    Poll::Pending => return Poll::Pending,
                }
            }
            Pin::new(stream).poll_flush(context).map_err(FrameError::from)
        })
        .await
    }
}

impl<M: Serialize> Queue<M> {
    /// Connects the stream and writes the queued messages, until all senders are dropped. Sends `keepalive` when there was no other message
    /// for `interval`. Dropped earlier, it closes the stream.
    ///
    /// # Errors
    /// The stream is lost, or a message cannot be encoded.
    pub async fn write(self, stream: impl AsyncWrite + Unpin + 'static, keepalive: M, interval: Duration) -> Result<(), FrameError> {
        self.write_beside(stream, keepalive, interval, Rc::new(Instant::now().into())).await
    }

    /// The same for one of several streams whose keepalives stand for each other. `beaten` is the time of the last one.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_beside(
        mut self,
        stream: impl AsyncWrite + Unpin + 'static,
        keepalive: M,
        interval: Duration,
        beaten: Rc<Cell<Instant>>,
    ) -> Result<(), FrameError> {
        *self.shared.stream.borrow_mut() = Some(Box::new(stream));
        self.shared.last.set(Instant::now());
        let next_beat = |shared: &Shared| shared.last.get().max(beaten.get()) + interval;
        loop {
            let due = next_beat(&self.shared);
            let rest = match tokio::time::timeout_at(due.into(), self.unsent.recv()).await {
                Ok(Some(rest)) => rest?,
                Ok(None) => break,
                Err(_) if next_beat(&self.shared) > due => continue,
                Err(_) => {
                    // If this stream is blocked, another one beats next time.
                    beaten.set(Instant::now());
                    self.shared.waiting.update(|waiting| waiting + 1);
                    encode(&keepalive)?
                }
            };
            self.shared.write(&rest).await?;
            self.shared.last.set(Instant::now());
            self.shared.waiting.update(|waiting| waiting - 1);
            if self.shared.waiting.get() == MANY {
                self.shared.has_room.notify_waiters();
            }
        }
        let stream = self.shared.stream.take();
        if let Some(mut stream) = stream {
            // The other end may have closed first.
            let _ = stream.shutdown().await;
        }
        Ok(())
    }
}

impl<M> Drop for Queue<M> {
    fn drop(&mut self) {
        *self.shared.stream.borrow_mut() = None;
    }
}

#[cfg(test)]
mod tests {
    use mosix_wire::frame::read_frame;
    use tokio::io::duplex;

    use super::*;

    /// A message that does not fit into the connection's buffer, and one that does.
    const LONG_BYTES: usize = 10_000;
    const MAX_BYTES: usize = 2 * LONG_BYTES;

    #[tokio::test]
    async fn messages_stay_in_order_however_much_the_connection_accepts() {
        let (ours, mut theirs) = duplex(LONG_BYTES / 3);
        let (sender, queue) = channel();
        let message = |number: usize| vec![number as u8; if number.is_multiple_of(3) { LONG_BYTES } else { 10 }];
        // Before there is a stream, while it is full, and when it has room again.
        sender.send(&message(0));
        let sending = async {
            for number in 1..2 * MANY {
                sender.send(&message(number));
                sender.catch_up().await;
                assert!(!sender.is_behind());
                if number.is_multiple_of(50) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            drop(sender);
        };
        let reading = async {
            for number in 0..2 * MANY {
                assert_eq!(read_frame::<Vec<u8>>(&mut theirs, MAX_BYTES).await.unwrap(), message(number));
            }
            assert!(matches!(read_frame::<Vec<u8>>(&mut theirs, MAX_BYTES).await, Err(FrameError::Closed)));
        };
        let (written, (), ()) = tokio::join!(queue.write(ours, Vec::new(), Duration::from_secs(60)), sending, reading);
        written.unwrap();
    }

    #[tokio::test]
    async fn a_silent_sender_is_kept_alive_and_a_lost_stream_holds_up_nobody() {
        let (ours, mut theirs) = duplex(LONG_BYTES);
        let (sender, queue) = channel::<u8>();
        {
            let writing = queue.write(ours, 7, Duration::from_millis(1));
            tokio::pin!(writing);
            for _ in 0..3 {
                let beat = tokio::select! { beat = read_frame::<u8>(&mut theirs, MAX_BYTES) => beat, _ = &mut writing => unreachable!() };
                assert_eq!(beat.unwrap(), 7);
            }
        }
        assert!(matches!(read_frame::<u8>(&mut theirs, MAX_BYTES).await, Err(FrameError::Closed)));
        (0..2 * MANY).for_each(|_| sender.send(&1));
        sender.catch_up().await;
    }
}
