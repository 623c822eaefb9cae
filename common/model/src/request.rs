//! What a node asks of the destination of a move.

use serde::{Deserialize, Serialize};

use crate::{Candidate, Features, Figures, Local, Move, NodeId, Terms};

/// "May I send you this process?"
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// Names the reservation: unique for the sender, the same in repeats.
    pub id: u64,
    /// The sender's figures, with the process still there.
    pub source: Figures,
    /// Home of the process.
    pub home: NodeId,
    /// How many CPUs it can use at once.
    pub cpus: u16,
    /// Memory that comes with it.
    pub memory_bytes: u64,
    /// Extra time per unit of work away from home.
    pub kappa: f64,
    /// Asked for by a user: only room is checked, not whether it pays off.
    pub manual: bool,
    /// CPU features that it needs.
    pub needs: Features,
    /// Extra time per unit of work at the sender by talk to partners elsewhere, and by what its user wants ...
    pub apart_here: f64,
    /// ... and the same at the target.
    pub apart_there: f64,
    /// What must hold for the move to make sense.
    pub terms: Terms,
}

impl Request {
    /// The request for a move that `mosix_policy::decide` found for `candidate`.
    pub fn automatic(id: u64, local: &Local, candidate: &Candidate, action: &Move) -> Self {
        Self {
            id,
            source: local.figures,
            home: candidate.home,
            cpus: candidate.cpus,
            memory_bytes: candidate.memory_bytes,
            kappa: candidate.kappa,
            manual: false,
            needs: candidate.needs,
            apart_here: candidate.apart(local.figures.node) + candidate.affinity.drag(local.figures.node),
            apart_there: candidate.apart(action.target) + candidate.affinity.drag(action.target),
            terms: action.terms,
        }
    }

    /// Whether its numbers can be true.
    pub fn is_sane(&self) -> bool {
        let terms = match self.terms {
            Terms::Faster | Terms::Room | Terms::Idle => true,
            Terms::Cheaper { cost_here, scale } => cost_here.is_finite() && scale.is_finite() && scale > 0.0,
            Terms::Ahead { stayers_lag_s: lag_s, threshold_s } | Terms::Exchange { lag_s, threshold_s } => {
                lag_s.is_finite() && threshold_s.is_finite() && threshold_s >= 0.0
            }
        };
        terms && self.source.is_sane() && [self.kappa, self.apart_here, self.apart_there].iter().all(|x| x.is_finite())
    }
}
