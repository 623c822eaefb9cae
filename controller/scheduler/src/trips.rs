//! Round-trip times to other nodes, measured for each pair of nodes with a load query.
//!
//! A process pays this time whenever it waits for a reply from its home or from a partner on another node. It exceeds the network latency, because it includes
//! waking both daemons.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_policy::NodeId;

use super::{Scheduler, birth};
use mosix_protocol::pace;

/// Measurements kept per node; their median is used.
const MAX_SAMPLES: usize = 5;
/// Interval at which the next node to query is chosen.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Query interval for the homes of local guests and the holders of this home's processes.
const NEEDED_INTERVAL: Duration = Duration::from_secs(30);
/// Another node is queried if there was no measurement for this long.
const OTHERS_INTERVAL: Duration = Duration::from_secs(60);

/// Measurements by node; at most one entry per member.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    by_node: BTreeMap<NodeId, Samples>,
    /// The shortest of all measurements: the time of the network, without the wait for a busy CPU.
    pub(crate) shortest: Option<Duration>,
}

#[derive(Debug)]
struct Samples {
    last_s: VecDeque<f64>,
    at: Instant,
}

impl RoundTrips {
    pub(crate) fn note(&mut self, node: NodeId, trip: Duration, now: Instant) {
        let known = self.by_node.entry(node).or_insert_with(|| Samples { last_s: VecDeque::new(), at: now });
        if known.last_s.len() >= MAX_SAMPLES {
            known.last_s.pop_front();
        }
        known.last_s.push_back(trip.as_secs_f64());
        known.at = now;
        self.note_network(trip);
    }

    /// Records an upper bound for the time of the network. Queries are rare, and all may have met a busy CPU.
    pub(crate) fn note_network(&mut self, trip: Duration) {
        self.shortest = Some(self.shortest.unwrap_or(trip).min(trip));
    }

    /// Records a query without an answer, so that other nodes have their turn.
    fn note_failure(&mut self, node: NodeId, now: Instant) {
        self.by_node.entry(node).or_insert_with(|| Samples { last_s: VecDeque::new(), at: now }).at = now;
    }

    /// Round-trip time to a node, in seconds. For an unmeasured node this is the median of all nodes; `None` before the first measurement.
    pub(crate) fn to(&self, node: NodeId) -> Option<f64> {
        let of = |known: &Samples| median(known.last_s.iter().copied());
        self.by_node.get(&node).and_then(of).or_else(|| median(self.by_node.values().filter_map(of)))
    }

    /// The next node to query: a `needed` one that is due, or occasionally one of the `others`.
    fn next(&self, needed: &[NodeId], others: &[NodeId], now: Instant) -> Option<NodeId> {
        let since = |node: &NodeId| self.by_node.get(node).map_or(Duration::MAX, |known| now.saturating_duration_since(known.at));
        let last = self.by_node.values().map(|known| now.saturating_duration_since(known.at)).min().unwrap_or(Duration::MAX);
        let oldest = |nodes: &[NodeId]| nodes.iter().copied().max_by_key(|node| since(node));
        oldest(needed).filter(|node| since(node) >= NEEDED_INTERVAL).or_else(|| oldest(others).filter(|_| last >= OTHERS_INTERVAL))
    }
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied()
}

/// Measures round-trip times and bandwidths until the daemon exits.
pub async fn run(scheduler: Rc<Scheduler>) {
    loop {
        pace::sleep(POLL_INTERVAL).await;
        let (unmeasured, next) = {
            let (window, own) = (scheduler.peers.window.borrow(), scheduler.node.id());
            let homes = scheduler.migrator.guests().values().filter_map(|guest| scheduler.node.id_of(&guest.home)).collect::<Vec<_>>();
            let holders = scheduler.migrator.processes().values().map(|process| process.node).collect::<Vec<_>>();
            let needed: Vec<NodeId> = homes.into_iter().chain(holders).filter(|other| *other != own).collect();
            let others: Vec<NodeId> = window.usable(&scheduler.params, scheduler.node.now_s()).map(|heard| heard.record.node).collect();
            (crate::bandwidth::due(&scheduler, &others), scheduler.peers.trips.borrow().next(&needed, &others, Instant::now()))
        };
        if let Some(node) = unmeasured {
            crate::bandwidth::measure(&scheduler, node).await;
        }
        if let Some(next) = unmeasured.or(next)
            && let Err(error) = birth::ask(&scheduler, next).await
        {
            scheduler.peers.trips.borrow_mut().note_failure(next, Instant::now());
            tracing::debug!("{} does not answer: {error:#}", scheduler.node.name_of(next));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_per_node_and_ignore_one_outlier() {
        let (mut trips, now) = (RoundTrips::default(), Instant::now());
        assert_eq!(trips.to(NodeId(1)), None);
        for ms in [1, 900, 1, 1, 2] {
            trips.note(NodeId(1), Duration::from_millis(ms), now);
            trips.note(NodeId(2), Duration::from_millis(40), now);
            trips.note(NodeId(3), Duration::from_millis(2), now);
        }
        assert_eq!([1, 2, 4].map(|id| trips.to(NodeId(id))), [Some(0.001), Some(0.04), Some(0.002)]);
        (0..100).for_each(|_| trips.note(NodeId(1), Duration::from_millis(5), now));
        assert_eq!((trips.to(NodeId(1)), trips.by_node[&NodeId(1)].last_s.len()), (Some(0.005), MAX_SAMPLES));
        assert_eq!(trips.shortest, Some(Duration::from_millis(1)));
    }

    #[test]
    fn a_silent_node_does_not_take_the_turns_of_others() {
        let (mut trips, now) = (RoundTrips::default(), Instant::now());
        let [one, silent] = [1, 2].map(NodeId);
        trips.note(one, Duration::from_millis(2), now);
        trips.note_failure(silent, now + NEEDED_INTERVAL);
        assert_eq!(trips.next(&[one, silent], &[], now + NEEDED_INTERVAL), Some(one));
        assert_eq!(trips.to(silent), Some(0.002));
    }

    #[test]
    fn needed_nodes_are_queried_more_often() {
        let (mut trips, now) = (RoundTrips::default(), Instant::now());
        let [one, two, three] = [1, 2, 3].map(NodeId);
        assert_eq!(trips.next(&[], &[one], now), Some(one), "the first answer is wanted soon");
        trips.note(one, Duration::ZERO, now);
        assert_eq!(trips.next(&[two], &[one, two, three], now), Some(two), "a guest has come from there");
        trips.note(two, Duration::ZERO, now);
        assert_eq!(trips.next(&[two], &[one, three], now + NEEDED_INTERVAL / 2), None);
        assert_eq!(trips.next(&[two], &[one, three], now + NEEDED_INTERVAL), Some(two));
        assert_eq!(trips.next(&[], &[one, two, three], now + OTHERS_INTERVAL), Some(three));
    }
}
