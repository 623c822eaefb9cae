//! What users want of the place of a process (`mosixctl stay`, `prefer`, `avoid`, `together`), as decisions see it.
//!
//! * *Stay*: no decision moves it, unless its node must be emptied.
//! * *Avoid* is a condition: no decision sends it there, and if it is there it leaves for any node that is not ten times slower.
//! * *Prefer* is a weight: on other nodes it counts as almost twice as slow. So it goes to a preferred node if it gets a CPU of its own there, and leaves
//!   one on which it would get half a CPU for a free one.
//! * *Together* makes [`Partner`]s of processes, as if they talked a lot.
//!
//! Weights are part of the times in `mosix_policy::Row` and so of predicted gains. Both ends of a move count them alike, so that a process does not go back and
//! forth between them.

use serde::{Deserialize, Serialize};

use crate::process::{Candidate, Partner};
use crate::record::NodeId;

/// Extra time per unit of work on a node that is not preferred. Below 1, or a process would leave a free CPU for a share of a preferred one.
const NOT_PREFERRED: f64 = 0.9;
/// Extra time per unit of work on a node to be avoided.
const AVOIDED: f64 = 9.0;
/// Extra time per unit of work if all that are to be together with a process are elsewhere.
const NOT_TOGETHER: f64 = 9.0;
/// The same away from a meeting place that home has chosen. It is larger, which is how such a partner is told from others in messages of any version.
const NOT_AT_MEETING: f64 = 10.0;
/// Nodes with others that are told of: those with most of them.
const MAX_TOGETHER: usize = 4;

/// Where a process should run by the will of its user or of root. By default nobody cares.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Affinity {
    /// It stays where it is.
    pub stays: bool,
    /// It should run on one of these nodes.
    pub prefer: Vec<NodeId>,
    /// It should run on none of these.
    pub avoid: Vec<NodeId>,
    /// Where those are that should run on the same node.
    pub together: Vec<Partner>,
}

impl Affinity {
    /// Whether nobody cares.
    pub fn is_none(&self) -> bool {
        !self.stays && self.prefer.is_empty() && self.avoid.is_empty() && self.together.is_empty()
    }

    /// Has it count for a process.
    pub fn attach(&self, candidate: &mut Candidate) {
        candidate.partners.extend(&self.together);
        candidate.affinity = self.clone();
    }

    /// The part of its talk to partners that ends on `node` because that is its [`meeting`] place.
    pub fn meets_at(&self, node: NodeId) -> f64 {
        self.together.iter().filter(|partner| partner.node == node && partner.apart > NOT_TOGETHER).map(|partner| partner.apart).sum()
    }

    /// Whether a process may be sent to `node`.
    pub fn allows(&self, node: NodeId) -> bool {
        !self.avoid.contains(&node)
    }

    /// Extra time per unit of work on `node`, without that of partners.
    pub fn drag(&self, node: NodeId) -> f64 {
        let avoided = if self.avoid.contains(&node) { AVOIDED } else { 0.0 };
        if self.prefer.contains(&node) { avoided } else { avoided + self.elsewhere() }
    }

    /// The same on a node that no rule names.
    pub fn elsewhere(&self) -> f64 {
        if self.prefer.is_empty() { 0.0 } else { NOT_PREFERRED }
    }

    /// All extra time per unit of work of a new process on `node`. One that must stay starts `here`.
    pub fn at_birth(&self, node: NodeId, here: NodeId) -> f64 {
        if self.stays && node != here {
            return f64::INFINITY;
        }
        self.drag(node) + self.together.iter().filter(|partner| partner.node != node).map(|partner| partner.apart).sum::<f64>()
    }
}

/// The partners of a process that should run on one node with others, of which each node has so many.
pub fn together(others: impl IntoIterator<Item = (NodeId, usize)>) -> Vec<Partner> {
    let mut others: Vec<(NodeId, usize)> = others.into_iter().filter(|(_, count)| *count > 0).collect();
    others.sort_by_key(|(node, count)| (std::cmp::Reverse(*count), *node));
    others.truncate(MAX_TOGETHER);
    let all: usize = others.iter().map(|(_, count)| count).sum();
    others.into_iter().map(|(node, count)| Partner { node, apart: NOT_TOGETHER * count as f64 / all as f64 }).collect()
}

/// The node on which processes are to meet, of which each node has so many: the one with most. Those that are there stay, and the others come.
pub fn meeting(counts: impl IntoIterator<Item = (NodeId, usize)>) -> Option<Partner> {
    let (node, _) = counts.into_iter().max_by_key(|(node, count)| (*count, std::cmp::Reverse(*node)))?;
    Some(Partner { node, apart: NOT_AT_MEETING })
}
