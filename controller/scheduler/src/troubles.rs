//! Nodes on which moves fail.
//!
//! One process that cannot be moved to a node says little about the node: it is left alone itself. When several have failed there in a row, nobody is sent for a
//! while, which doubles each time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosix_policy::NodeId;

/// What may not move, or get a process, is looked at again after so long; each failure in a row doubles it.
const PIN: Duration = Duration::from_secs(1);
const MAX_PIN_DOUBLINGS: u32 = 8;
/// A node on which nothing was tried for so long has a clean record again.
const FADES: Duration = Duration::from_secs(600);

/// How long something is left alone after so many failures before the last one.
pub(crate) fn pause_after(failures: u32) -> Duration {
    PIN * 2_u32.pow(failures.min(MAX_PIN_DOUBLINGS))
}

/// What has gone wrong, without a success since. One entry a member at most.
#[derive(Debug, Default)]
pub(crate) struct Troubles {
    by_node: BTreeMap<NodeId, Trouble>,
}

#[derive(Debug, Clone, Copy)]
struct Trouble {
    /// Processes in a row.
    failures: u32,
    /// Policy key of the last one.
    key: u64,
    /// The node gets none before.
    until: Instant,
}

impl Troubles {
    /// A move of this process there has failed, for a reason that may be the node's.
    pub(crate) fn add(&mut self, node: NodeId, key: u64, now: Instant) {
        let before = self.by_node.get(&node);
        if before.is_some_and(|trouble| trouble.key == key) {
            return;
        }
        let failures = before.map_or(0, |trouble| trouble.failures).saturating_add(1);
        self.by_node.insert(node, Trouble { failures, key, until: now + pause_after(failures) });
    }

    /// A process runs there.
    pub(crate) fn clear(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    /// Nodes that are left alone now.
    pub(crate) fn avoided(&mut self, now: Instant) -> Vec<NodeId> {
        self.by_node.retain(|_, trouble| now < trouble.until + FADES);
        self.by_node.iter().filter(|(_, trouble)| trouble.failures > 1 && now < trouble.until).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_process_alone_closes_no_node() {
        let (mut troubles, now, node) = (Troubles::default(), Instant::now(), NodeId(2));
        (0..9).for_each(|_| troubles.add(node, 7, now));
        assert!(troubles.avoided(now).is_empty());
        troubles.add(node, 8, now);
        assert_eq!(troubles.avoided(now), [node]);
        assert!(troubles.avoided(now + pause_after(2)).is_empty());
        troubles.add(node, 9, now);
        assert_eq!(troubles.avoided(now + pause_after(2)), [node], "for twice as long");
        troubles.clear(node);
        assert!(troubles.avoided(now).is_empty());
    }
}
