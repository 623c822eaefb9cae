//! Test datagrams on the gossip socket: a connectivity check between two nodes requests them, and asks what has arrived from the other member.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosix_policy::NodeId;
use mosix_wire::cluster::Members;
use mosix_wire::gossip::GossipError;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// Interval between test datagrams; they are repeated because some may be lost.
const SEND_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which arrivals are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Result of waiting for datagrams from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hearing {
    /// A valid datagram arrived.
    Heard,
    /// No datagram arrived.
    Nothing,
    /// The datagrams were sealed with another key.
    Foreign,
    /// The datagrams were rejected as replays: newer ones had arrived before.
    Old,
}

/// Requests for test datagrams, and the latest arrivals.
#[derive(Debug, Default)]
pub struct Datagrams {
    /// The last accepted and the last rejected datagram of each member.
    arrivals: RefCell<BTreeMap<NodeId, Arrivals>>,
    greetings: RefCell<BTreeSet<NodeId>>,
    /// Notified when `greetings` has entries.
    pub(super) greet: Notify,
    /// The last member in whose name a datagram with another key has come.
    foreign: Cell<Option<NodeId>>,
    has_foreign: Notify,
}

#[derive(Debug, Clone, Copy, Default)]
struct Arrivals {
    heard: Option<Instant>,
    refused: Option<(Instant, Hearing)>,
}

impl Datagrams {
    /// Records the result of opening a gossip datagram. Datagrams from non-members are ignored.
    pub(super) fn note(&self, opened: Result<u32, &GossipError>) {
        let (sender, refused) = match opened {
            Ok(sender) => (sender, None),
            Err(GossipError::Forged(sender)) => (*sender, Some(Hearing::Foreign)),
            Err(GossipError::Replayed { sender, .. }) => (*sender, Some(Hearing::Old)),
            Err(_) => return,
        };
        if refused == Some(Hearing::Foreign) {
            self.foreign.set(Some(NodeId(sender)));
            self.has_foreign.notify_one();
        }
        let (now, mut arrivals) = (Instant::now(), self.arrivals.borrow_mut());
        let last = arrivals.entry(NodeId(sender)).or_default();
        match refused {
            None => last.heard = Some(now),
            Some(why) => last.refused = Some((now, why)),
        }
    }

    /// Waits for a member that seems to have another gossip key.
    pub async fn foreign_sender(&self) -> NodeId {
        loop {
            match self.foreign.take() {
                Some(sender) => return sender,
                None => self.has_foreign.notified().await,
            }
        }
    }

    /// Forgets nodes that are no longer members.
    pub(super) fn follow(&self, members: &Members) {
        self.arrivals.borrow_mut().retain(|id, _| members.by_id(id.0).is_some());
    }

    /// Takes the nodes to which gossip should send a datagram now.
    pub(super) fn take_greetings(&self) -> BTreeSet<NodeId> {
        self.greetings.take()
    }

    /// Sends datagrams to `peer` periodically until `during` resolves, and returns its output.
    pub async fn greeting<T>(&self, peer: NodeId, during: impl Future<Output = T>) -> T {
        tokio::pin!(during);
        loop {
            self.greetings.borrow_mut().insert(peer);
            self.greet.notify_one();
            if let Ok(done) = tokio::time::timeout(SEND_INTERVAL, &mut during).await {
                return done;
            }
        }
    }

    /// Waits up to `limit` for a valid datagram from `peer` that arrived at or after `since`. On timeout, reports why datagrams were rejected, if any were.
    pub async fn hears(&self, peer: NodeId, since: Instant, limit: Duration) -> Hearing {
        let deadline = Instant::now() + limit;
        loop {
            let last = self.arrivals.borrow().get(&peer).copied().unwrap_or_default();
            if last.heard.is_some_and(|at| at >= since) {
                return Hearing::Heard;
            }
            if Instant::now() > deadline {
                return last.refused.filter(|(at, _)| *at >= since).map_or(Hearing::Nothing, |(_, why)| why);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
