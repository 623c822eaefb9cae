//! A place that keeps slabs: a lender or the local disk. Other threads do its I/O.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use crate::wire::{Lane, Reply, Request};

const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// A place is silent if it has not answered for so long.
const SILENCE: Duration = Duration::from_secs(3);
/// A place that has refused a slab is not asked for so long.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// A request on its way. Dropping it fails the request.
pub(super) struct Call {
    pub(super) request: Request,
    pub(super) contents: Arc<Vec<u8>>,
    pub(super) reply: oneshot::Sender<(Reply, Vec<u8>)>,
}

/// The calls of each [`Lane`]. The place has ended when one of these is dropped. The pager's limits on reads and writes bound their length.
pub(super) type Lanes = [mpsc::UnboundedReceiver<Call>; 3];

pub(super) struct Place {
    /// The name of the lender; `None`: this is the disk.
    pub(super) node: Option<String>,
    lanes: [mpsc::UnboundedSender<Call>; 3],
    /// The number of slabs that it wants back.
    pub(super) surplus: Cell<u64>,
    answered: Cell<Instant>,
    refused: Cell<Option<Instant>>,
    /// Moving average of the time of a read, for each lane.
    read_times: [Cell<Duration>; 3],
}

impl Place {
    pub(super) fn new(node: Option<String>) -> (Rc<Self>, Lanes) {
        let [fault, ahead, write] = Lane::ALL.map(|_| mpsc::unbounded_channel());
        let place = Rc::new(Self {
            node,
            lanes: [fault.0, ahead.0, write.0],
            surplus: Cell::default(),
            answered: Cell::new(Instant::now()),
            refused: Cell::default(),
            read_times: Default::default(),
        });
        tokio::task::spawn_local(place.clone().watch());
        (place, [fault.1, ahead.1, write.1])
    }

    async fn watch(self: Rc<Self>) {
        while let Ok((Reply::Surplus(slabs), _)) = self.send(Lane::Fault, Request::Status, Arc::default()).await {
            self.surplus.set(slabs);
            self.answered.set(Instant::now());
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    fn send(&self, lane: Lane, request: Request, contents: Arc<Vec<u8>>) -> oneshot::Receiver<(Reply, Vec<u8>)> {
        let (reply, answer) = oneshot::channel();
        let _ = self.lanes[lane as usize].send(Call { request, contents, reply });
        answer
    }

    /// Queues a request at once. The result is `None` if the place refuses it, or ends.
    pub(super) fn call(&self, lane: Lane, request: Request, contents: Arc<Vec<u8>>) -> impl Future<Output = Option<Vec<u8>>> + use<> {
        let answer = self.send(lane, request, contents);
        async { answer.await.ok().filter(|(reply, _)| *reply == Reply::Done).map(|(_, contents)| contents) }
    }

    pub(super) async fn read(&self, lane: Lane, request: Request) -> Option<Vec<u8>> {
        let (begun, mean) = (Instant::now(), &self.read_times[lane as usize]);
        let contents = self.call(lane, request, Arc::default()).await;
        mean.set((7 * mean.get() + begun.elapsed()) / 8);
        contents
    }

    pub(super) async fn reserve(&self, slab: u64) -> bool {
        let is_reserved = self.unless_silent(self.call(Lane::Fault, Request::Reserve { slab }, Arc::default())).await.is_some();
        if !is_reserved {
            self.note_refusal();
            // Behind a request that may still succeed.
            drop(self.send(Lane::Fault, Request::Release { slab }, Arc::default()));
        }
        is_reserved
    }

    /// Takes effect after the writes that are queued.
    pub(super) fn release(&self, slab: u64) {
        drop(self.send(Lane::Write, Request::Release { slab }, Arc::default()));
        self.surplus.update(|slabs| slabs.saturating_sub(1));
    }

    /// Gives up waiting for `answer` when this place is silent.
    pub(super) async fn unless_silent<T>(&self, answer: impl Future<Output = Option<T>>) -> Option<T> {
        tokio::pin!(answer);
        loop {
            match tokio::time::timeout(STATUS_INTERVAL, &mut answer).await {
                Err(_) if !self.is_silent() => {}
                result => return result.ok().flatten(),
            }
        }
    }

    pub(super) fn note_refusal(&self) {
        self.refused.set(Some(Instant::now()));
    }

    pub(super) fn read_time(&self, lane: Lane) -> Duration {
        self.read_times[lane as usize].get()
    }

    pub(super) fn is_disk(&self) -> bool {
        self.node.is_none()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.lanes.iter().any(mpsc::UnboundedSender::is_closed)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.answered.get().elapsed() > SILENCE
    }

    /// Whether its slabs can stay.
    pub(super) fn is_reliable(&self) -> bool {
        !self.has_ended() && !self.is_silent() && self.surplus.get() == 0
    }

    pub(super) fn may_have_room(&self) -> bool {
        self.is_reliable() && self.refused.get().is_none_or(|at| at.elapsed() > REFUSAL_PAUSE)
    }
}
