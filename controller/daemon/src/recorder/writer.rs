//! The thread that writes events: a disk may block for seconds, and `mosixd` must not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use mosix_api::events::Event;

use super::segments::Segments;

/// Events that wait for the disk. Further ones are dropped.
const QUEUE: usize = 1024;
/// For the disk when `mosixd` ends.
const FLUSH: Duration = Duration::from_millis(500);

enum Order {
    Write { seq: u64, line: Vec<u8> },
    Flush(SyncSender<()>),
}

/// Handle of the thread, which ends with it.
pub(super) struct Writer {
    orders: SyncSender<Order>,
    dropped: Arc<AtomicU64>,
}

impl Writer {
    /// `None`: there is no thread to be had, which has been logged.
    pub(super) fn start(segments: Segments) -> Option<Self> {
        let (orders, queue) = sync_channel(QUEUE);
        let dropped = Arc::new(AtomicU64::new(0));
        let count = dropped.clone();
        match std::thread::Builder::new().name("events".into()).spawn(move || run(&queue, segments, &count)) {
            Ok(_) => Some(Self { orders, dropped }),
            Err(error) => {
                tracing::error!("events are not recorded on the disk: {error}");
                None
            }
        }
    }

    /// Never waits.
    pub(super) fn write(&self, event: &Event) {
        let line = serde_json::to_vec(event).map(|mut line| {
            line.push(b'\n');
            line
        });
        if !line.is_ok_and(|line| self.orders.try_send(Order::Write { seq: event.seq, line }).is_ok()) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Waits until all events so far are written, for [`FLUSH`] at most.
    pub(super) fn flush(&self) {
        let (done, is_done) = sync_channel(1);
        // With a full queue the disk is too slow to be waited for.
        if self.orders.try_send(Order::Flush(done)).is_ok() {
            let _ = is_done.recv_timeout(FLUSH);
        }
    }
}

fn run(queue: &Receiver<Order>, mut segments: Segments, dropped: &AtomicU64) {
    let mut is_failing = false;
    for order in queue {
        match order {
            Order::Write { seq, line } => {
                let written = segments.append(seq, &line);
                if let Err(error) = &written {
                    dropped.fetch_add(1, Ordering::Relaxed);
                    if !is_failing {
                        tracing::warn!("events cannot be recorded on the disk, and are dropped until they can: {error}");
                    }
                }
                is_failing = written.is_err();
            }
            // Whoever waited may have given up.
            Order::Flush(done) => drop(done.send(())),
        }
    }
}
