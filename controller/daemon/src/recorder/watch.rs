//! Looks at the cluster: notices nodes that come and go, sums up this node's load, and records the picture.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosix_api::control::NodeRow;
use mosix_api::events::What;
use mosix_api::view::View;
use mosix_protocol::pace;

use super::Recorder;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(5);
/// Between two records of the load.
const SUMMARY: Duration = Duration::from_secs(60);
/// For a new daemon to hear of the others, which is no event.
const SETTLING: Duration = Duration::from_secs(15);

impl Recorder {
    /// Records all that for as long as the daemon lives, which was `started` then. `look` gives the present picture.
    pub(crate) async fn watch(&self, started: Instant, look: impl Fn() -> View) {
        let (mut seen, mut sum, mut looks, mut begun) = (BTreeMap::new(), 0.0, 0_u32, Instant::now());
        loop {
            pace::sleep(LOOK).await;
            let view = look();
            let mut rows = view.nodes.clone();
            let own = rows.iter().position(|row| row.name == view.this_node).map(|at| rows.remove(at));
            changes(&mut seen, &rows, started.elapsed() > SETTLING).into_iter().for_each(|what| self.note(what));
            self.show(view);
            let Some(own) = own else { continue };
            (sum, looks) = (sum + own.load, looks + 1);
            if begun.elapsed() >= SUMMARY {
                let load = (sum / f64::from(looks) * 100.0).round() / 100.0;
                let NodeRow { cpus, memory_free_bytes, guests, away, .. } = own;
                self.note(What::Load { load, cpus, memory_free_bytes, guests, away });
                (sum, looks, begun) = (0.0, 0, Instant::now());
            }
        }
    }
}

/// What has changed since the last look.
fn changes(seen: &mut BTreeMap<String, String>, rows: &[NodeRow], is_settled: bool) -> Vec<What> {
    let mut changes = Vec::new();
    seen.retain(|name, _| {
        let is_member = rows.iter().any(|row| row.name == *name);
        if !is_member {
            changes.push(What::Node { name: name.clone(), state: "removed".to_owned() });
        }
        is_member
    });
    for NodeRow { name, state, .. } in rows {
        let before = seen.insert(name.clone(), state.clone());
        let is_news = match &before {
            Some(before) if before == "unknown" => is_settled,
            Some(_) => true,
            // A member that was never heard of is none yet.
            None => is_settled && state != "unknown",
        };
        if is_news && before.as_ref() != Some(state) {
            changes.push(What::Node { name: name.clone(), state: state.clone() });
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(states: &[(&str, &str)]) -> Vec<NodeRow> {
        let row = |(name, state): &(&str, &str)| NodeRow {
            name: (*name).to_owned(),
            state: (*state).to_owned(),
            speed: 1.0,
            cpus: 1,
            load: 0.0,
            memory_total_bytes: 0,
            memory_free_bytes: 0,
            guests: 0,
            away: 0,
            age_s: None,
            paging: None,
        };
        states.iter().map(row).collect()
    }

    #[test]
    fn only_changes_of_others_after_the_start_are_events() {
        let mut seen = BTreeMap::new();
        let mut look = |states: &[(&str, &str)], is_settled| {
            let told = changes(&mut seen, &rows(states), is_settled);
            let words = told.into_iter().map(|what| match what {
                What::Node { name, state } => format!("{name} {state}"),
                other => format!("{other:?}"),
            });
            words.collect::<Vec<_>>()
        };
        assert!(look(&[("a", "unknown"), ("b", "up"), ("c", "unknown")], false).is_empty());
        assert!(look(&[("a", "up"), ("b", "up"), ("c", "unknown")], false).is_empty());
        assert_eq!(look(&[("a", "up"), ("b", "silent"), ("c", "up")], true), ["b silent", "c up"]);
        assert_eq!(look(&[("b", "up"), ("c", "up"), ("d", "unknown")], true), ["a removed", "b up"]);
        assert_eq!(look(&[("b", "up"), ("c", "up"), ("d", "up")], true), ["d up"]);
    }
}
