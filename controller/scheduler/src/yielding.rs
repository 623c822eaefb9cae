//! Nodes on which guests yield to the node's own processes (`node.guest_cpu_weight`).
//!
//! The policy expects equal shares. A process that got far less is not to blame, and may leave again: only that node is avoided, and only
//! while its own processes take all its CPUs.

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_policy::{Local, NodeId, Record, Stance};

use crate::Scheduler;
use crate::programs::LIFETIME;

/// A guest with this [`mosix_policy::Judgement::kappa`] gets half of an equal share.
const MIN_KAPPA: f64 = 1.0;

/// When each was last noticed; at most one entry for each member.
#[derive(Debug, Default)]
pub(crate) struct Yielding(BTreeMap<NodeId, Instant>);

impl Yielding {
    /// A guest that does not wait for home is slow on this node. Returns whether the node's own processes explain that.
    pub(crate) fn explains(&mut self, there: &Record, kappa: f64, now: Instant) -> bool {
        let explains = kappa >= MIN_KAPPA && is_taken(there);
        self.0.extend(explains.then_some((there.node, now)));
        explains
    }

    fn is_avoided(&self, there: &Record, now: Instant) -> bool {
        is_taken(there) && self.0.get(&there.node).is_some_and(|noticed| now < *noticed + LIFETIME)
    }
}

fn is_taken(node: &Record) -> bool {
    node.figures().committed.saturating_sub(node.guests) >= node.cpus
}

/// Rules those nodes out for the moves that are made for speed.
pub(crate) fn avoid(scheduler: &Scheduler, local: &mut Local) {
    if local.stance != Stance::Open || !local.figures.memory_within(scheduler.params.usher_limit) {
        return;
    }
    let (results, window, now) = (scheduler.results.borrow(), scheduler.peers.window.borrow(), Instant::now());
    for node in window.entries().filter(|heard| results.yielding.is_avoided(&heard.record, now)).map(|heard| heard.record.node) {
        let plain = local.candidates.iter_mut().filter(|candidate| candidate.home != node && candidate.affinity == Default::default());
        plain.for_each(|candidate| candidate.unfit.push(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(own: u16, guests: u16) -> Record {
        Record {
            node: NodeId(2),
            incarnation: 1,
            seq: 1,
            age_ms: 0,
            committed: own + guests,
            load: f32::from(own + guests),
            speed: 1.0 / 3.0,
            cpus: 1,
            memory_total_bytes: 1 << 33,
            memory_free_bytes: 1 << 32,
            guests,
            away: 0,
            closed: false,
            features: Default::default(),
            lag_mean_s: 0.1,
            lag_min_s: 0.0,
        }
    }

    #[test]
    fn a_node_is_avoided_only_while_its_own_processes_are_busy() {
        let (mut yielding, now) = (Yielding::default(), Instant::now());
        assert!(!yielding.explains(&node(0, 2), 4.5, now), "guests share equally");
        assert!(!yielding.explains(&node(1, 1), 0.1, now), "it got its share");
        assert!(!yielding.is_avoided(&node(1, 0), now));
        assert!(yielding.explains(&node(1, 1), 4.5, now));
        assert_eq!([node(1, 0), node(0, 0), node(0, 1)].map(|there| yielding.is_avoided(&there, now)), [true, false, false]);
        assert!(!yielding.is_avoided(&node(1, 0), now + LIFETIME));
    }
}
