//! Recent decisions of this node with all their inputs, so that they can be replayed elsewhere: `mosixctl explain --json` exports them, and `pvm-bench sim
//! --replay` decides again and compares.
//!
//! Moves are kept in a ring buffer. Of the decisions without a move only the last is kept, because every wake-up of the balancer produces one.

use mosix_policy::{Case, Ring};
use serde_json::Value;

/// Capacity of the ring. With [`MAX_CANDIDATES`] this bounds the memory to about 10 MB; a typical entry has 20 kB.
const MAX_MOVES: usize = 64;
/// Decisions with more candidates are not kept.
const MAX_CANDIDATES: usize = 1000;
/// Maximum size of a reply in bytes of JSON: half the line limit of the control protocol.
const MAX_BYTES: usize = mosix_api::control::MAX_LINE_BYTES / 2;

/// The recent moves, and the last decision without a move.
#[derive(Debug)]
pub(crate) struct DecisionLog {
    moves: Ring<Case>,
    last_without_move: Option<Case>,
}

impl DecisionLog {
    pub(crate) fn new() -> Self {
        Self { moves: Ring::new(MAX_MOVES), last_without_move: None }
    }

    /// Records a decision.
    pub(crate) fn keep(&mut self, case: Case) {
        if case.local.candidates.len() > MAX_CANDIDATES {
            return;
        }
        if case.outcome.action.is_some() { self.moves.push(case) } else { self.last_without_move = Some(case) }
    }

    /// The decisions in which a process was a candidate, oldest first; the oldest are omitted if the total exceeds [`MAX_BYTES`]. They are plain JSON because
    /// `mosix_wire` does not depend on the policy.
    pub(crate) fn about(&self, key: u64) -> Vec<Value> {
        let concerns = |case: &&Case| case.local.candidates.iter().any(|candidate| candidate.key == key);
        let mut newest: Vec<&Case> = self.moves.iter().chain(&self.last_without_move).filter(concerns).collect();
        newest.sort_by(|a, b| b.now_s.total_cmp(&a.now_s));
        let mut left = MAX_BYTES;
        let exported = newest.into_iter().filter_map(to_lossless_json).map_while(|(value, len)| {
            left = left.checked_sub(len)?;
            Some(value)
        });
        let mut exported: Vec<Value> = exported.collect();
        exported.reverse();
        exported
    }
}

/// A decision as JSON, with its length; `None` if it does not survive a round trip (it contains a non-finite number).
fn to_lossless_json(case: &Case) -> Option<(Value, usize)> {
    let text = serde_json::to_string(case).ok()?;
    let same = serde_json::from_str::<Case>(&text).is_ok_and(|read| read == *case);
    if same { Some((serde_json::from_str(&text).ok()?, text.len())) } else { None }
}

#[cfg(test)]
mod tests {
    use mosix_policy::{Candidate, Dice, Features, Figures, Local, Message, NodeId, Params, Record, Stance, Window};
    use rand::SeedableRng;

    use super::*;

    fn candidate(key: u64) -> Candidate {
        Candidate {
            key,
            cpus: 1,
            cpu_age_s: 20.123 / 3.0,
            wall_age_s: 100.0,
            resident_s: 100.0,
            memory_bytes: 1 << 20,
            home: NodeId(0),
            kappa: 0.1,
            cost_s: 0.1,
            in_flight: false,
            pinned: false,
            affinity: Default::default(),
            needs: Features::of_bits(0),
            lag_s: 0.1 + 0.2,
            restless: 0.0,
            partners: Vec::new(),
            unfit: Vec::new(),
        }
    }

    fn case(keys: std::ops::Range<u64>, committed: u16, now_s: f64) -> Case {
        let record = Record {
            node: NodeId(1),
            incarnation: 1,
            seq: 1,
            age_ms: 0,
            committed: 0,
            load: 0.1,
            speed: 1.0 / 3.0,
            cpus: 1,
            memory_total_bytes: 1 << 33,
            memory_free_bytes: 1 << 32,
            guests: 0,
            away: 0,
            closed: false,
            features: Features::of_bits(1),
            lag_mean_s: 0.1,
            lag_min_s: 0.0,
        };
        let mut window = Window::new(NodeId(0));
        window.merge(&Params::default(), Message { records: vec![record], deaths: Vec::new() }, now_s - 0.7);
        let figures = Figures { node: NodeId(0), speed: 1.0, cpus: 1, committed, memory_total_bytes: 1 << 33, memory_used_bytes: 1 << 30 };
        let local = Local {
            figures,
            incoming: 0,
            outgoing: 0,
            stance: Stance::Open,
            crowded_s: 100.0,
            more_crowded_s: Vec::new(),
            candidates: keys.map(candidate).collect(),
        };
        Case::decide(&Params::default(), &local, &window, now_s, &mut Dice::seed_from_u64(3), &[])
    }

    #[test]
    fn exported_decisions_can_be_replayed() {
        let mut cases = DecisionLog::new();
        cases.keep(case(1..9, 8, 100.0 / 3.0));
        cases.keep(case(5..12, 7, 200.0 / 3.0));
        cases.keep(case(1..2, 1, 250.0 / 3.0));
        cases.keep(case(1..3, 2, 300.0 / 3.0));
        let exported = |key| -> Vec<Case> {
            // The format that `mosixctl` prints.
            let text = serde_json::to_string_pretty(&cases.about(key)).unwrap();
            serde_json::from_str(&text).unwrap()
        };
        assert_eq!(exported(1).iter().map(|c| c.outcome.action.is_some()).collect::<Vec<_>>(), [true, false], "of those at rest the last");
        assert_eq!((exported(6).len(), exported(11).len(), exported(12).len()), (2, 1, 0));
        for case in exported(1).iter().chain(&exported(6)) {
            assert_eq!(case.replay(), case.outcome);
        }
    }

    #[test]
    fn log_is_bounded_and_omits_non_finite_numbers() {
        let mut cases = DecisionLog::new();
        for i in 0..3 * MAX_MOVES {
            cases.keep(case(0..200, 200, i as f64));
        }
        cases.keep(case(0..MAX_CANDIDATES as u64 + 1, 9, 1e6));
        assert_eq!(cases.moves.len(), MAX_MOVES);
        let exported = cases.about(7);
        assert!(!exported.is_empty() && serde_json::to_string(&exported).unwrap().len() <= MAX_BYTES + exported.len() + 2);
        assert_eq!(exported.last().and_then(|c| c["now_s"].as_f64()), Some(3.0 * MAX_MOVES as f64 - 1.0));
        let mut odd = case(0..3, 3, 1.0);
        odd.local.candidates[1].cpu_age_s = f64::NAN;
        let mut cases = DecisionLog::new();
        cases.keep(odd);
        assert!(cases.about(1).is_empty());
    }
}
