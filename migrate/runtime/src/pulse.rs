//! The heartbeat of a connection between home and holder. The jobs on a [shared](crate::shared_connections) one have a single lease: any byte renews
//! it, and one job's heartbeat stands for all.

use std::cell::Cell;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, ReadBuf};

/// The time since the machine was started. Unlike [`Instant`], it counts the time of sleep.
pub fn boot_time() -> Duration {
    nix::time::ClockId::CLOCK_BOOTTIME.now().map(Duration::from).unwrap_or_default()
}

/// When something has arrived.
#[derive(Debug, Clone, Copy)]
struct Heard {
    at: Instant,
    boot_time: Duration,
}

impl Heard {
    fn now() -> Self {
        Self { at: Instant::now(), boot_time: boot_time() }
    }
}

/// Clones share their state.
#[derive(Debug, Clone)]
pub struct Pulse {
    heard: Rc<Cell<Heard>>,
    beaten: Rc<Cell<Instant>>,
    /// Bytes count when they arrive. A stream may take its messages much later, which must not renew the lease of the others.
    is_shared: bool,
}

impl Default for Pulse {
    fn default() -> Self {
        Self { heard: Rc::new(Heard::now().into()), beaten: Rc::new(Instant::now().into()), is_shared: false }
    }
}

impl Pulse {
    /// Time since anything has arrived.
    pub fn silence(&self) -> Duration {
        self.heard.get().at.elapsed()
    }

    /// The [`boot_time`] at which anything has arrived last.
    pub fn last_heard(&self) -> Duration {
        self.heard.get().boot_time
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
                        self.heard.set(Heard::now());
                    }
                    return Some(message);
                }
                Err(_) if self.heard.get().at > since => since = self.heard.get().at,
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
    heard: Rc<Cell<Heard>>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Watched<R> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.reader).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.heard.set(Heard::now());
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
