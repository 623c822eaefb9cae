//! Bandwidth from this node to each other one. It is measured once while balancing is on, and again before a large process is sent.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_policy::{Balancing, NodeId};

use crate::Scheduler;

/// An older measurement is repeated before it decides about a large process.
const LIFETIME: Duration = Duration::from_secs(60);
/// Nodes that are measured in advance. In a larger cluster the others are measured when they are needed.
const MAX_IN_ADVANCE: usize = 8;
/// A crowded CPU at either end can spoil a whole measurement. One below this fraction of the fastest link is repeated ...
const DOUBTFUL_SHARE: f64 = 0.5;
/// ... so often before it decides about a large process, and the best result counts.
const REPEATS: u8 = 2;

/// At most one entry per member.
#[derive(Debug, Default)]
pub(crate) struct Bandwidths(BTreeMap<NodeId, Measurement>);

#[derive(Debug)]
struct Measurement {
    /// `None` if the node has never answered.
    bytes_per_s: Option<f64>,
    at: Instant,
    repeats: u8,
}

impl Bandwidths {
    pub(crate) fn to(&self, node: NodeId) -> Option<f64> {
        self.0.get(&node)?.bytes_per_s
    }

    pub(crate) fn is_current(&self, node: NodeId) -> bool {
        self.fresh(node).is_some_and(|known| !self.is_doubtful(known))
    }

    fn fresh(&self, node: NodeId) -> Option<&Measurement> {
        self.0.get(&node).filter(|known| known.at.elapsed() < LIFETIME)
    }

    fn is_doubtful(&self, known: &Measurement) -> bool {
        known.repeats < REPEATS && known.bytes_per_s.zip(self.fastest()).is_some_and(|(own, (_, best))| own < DOUBTFUL_SHARE * best)
    }

    /// `None`: the node has not answered.
    fn note(&mut self, node: NodeId, measured: Option<f64>) {
        let (bytes_per_s, repeats) = match self.fresh(node).filter(|known| self.is_doubtful(known)) {
            Some(known) if measured.is_some() => (measured.into_iter().chain(known.bytes_per_s).reduce(f64::max), known.repeats + 1),
            _ if measured.is_some() => (measured, 0),
            _ => (self.to(node), REPEATS),
        };
        self.0.insert(node, Measurement { bytes_per_s, at: Instant::now(), repeats });
    }

    /// The node with the highest bandwidth.
    fn fastest(&self) -> Option<(NodeId, f64)> {
        self.0.iter().filter_map(|(node, known)| Some((*node, known.bytes_per_s?))).max_by(|a, b| a.1.total_cmp(&b.1))
    }
}

/// Measures the link to a node, and returns its bytes per second. `None`: the node does not answer.
pub async fn measure(scheduler: &Scheduler, node: NodeId) -> Option<f64> {
    let (name, limit) = (scheduler.node.name_of(node), scheduler.node.config.connect_timeout());
    let measuring = async { mosix_protocol::bandwidth::measure(scheduler.node.tls.connect(&name, limit).await?).await };
    let measured = tokio::time::timeout(limit, measuring).await.unwrap_or_else(|late| Err(late.into()));
    let measured = measured.inspect_err(|error| tracing::debug!("cannot measure the bandwidth to {name}: {error:#}")).ok();
    let mut all = scheduler.peers.bandwidths.borrow_mut();
    all.note(node, measured);
    all.fastest().into_iter().for_each(|(_, bytes_per_s)| scheduler.costs.borrow_mut().set_fastest_link(bytes_per_s));
    measured
}

/// Measures the link to a node in the background, one at a time, and then wakes the balancer. Ushering must not wait for a silent node.
pub(crate) fn measure_for_decision(scheduler: &Rc<Scheduler>, node: NodeId) {
    if scheduler.peers.is_measuring.replace(true) {
        return;
    }
    let scheduler = scheduler.clone();
    tokio::task::spawn_local(async move {
        measure(&scheduler, node).await;
        scheduler.peers.is_measuring.set(false);
        scheduler.wake();
    });
}

/// One of `others` that should be measured now. A crowded node keeps its best link current, because a low figure prevents the moves that would correct it.
pub(crate) fn due(scheduler: &Scheduler, others: &[NodeId]) -> Option<NodeId> {
    if scheduler.balancing() == Balancing::Off || !scheduler.leaving.borrow().is_empty() {
        return None;
    }
    let (all, own) = (scheduler.peers.bandwidths.borrow(), scheduler.figures());
    let new = others.iter().copied().find(|node| all.0.len() < MAX_IN_ADVANCE && !all.0.contains_key(node));
    new.or_else(|| Some(all.fastest()?.0).filter(|node| own.committed > own.cpus && !all.is_current(*node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_measurement_is_repeated_a_few_times() {
        let after = |results: &[Option<f64>]| {
            let mut all = Bandwidths::default();
            all.note(NodeId(2), Some(100.0));
            results.iter().for_each(|result| all.note(NodeId(3), *result));
            (all.to(NodeId(3)), all.is_current(NodeId(3)))
        };
        assert_eq!(after(&[Some(10.0)]), (Some(10.0), false));
        assert_eq!(after(&[Some(10.0), Some(90.0)]), (Some(90.0), true));
        assert_eq!(after(&[Some(10.0), Some(12.0), Some(9.0)]), (Some(12.0), true));
        assert_eq!(after(&[Some(10.0), None]), (Some(10.0), true), "a silent node is not asked again");
        assert_eq!(after(&[Some(90.0), Some(10.0)]), (Some(10.0), false), "a link can become slower");
    }
}
