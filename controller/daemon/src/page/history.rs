//! Load of all nodes in the last minutes, so that a page that was just opened has something to show.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mosix_api::control::NodeRow;
use serde::Serialize;

/// Between two figures.
pub(super) const STEP: Duration = Duration::from_secs(5);
/// Most figures of one node: a quarter of an hour.
const MAX_STEPS: usize = 180;
/// Most figures of all nodes. Of a very large cluster less time is remembered.
const MAX_FIGURES: usize = 100_000;

/// Processes that wanted a CPU, by node.
#[derive(Debug, Default, Serialize)]
pub(super) struct History {
    /// Newest last, [`STEP`] apart. A new node has fewer.
    loads: BTreeMap<String, VecDeque<f32>>,
}

impl History {
    /// Takes in the present figures. Who is no member any more is forgotten.
    pub(super) fn add(&mut self, rows: &[NodeRow]) {
        let steps = (MAX_FIGURES / rows.len().max(1)).clamp(1, MAX_STEPS);
        let mut old = std::mem::take(&mut self.loads);
        for row in rows {
            let mut loads = old.remove(&row.name).unwrap_or_default();
            loads.push_back(((row.load * 10.0).round() / 10.0) as f32);
            let surplus = loads.len().saturating_sub(steps);
            loads.drain(..surplus);
            self.loads.insert(row.name.clone(), loads);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::tests::node;

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut history = History::default();
        let few: Vec<NodeRow> = (0..3).map(|number| node(number, 0.26)).collect();
        (0..1000).for_each(|_| history.add(&few));
        assert!(history.loads.len() == 3 && history.loads.values().all(|loads| loads.len() == MAX_STEPS));
        let many: Vec<NodeRow> = (1..10_001).map(|number| node(number, 1.0)).collect();
        (0..20).for_each(|_| history.add(&many));
        assert_eq!(history.loads.values().map(VecDeque::len).sum::<usize>(), MAX_FIGURES);
        assert!(!history.loads.contains_key(&few[0].name));
    }
}
