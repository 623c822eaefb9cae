//! What each node offers, lends and borrows. These figures follow the message in a gossip datagram.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use mosix_api::control::Paging;
use mosix_policy::NodeId;
use rand::Rng;
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};

use crate::Scheduler;

/// Entries of other nodes in one datagram.
const RELAYED: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    node: NodeId,
    /// Only its node increases this.
    version: u64,
    figures: Paging,
}

/// One entry for each member that has ever used the memory server.
#[derive(Debug, Default)]
pub(crate) struct Loans(BTreeMap<NodeId, Entry>);

impl Loans {
    pub(crate) fn of(&self, node: NodeId) -> Option<Paging> {
        self.0.get(&node).map(|entry| entry.figures).filter(|figures| *figures != Paging::default())
    }

    /// Sets the figures of this node. `now` lets them outdate those of its previous daemon.
    fn set(&mut self, node: NodeId, figures: Paging, now: u64) {
        if self.of(node).unwrap_or_default() != figures {
            let version = self.0.get(&node).map_or(now, |entry| entry.version.saturating_add(1));
            self.0.insert(node, Entry { node, version, figures });
        }
    }

    /// The entries for a datagram of the node `own`.
    pub(crate) fn compose(&self, own: NodeId, rng: &mut impl Rng) -> Vec<Entry> {
        let others = self.0.values().filter(|entry| entry.node != own);
        let first = (0..self.0.len()).choose(rng).unwrap_or(0);
        self.0.get(&own).into_iter().chain(others.clone().cycle().skip(first).take(others.count().min(RELAYED))).copied().collect()
    }

    pub(crate) fn merge(&mut self, own: NodeId, entries: Vec<Entry>, is_member: impl Fn(NodeId) -> bool) {
        for mut entry in entries.into_iter().filter(|entry| is_member(entry.node)) {
            if self.0.get(&entry.node).is_none_or(|known| known.version < entry.version) {
                if entry.node == own {
                    (entry.version, entry.figures) = (entry.version.saturating_add(1), self.of(own).unwrap_or_default());
                }
                self.0.insert(entry.node, entry);
            }
        }
    }
}

impl Scheduler {
    /// Sets what gossip tells of this node's use of the memory server.
    pub fn set_paging(&self, figures: Paging) {
        self.peers.loans.borrow_mut().set(self.node.id(), figures, UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
    }

    /// The other nodes that are up and lend memory, those that offer most first.
    pub fn lenders(&self) -> Vec<String> {
        let mut rows = self.members();
        let is_up = |state: &str| matches!(state, "up" | "closed");
        rows.retain(|row| row.name != self.node.config.name && is_up(&row.state) && row.paging.is_some_and(|it| it.offered_bytes > 0));
        // Any user's pages may go there.
        let members = self.node.identity.members();
        rows.retain(|row| members.role(&row.name).holds.is_all());
        rows.sort_by_key(|row| Reverse(row.paging.map(|paging| paging.offered_bytes)));
        rows.into_iter().map(|row| row.name).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn an_offer_is_relayed_and_ends_with_its_daemon() {
        let (mut nodes, offer) = (<[Loans; 3]>::default(), Paging { offered_bytes: 1, ..Paging::default() });
        let tell = |nodes: &mut [Loans; 3], from: usize, to: usize| {
            let entries = nodes[from].compose(NodeId(from as u32), &mut rand_chacha::ChaCha8Rng::seed_from_u64(0));
            nodes[to].merge(NodeId(to as u32), entries, |_| true);
        };
        nodes[0].set(NodeId(0), offer, 100);
        [(0, 1), (1, 2)].into_iter().for_each(|(from, to)| tell(&mut nodes, from, to));
        assert_eq!(nodes[2].of(NodeId(0)), Some(offer));
        nodes[0] = Loans::default();
        [(2, 0), (0, 1), (2, 1), (1, 2)].into_iter().for_each(|(from, to)| tell(&mut nodes, from, to));
        assert_eq!(nodes.map(|loans| loans.of(NodeId(0))), [None; 3]);
    }

    #[test]
    fn an_older_node_ignores_what_follows_the_message() {
        let datagram = postcard::to_stdvec(&(7_u32, vec![Entry { node: NodeId(1), version: 1, figures: Paging::default() }])).unwrap();
        assert_eq!(postcard::from_bytes(&datagram), Ok(7_u32));
    }
}
