//! How long other nodes take to answer: measured for each pair of nodes, by the question how loaded they are.
//!
//! A process pays that much each time when it waits for an answer of its home, or of a partner on another node. It says more than the network's own delay, which is only a part of
//! it: both daemons have to be woken.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_policy::NodeId;

use super::{Scheduler, birth};
use crate::pace;

/// Answers of a node that are kept: their median counts.
const KEPT: usize = 5;
/// Between two looks at whom to ask.
const LOOK: Duration = Duration::from_secs(2);
/// The homes of guests here, and nodes that have processes of this home, are asked again after this.
const NEEDED_AGAIN: Duration = Duration::from_secs(30);
/// One of the others is asked so often.
const OTHERS: Duration = Duration::from_secs(60);

/// What is known, by node. One entry a member at most.
#[derive(Debug, Default)]
pub(crate) struct Trips {
    by_node: BTreeMap<NodeId, Known>,
}

#[derive(Debug)]
struct Known {
    last_s: VecDeque<f64>,
    at: Instant,
}

impl Trips {
    pub(crate) fn note(&mut self, node: NodeId, trip: Duration, now: Instant) {
        let known = self.by_node.entry(node).or_insert_with(|| Known { last_s: VecDeque::new(), at: now });
        if known.last_s.len() >= KEPT {
            known.last_s.pop_front();
        }
        known.last_s.push_back(trip.as_secs_f64());
        known.at = now;
    }

    /// In seconds, to a node and back. As long as it has not been asked, what is usual; `None` before any answer.
    pub(crate) fn to(&self, node: NodeId) -> Option<f64> {
        match self.by_node.get(&node) {
            Some(known) => median(known.last_s.iter().copied()),
            None => median(self.by_node.values().filter_map(|known| median(known.last_s.iter().copied()))),
        }
    }

    /// Whom to ask next: somebody who matters, or else any other now and then.
    fn next(&self, needed: &[NodeId], others: &[NodeId], now: Instant) -> Option<NodeId> {
        let since = |node: &NodeId| self.by_node.get(node).map_or(Duration::MAX, |known| now.saturating_duration_since(known.at));
        let last = self.by_node.values().map(|known| now.saturating_duration_since(known.at)).min().unwrap_or(Duration::MAX);
        let oldest = |nodes: &[NodeId]| nodes.iter().copied().max_by_key(|node| since(node));
        oldest(needed).filter(|node| since(node) >= NEEDED_AGAIN).or_else(|| oldest(others).filter(|_| last >= OTHERS))
    }
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied()
}

/// Asks until the daemon ends.
pub async fn run(scheduler: Rc<Scheduler>) {
    loop {
        pace::sleep(LOOK).await;
        let next = {
            let (window, own) = (scheduler.peers.window.borrow(), scheduler.node.id());
            let homes = scheduler.migrator.guests().values().filter_map(|guest| scheduler.node.id_of(&guest.home)).collect::<Vec<_>>();
            let holders = scheduler.migrator.processes().values().map(|process| process.node).collect::<Vec<_>>();
            let needed: Vec<NodeId> = homes.into_iter().chain(holders).filter(|other| *other != own).collect();
            let others: Vec<NodeId> = window.usable(&scheduler.params, scheduler.node.now_s()).map(|heard| heard.record.node).collect();
            scheduler.peers.trips.borrow().next(&needed, &others, Instant::now())
        };
        if let Some(next) = next
            && let Err(error) = birth::ask(&scheduler, next).await
        {
            tracing::debug!("{} does not answer: {error:#}", scheduler.node.name_of(next));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_of_nodes_has_its_own_and_one_slow_answer_says_nothing() {
        let (mut trips, now) = (Trips::default(), Instant::now());
        assert_eq!(trips.to(NodeId(1)), None);
        for ms in [1, 900, 1, 1, 2] {
            trips.note(NodeId(1), Duration::from_millis(ms), now);
            trips.note(NodeId(2), Duration::from_millis(40), now);
            trips.note(NodeId(3), Duration::from_millis(2), now);
        }
        assert_eq!([1, 2, 4].map(|id| trips.to(NodeId(id))), [Some(0.001), Some(0.04), Some(0.002)]);
        (0..100).for_each(|_| trips.note(NodeId(1), Duration::from_millis(5), now));
        assert_eq!((trips.to(NodeId(1)), trips.by_node[&NodeId(1)].last_s.len()), (Some(0.005), KEPT));
    }

    #[test]
    fn who_matters_is_asked_more_often() {
        let (mut trips, now) = (Trips::default(), Instant::now());
        let [one, two, three] = [1, 2, 3].map(NodeId);
        assert_eq!(trips.next(&[], &[one], now), Some(one), "the first answer is wanted soon");
        trips.note(one, Duration::ZERO, now);
        assert_eq!(trips.next(&[two], &[one, two, three], now), Some(two), "a guest has come from there");
        trips.note(two, Duration::ZERO, now);
        assert_eq!(trips.next(&[two], &[one, three], now + NEEDED_AGAIN / 2), None);
        assert_eq!(trips.next(&[two], &[one, three], now + NEEDED_AGAIN), Some(two));
        assert_eq!(trips.next(&[], &[one, two, three], now + OTHERS), Some(three));
    }
}
