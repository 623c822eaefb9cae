//! Observe mode (`mosixctl balance observe`): the balancer decides as if its moves had been made, and adds up their predicted gain.

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_api::control::ObservedRow;
use mosix_policy::{Local, Move, NodeId, Window};

/// Maximum number of processes remembered as moved. Beyond it the one with the lowest key is forgotten, and may be counted again.
const MAX_AWAY: usize = 1000;

/// The moves that were not made.
#[derive(Debug)]
pub(crate) struct Observed {
    since: Instant,
    moves: u64,
    gain_s: f64,
    /// Processes that would run elsewhere now, by policy key.
    away: BTreeMap<u64, NodeId>,
}

impl Observed {
    pub(crate) fn new() -> Self {
        Self { since: Instant::now(), moves: 0, gain_s: 0.0, away: BTreeMap::new() }
    }

    pub(crate) fn note(&mut self, action: &Move) {
        self.moves += 1;
        self.gain_s += action.predicted_gain_s.max(0.0);
        self.away.insert(action.key, action.target);
        if self.away.len() > MAX_AWAY {
            self.away.pop_first();
        }
    }

    /// Forgets processes that have ended.
    pub(crate) fn retain(&mut self, lives: impl Fn(u64) -> bool) {
        self.away.retain(|key, _| lives(*key));
    }

    /// Adjusts the local state and the gossip window as if the moves had been made.
    pub(crate) fn apply(&self, local: &mut Local, window: &mut Window) {
        let Local { figures, candidates, .. } = local;
        for candidate in candidates {
            let Some(target) = self.away.get(&candidate.key) else { continue };
            candidate.in_flight = true;
            figures.committed = figures.committed.saturating_sub(candidate.cpus);
            figures.memory_used_bytes = figures.memory_used_bytes.saturating_sub(candidate.memory_bytes);
            window.bump(*target, candidate.memory_bytes);
        }
    }

    pub(crate) fn row(&self) -> ObservedRow {
        ObservedRow { moves: self.moves, gain_s: self.gain_s, for_s: self.since.elapsed().as_secs_f64() }
    }
}
