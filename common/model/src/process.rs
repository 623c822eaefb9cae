//! What decisions look at: this node, its processes, and what a decision says.

use serde::{Deserialize, Serialize};

use crate::affinity::Affinity;
use crate::features::Features;
use crate::predict::Figures;
use crate::record::{DRAINED, NodeId};

/// Another process that one talks to.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Partner {
    /// Where it runs.
    pub node: NodeId,
    /// Extra time per unit of work that talking costs as long as the two are on different nodes, like `kappa`.
    pub apart: f64,
}

impl Partner {
    fn cost(&self) -> f64 {
        if self.apart.is_finite() { self.apart.max(0.0) } else { 0.0 }
    }
}

/// A process that runs here and wants a CPU, or a tree of processes that can only move together.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Candidate {
    /// The caller's name for it.
    pub key: u64,
    /// How many CPUs it can use at once: its threads that want one, at least 1.
    pub cpus: u16,
    /// CPU seconds used in its life, by each of these.
    pub cpu_age_s: f64,
    /// Seconds since it was started.
    pub wall_age_s: f64,
    /// Seconds since it came to this node; its age if it was started here.
    pub resident_s: f64,
    /// Memory that goes with it.
    pub memory_bytes: u64,
    /// The node where it was started.
    pub home: NodeId,
    /// Extra time per unit of work that it needs away from home (0.3: 30 % slower), for its calls to the deputy.
    pub kappa: f64,
    /// Expected cost of moving it: freeze plus what copying takes from it, in seconds.
    pub cost_s: f64,
    /// It is being moved.
    pub in_flight: bool,
    /// It must not move by itself.
    pub pinned: bool,
    /// Where its user wants it.
    #[serde(default, skip_serializing_if = "Affinity::is_none")]
    pub affinity: Affinity,
    /// CPU features that it needs.
    pub needs: Features,
    /// How far it is behind its fair share (`mosix_policy::lag`); only rotation looks at it.
    pub lag_s: f64,
    /// Decayed count of its moves ([`crate::Params::restless`]): it sets the cool-down.
    pub restless: f64,
    /// The processes it talks to most, a few at most.
    pub partners: Vec<Partner>,
    /// Nodes on which it cannot run: something that it needs is missing there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfit: Vec<NodeId>,
}

impl Candidate {
    /// Factor by which it is slower than by its own work on `node`: calls to its home, talk to partners elsewhere, and what its user wants.
    pub fn drag(&self, node: NodeId) -> f64 {
        let home = if self.home == node { 0.0 } else { self.kappa.max(0.0) };
        home + self.apart(node) + self.affinity.drag(node)
    }

    /// The part of it that is talk to partners elsewhere.
    pub fn apart(&self, node: NodeId) -> f64 {
        self.partners.iter().filter(|p| p.node != node).map(Partner::cost).sum()
    }

    /// The same on a node where no partner is.
    pub fn apart_from_all(&self) -> f64 {
        self.partners.iter().map(Partner::cost).sum()
    }
}

/// What the owner of this node wants of its guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stance {
    /// Guests are welcome.
    #[default]
    Open,
    /// The owner needs the node: guests leave, for their home if nothing better is known.
    Evict,
    /// The node is taken out of service: everything leaves that may.
    Drain,
}

impl Stance {
    /// This node's figures as they count for others: in its records, and in `mosix_policy::admit`.
    #[must_use]
    pub fn told(self, figures: Figures) -> Figures {
        if self == Self::Drain { Figures { committed: DRAINED, ..figures } } else { figures }
    }
}

/// This node and its processes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Local {
    /// Committed figures of this node.
    pub figures: Figures,
    /// Transfers that arrive.
    pub incoming: u16,
    /// Transfers that leave.
    pub outgoing: u16,
    /// Whether guests may stay.
    pub stance: Stance,
    /// Seconds for which there has been one process more than CPUs here (`mosix_policy::Ledger::crowds`); nothing if there are no more.
    #[serde(default = "always")]
    pub crowded_s: f64,
    /// The same for two more, three more, and so on; what is not told is as the one before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_crowded_s: Vec<f64>,
    /// All processes that might move.
    pub candidates: Vec<Candidate>,
}

impl Local {
    /// For how long there has been one process more than CPUs, two more, and so on up to as many as there are now.
    pub fn crowds_s(&self) -> Vec<f64> {
        let told = std::iter::once(self.crowded_s).chain(self.more_crowded_s.iter().copied());
        let last = self.more_crowded_s.last().copied().unwrap_or(self.crowded_s);
        let count = self.figures.committed.saturating_sub(self.figures.cpus);
        told.chain(std::iter::repeat(last)).take(count.into()).collect()
    }
}

/// Of decisions that were stored before this was known.
fn always() -> f64 {
    f64::MAX
}

/// Why a move is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// Nothing was to be done.
    None,
    /// It runs faster there.
    Balance,
    /// It runs faster there because whom it talks to is there.
    Together,
    /// Memory is scarce here.
    Usher,
    /// The owner wants the node, or it is taken out of service.
    Evict,
    /// It has had more than its share, and those that stay less.
    Rotate,
    /// It has had less than its share: it changes places with one that had more.
    Swap,
    /// The other half of that.
    SwapBack,
    /// It got on slower away than it would at home (`mosix_policy::judge`).
    Return,
    /// A user asked.
    Manual,
}

impl Rule {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Balance => "balance",
            Self::Together => "together",
            Self::Usher => "usher",
            Self::Evict => "evict",
            Self::Rotate => "rotate",
            Self::Swap => "swap",
            Self::SwapBack => "swap_back",
            Self::Return => "return",
            Self::Manual => "manual",
        }
    }
}

/// What must hold at the target for a move to make sense; the target checks it on its own state.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Terms {
    /// It must run faster there.
    Faster,
    /// It must cost less there than this, by opportunity cost.
    Cheaper {
        /// Marginal cost at the sender.
        cost_here: f64,
        /// Load that counts as 1 in it.
        scale: f64,
    },
    /// There must be room.
    Room,
    /// There must be a CPU that idles, at the sender more processes than CPUs.
    Idle,
    /// Those there must be further ahead than those that stay here.
    Ahead {
        /// Mean lag of those that stay, in CPU seconds.
        stayers_lag_s: f64,
        /// Least difference.
        threshold_s: f64,
    },
    /// The one furthest ahead there must be ahead of the mover.
    Exchange {
        /// Lag of the mover, in CPU seconds.
        lag_s: f64,
        /// Least difference.
        threshold_s: f64,
    },
}

/// A process to move.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Move {
    /// Which candidate.
    pub key: u64,
    /// Where to.
    pub target: NodeId,
    /// By how much the rest of its run is expected to get shorter, before the cost, in seconds. Negative if it is moved for the
    /// sake of others.
    pub predicted_gain_s: f64,
    /// Why.
    pub rule: Rule,
    /// What the target must check.
    pub terms: Terms,
}
