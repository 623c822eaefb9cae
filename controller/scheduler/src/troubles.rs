//! Back-off for nodes to which moves fail.
//!
//! One process that cannot move to a node says little about the node, so only the process backs off. After consecutive failures of several processes the node
//! is avoided for a time that doubles with each further failure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosix_policy::NodeId;

/// Initial back-off for a process or node; each consecutive failure doubles it.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 8;
const MAX_NAMED: usize = 10;
/// A node's failures are forgotten this long after its back-off has ended.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Back-off after a failure that follows `failures` earlier ones.
pub(crate) fn backoff_after(failures: u32) -> Duration {
    INITIAL_BACKOFF * 2_u32.pow(failures.min(MAX_DOUBLINGS))
}

/// Failures since the last successful move, by node; at most one entry per member.
#[derive(Debug, Default)]
pub(crate) struct NodeFailures {
    by_node: BTreeMap<NodeId, Streak>,
}

#[derive(Debug, Clone, Copy)]
struct Streak {
    /// Number of consecutive processes that failed.
    failures: u32,
    /// Policy key of the last process that failed.
    key: u64,
    /// End of the back-off.
    until: Instant,
}

impl NodeFailures {
    /// Records a failed move of a process to `node`, for a reason that may lie with the node.
    pub(crate) fn add(&mut self, node: NodeId, key: u64, now: Instant) {
        let before = self.by_node.get(&node);
        if before.is_some_and(|streak| streak.key == key) {
            return;
        }
        let failures = before.map_or(0, |streak| streak.failures).saturating_add(1);
        self.by_node.insert(node, Streak { failures, key, until: now + backoff_after(failures) });
    }

    /// Clears the failures of a node after a successful move to it.
    pub(crate) fn clear(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    /// The nodes in back-off and how long that lasts, in words.
    pub(crate) fn describe(&mut self, now: Instant, name: impl Fn(NodeId) -> String) -> Option<String> {
        let nodes = self.avoided(now);
        let left = nodes.iter().filter_map(|node| self.by_node.get(node)).map(|streak| streak.until - now).max()?;
        let names = nodes.iter().copied().take(MAX_NAMED).map(name).collect::<Vec<_>>().join(", ");
        let more = if nodes.len() > MAX_NAMED { format!(" and {} more", nodes.len() - MAX_NAMED) } else { String::new() };
        Some(format!(
            "balancing avoids {names}{more} for up to {:.0} s, because moves there failed (`mosixctl events`)",
            left.as_secs_f64().ceil()
        ))
    }

    /// Nodes that are currently in back-off.
    pub(crate) fn avoided(&mut self, now: Instant) -> Vec<NodeId> {
        self.by_node.retain(|_, streak| now < streak.until + FORGET_AFTER);
        self.by_node.iter().filter(|(_, streak)| streak.failures > 1 && now < streak.until).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_one_process_do_not_exclude_a_node() {
        let (mut failures, now, node) = (NodeFailures::default(), Instant::now(), NodeId(2));
        (0..9).for_each(|_| failures.add(node, 7, now));
        assert!(failures.avoided(now).is_empty());
        failures.add(node, 8, now);
        assert_eq!(failures.avoided(now), [node]);
        assert!(failures.avoided(now + backoff_after(2)).is_empty());
        failures.add(node, 9, now);
        assert_eq!(failures.avoided(now + backoff_after(2)), [node], "for twice as long");
        failures.clear(node);
        assert!(failures.avoided(now).is_empty());
    }

    #[test]
    fn a_node_is_named_only_while_it_is_avoided() {
        let (mut failures, now) = (NodeFailures::default(), Instant::now());
        (1..=2).for_each(|key| failures.add(NodeId(7), key, now));
        failures.add(NodeId(8), 1, now);
        let mut after = |seconds| failures.describe(now + Duration::from_secs(seconds), |node| format!("ws{}", node.0));
        assert_eq!(after(1).unwrap(), "balancing avoids ws7 for up to 3 s, because moves there failed (`mosixctl events`)");
        assert_eq!(after(4), None);
    }
}
