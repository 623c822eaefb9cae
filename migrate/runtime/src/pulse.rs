//! The heartbeat of a connection between home and holder. The jobs on a [shared](crate::shared_connections) one have a single lease: any byte renews
//! it, and one job's heartbeat stands for all.

use std::cell::Cell;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, ReadBuf};

/// Clones share their state.
#[derive(Debug, Clone)]
pub struct Pulse {
    heard: Rc<Cell<Instant>>,
    beaten: Rc<Cell<Instant>>,
    /// Bytes count when they arrive. A stream may take its messages much later, which must not renew the lease of the others.
    is_shared: bool,
}

impl Default for Pulse {
    fn default() -> Self {
        Self { heard: Rc::new(Instant::now().into()), beaten: Rc::new(Instant::now().into()), is_shared: false }
    }
}

impl Pulse {
    /// Time since anything has arrived.
    pub fn silence(&self) -> Duration {
        self.heard.get().elapsed()
    }

    /// The time of the last heartbeat, for [`Queue::write_beside`](mosix_protocol::sender::Queue::write_beside).
    pub fn beaten(&self) -> Rc<Cell<Instant>> {
        self.beaten.clone()
    }

    /// Waits for the next `message` of one stream. `None`: nothing has arrived on the connection for `limit` since this call.
    pub async fn listen<T>(&self, limit: Duration, message: impl Future<Output = T>) -> Option<T> {
        let (mut message, mut since) = (pin!(message), Instant::now());
        loop {
            match tokio::time::timeout_at((since + limit).into(), &mut message).await {
                Ok(message) => {
                    if !self.is_shared {
                        self.heard.set(Instant::now());
                    }
                    return Some(message);
                }
                Err(_) if self.heard.get() > since => since = self.heard.get(),
                Err(_) => return None,
            }
        }
    }

    /// The pulse of a shared connection, which notes what arrives by `reader`.
    pub(crate) fn watch<R>(reader: R) -> (Self, Watched<R>) {
        let pulse = Self { is_shared: true, ..Self::default() };
        let heard = pulse.heard.clone();
        (pulse, Watched { reader, heard })
    }
}

pub(crate) struct Watched<R> {
    reader: R,
    heard: Rc<Cell<Instant>>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Watched<R> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.reader).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.heard.set(Instant::now());
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_silent_stream_keeps_its_lease_as_long_as_the_connection_is_heard() {
        let ((pulse, mut other_stream), limit) = (Pulse::watch(tokio::io::repeat(0)), Duration::from_millis(20));
        let late = async {
            for _ in 0..5 {
                tokio::time::sleep(limit / 2).await;
                other_stream.read_u8().await.unwrap();
            }
        };
        assert_eq!(pulse.listen(limit, late).await, Some(()));
        assert_eq!(pulse.listen(limit, std::future::pending::<()>()).await, None);
        assert_eq!(pulse.listen(limit, async {}).await, Some(()));
        assert!(pulse.silence() >= limit, "a message that has waited in a buffer renews no lease");
    }
}
