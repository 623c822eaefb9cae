//! Nodes on which guests yield to the node's own processes (`node.guest_cpu_weight`).
//!
//! The policy expects equal shares, so such a node is avoided while its own processes take all its CPUs. Each gossip datagram has
//! the list of its records for which that holds. Other causes, such as a limit of a cgroup, are noticed by a guest that gets far less than its share.

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_policy::{Local, NodeId, Record, Stance};

use crate::Scheduler;
use crate::programs::LIFETIME;

/// A guest with this [`mosix_policy::Judgement::kappa`] gets half of an equal share.
const MIN_KAPPA: f64 = 1.0;

/// The weight at which a guest gets half of an equal share beside one cgroup with the default of 100.
const MAX_WEIGHT: u16 = 33;

/// The maps have at most one entry for each member.
#[derive(Debug, Default)]
pub(crate) struct Yielding {
    /// When a guest last lost there.
    noticed: BTreeMap<NodeId, Instant>,
    /// What gossip says, with the incarnation and sequence number of the record.
    announced: BTreeMap<NodeId, ((u32, u32), bool)>,
}

impl Yielding {
    /// Takes what a datagram says of one of its records.
    pub(crate) fn announce(&mut self, record: &Record, guests_yield: bool) {
        let known = self.announced.entry(record.node).or_default();
        *known = (*known).max(((record.incarnation, record.seq), guests_yield));
    }

    fn is_announced(&self, node: NodeId) -> bool {
        self.announced.get(&node).is_some_and(|(_, guests_yield)| *guests_yield)
    }

    /// A guest that does not wait for home is slow on this node. Returns whether the node's own processes explain that.
    pub(crate) fn explains(&mut self, there: &Record, kappa: f64, now: Instant) -> bool {
        let explains = kappa >= MIN_KAPPA && is_taken(there);
        self.noticed.extend(explains.then_some((there.node, now)));
        explains
    }

    /// Whether a guest would get far less than an equal share there now.
    fn is_avoided(&self, there: &Record, now: Instant) -> bool {
        let is_noticed = self.noticed.get(&there.node).is_some_and(|noticed| now < *noticed + LIFETIME);
        is_noticed && is_taken(there) || self.is_announced(there.node) && !there.figures().has_free_cpu()
    }
}

fn is_taken(node: &Record) -> bool {
    node.figures().committed.saturating_sub(node.guests) >= node.cpus
}

/// The list for a datagram with these records.
pub(crate) fn compose(scheduler: &Scheduler, records: &[Record]) -> Vec<NodeId> {
    let yielding = &scheduler.results.borrow().yielding;
    let guests_yield =
        |node: &NodeId| if *node == scheduler.node.id() { guests_yield_here(scheduler) } else { yielding.is_announced(*node) };
    records.iter().map(|record| record.node).filter(guests_yield).collect()
}

fn guests_yield_here(scheduler: &Scheduler) -> bool {
    let (config, sample) = (&scheduler.node.config, scheduler.measured.sample.borrow());
    let own_demand: f64 = sample.processes.iter().filter(|process| !process.nested).map(|process| process.demand).sum();
    // systemd can enable the `cpu` controller at any time.
    own_demand.round() >= f64::from(scheduler.cpus())
        && config.node.guest_cpu_weight <= MAX_WEIGHT
        && config.cgroup_roots().is_ok_and(|roots| roots.guest_weight_file().is_some())
}

/// The nodes to avoid now.
pub(crate) fn avoided(scheduler: &Scheduler) -> Vec<NodeId> {
    let (results, window, now) = (scheduler.results.borrow(), scheduler.peers.window.borrow(), Instant::now());
    window.entries().filter(|heard| results.yielding.is_avoided(&heard.record, now)).map(|heard| heard.record.node).collect()
}

/// Rules those nodes out for the moves that are made for speed.
pub(crate) fn avoid(scheduler: &Scheduler, local: &mut Local) {
    if local.stance != Stance::Open || !local.figures.memory_within(scheduler.params.usher_limit) {
        return;
    }
    for node in avoided(scheduler) {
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
    fn the_newest_gossip_decides_before_any_guest_has_lost() {
        let (mut yielding, now) = (Yielding::default(), Instant::now());
        yielding.announce(&node(1, 0), true);
        assert_eq!([node(1, 0), node(0, 0)].map(|there| yielding.is_avoided(&there, now)), [true, false]);
        yielding.announce(&Record { seq: 2, ..node(0, 1) }, false);
        yielding.announce(&node(1, 0), true);
        assert!(!yielding.is_avoided(&node(0, 1), now));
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
