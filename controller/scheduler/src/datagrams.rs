//! Datagrams beside those of gossip: checks of two nodes want some sent, and want to know what comes of a member.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosix_policy::NodeId;
use mosix_wire::cluster::Members;
use mosix_wire::gossip::GossipError;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// Between two datagrams: some may be lost.
const GREET: Duration = Duration::from_millis(200);
/// Between two looks whether something has come.
const LOOK: Duration = Duration::from_millis(10);

/// What came of datagrams that were sent to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hearing {
    Heard,
    Nothing,
    /// They were sealed with another key.
    Foreign,
    /// Newer ones had been received before.
    Old,
}

/// What is wanted, and what has come.
#[derive(Debug, Default)]
pub struct Datagrams {
    /// The last datagram of each member that could be read, and the last that could not.
    arrivals: RefCell<BTreeMap<NodeId, Arrivals>>,
    greetings: RefCell<BTreeSet<NodeId>>,
    /// There are some.
    pub(super) greet: Notify,
}

#[derive(Debug, Clone, Copy, Default)]
struct Arrivals {
    heard: Option<Instant>,
    refused: Option<(Instant, Hearing)>,
}

impl Datagrams {
    /// Gossip tells what has come: of members only.
    pub(super) fn note(&self, opened: Result<u32, &GossipError>) {
        let (sender, refused) = match opened {
            Ok(sender) => (sender, None),
            Err(GossipError::Forged(sender)) => (*sender, Some(Hearing::Foreign)),
            Err(GossipError::Replayed { sender, .. }) => (*sender, Some(Hearing::Old)),
            Err(_) => return,
        };
        let (now, mut arrivals) = (Instant::now(), self.arrivals.borrow_mut());
        let last = arrivals.entry(NodeId(sender)).or_default();
        match refused {
            None => last.heard = Some(now),
            Some(why) => last.refused = Some((now, why)),
        }
    }

    /// The list of members has changed.
    pub(super) fn follow(&self, members: &Members) {
        self.arrivals.borrow_mut().retain(|id, _| members.by_id(id.0).is_some());
    }

    /// Whom gossip is to send a datagram now.
    pub(super) fn take_greetings(&self) -> BTreeSet<NodeId> {
        self.greetings.take()
    }

    /// Has datagrams sent to a node while something goes on.
    pub async fn greeting<T>(&self, peer: NodeId, during: impl Future<Output = T>) -> T {
        tokio::pin!(during);
        loop {
            self.greetings.borrow_mut().insert(peer);
            self.greet.notify_one();
            if let Ok(done) = tokio::time::timeout(GREET, &mut during).await {
                return done;
            }
        }
    }

    /// What has come from a node since then. Waits for something that can be read.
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
            tokio::time::sleep(LOOK).await;
        }
    }
}
