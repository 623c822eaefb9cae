//! Fair share: users who compete get lent CPUs in proportion to their weights.
//!
//! A node's kernel shares its CPUs equally among processes, so a user's share is set by the company that their processes have. A move to a node
//! without a free CPU usually takes work from one user and gives it to another. [`Rivals::restrict`] keeps [`crate::decide`] from such
//! *transfers*. [`Rivals::decide`] makes those that raise the sum of `weight * ln(share)` over all users, which is highest when each has its
//! weighted share or all that it can use. As that sum only rises, moves cease. No CPU falls idle, because a process leaves only a crowd.
//!
//! Owners come first: a guest leaves a node on which it slows the processes of users whose home that is, and none is sent to one.

mod census;

use std::collections::BTreeMap;

pub use census::{Census, Tenants};
use mosix_model::{Candidate, Figures, Local, Move, NodeId, Params, Rule, Stance, Terms, rate};
use rand::Rng;

use crate::eligible::eligible;
use crate::view::View;
use crate::window::{Window, shuffle};

/// A transfer needs weighted shares that differ by this part.
const MIN_GAP: f64 = 0.05;
/// Added to each share, as a part of one CPU: the logarithm of none has no value.
const FLOOR_CPUS: f64 = 0.05;
/// In a period about this many nodes, times the gap, make a transfer. More would overshoot, because all act on the same old news.
const ACTING_NODES: f64 = 40.0;
/// A user counts after so many periods.
const MIN_PERIODS: f64 = 1.5;
/// A process with more drag away from home is not sent away for others.
const MAX_KAPPA: f64 = 0.5;

/// Ranks a move for an owner above any transfer.
const OWNER_VALUE: f64 = 1e9;

/// The inputs of fair share, besides those of [`crate::decide`].
#[derive(Debug, Clone, Copy)]
pub struct Rivals<'a> {
    census: &'a Census,
    weights: &'a BTreeMap<u32, u16>,
    users: &'a BTreeMap<u64, u32>,
}

/// What a move does to the users' shares.
#[derive(Debug, Clone, Copy, Default)]
struct Effect {
    /// The rise in `weight * ln(share)` of those who gain, and its fall for the others.
    gains: f64,
    losses: f64,
    /// When the newest of those who gain has appeared.
    since_s: f64,
}

impl Effect {
    fn is_transfer(&self) -> bool {
        self.gains > 0.0 && self.losses > 0.0
    }

    /// By which part the weighted shares of those who lose exceed the others', up to 2.
    fn gap(&self) -> f64 {
        if self.is_transfer() { 2.0 * (self.gains - self.losses) / (self.gains + self.losses) } else { 0.0 }
    }
}

impl<'a> Rivals<'a> {
    /// `weights` are by user ID, and 1 by default. `users` has the user of each candidate, by key; one without is left alone.
    pub fn new(census: &'a Census, weights: &'a BTreeMap<u32, u16>, users: &'a BTreeMap<u64, u32>) -> Self {
        Self { census, weights, users }
    }

    /// Marks the nodes as unfit to which a move for speed would be a transfer, or would slow an owner.
    pub fn restrict(&self, params: &Params, local: &mut Local, window: &Window, now_s: f64) {
        if !self.applies(params, local) {
            return;
        }
        let (here, mut closed) = (local.figures, BTreeMap::<u32, Vec<NodeId>>::new());
        // Most nodes are too slow for any candidate.
        let slowest = rate(&here) / (1.0 + local.candidates.iter().map(|candidate| candidate.drag(here.node)).fold(0.0, f64::max));
        let is_open = |there: &Figures| there.has_free_cpu() || rate(&there.with_one_more(0)) < slowest;
        for candidate in local.candidates.iter_mut().filter(|candidate| candidate.affinity == Default::default()) {
            let Some(&uid) = self.users.get(&candidate.key) else { continue };
            let is_closed = |there: &Figures| !is_open(there) && self.forbids(uid, &here, there);
            let find = || window.known(params, now_s).filter(is_closed).map(|there| there.node).collect();
            // Home stays open to a process that is slow elsewhere.
            let is_slow_away = |node: NodeId| node == candidate.home && candidate.kappa > MAX_KAPPA;
            let nodes: Vec<NodeId> = closed.entry(uid).or_insert_with(find).iter().copied().filter(|node| !is_slow_away(*node)).collect();
            candidate.unfit.extend(nodes);
        }
    }

    /// Whether a process of this user must not move for speed, because that would be a transfer or slow an owner, or the table cannot tell.
    pub fn forbids(&self, uid: u32, from: &Figures, to: &Figures) -> bool {
        !to.has_free_cpu() && (!self.is_counted(to) || self.slows_owner(uid, to, 1) || self.effect(uid, 1, from, to).is_transfer())
    }

    /// Picks a process to move for the sake of fairness. `local` must not have been [restricted](Self::restrict).
    pub fn decide(
        &self,
        params: &Params,
        local: &Local,
        window: &Window,
        now_s: f64,
        rng: &mut impl Rng,
        tried: &[NodeId],
    ) -> Option<Move> {
        let here = &local.figures;
        if !self.applies(params, local)
            || here.committed <= here.cpus
            || local.outgoing >= params.max_out
            || tried.len() >= params.max_tries
        {
            return None;
        }
        if !self.is_counted(here) {
            return None;
        }
        // The same for a whole period, so that it does not matter how often a node decides.
        let luck = shuffle((now_s / params.period_s) as u64, here.node.0 as usize) as f64 / u64::MAX as f64;
        let min_gap = MIN_GAP.max(luck * self.census.busy_nodes() as f64 / ACTING_NODES);
        let mut movers: Vec<(u32, &Candidate)> = self.movable(params, local).collect();
        movers.retain(|(uid, _)| min_gap < 2.0 || self.slows_owner(*uid, here, 0));
        movers.sort_by(|(_, one), (_, other)| one.cost_s.total_cmp(&other.cost_s));
        let view = (!movers.is_empty()).then(|| View::new(params, local, window, now_s, tried, rng))?;
        let (mut best, mut effects) = (None::<(f64, Move)>, BTreeMap::new());
        for (uid, candidate) in movers {
            let owners_since_s = self.slows_owner(uid, here, 0).then(|| self.owners_since_s(here.node));
            for peer in view.peers.iter().filter(|peer| peer.takes(candidate) && self.is_counted(&peer.figures())) {
                let (there, cpus) = (peer.figures(), candidate.cpus);
                let is_unfit = self.slows_owner(uid, &there, cpus) || there.node != candidate.home && candidate.kappa > MAX_KAPPA;
                let effect = *effects.entry((uid, cpus, there.node)).or_insert_with(|| self.effect(uid, cpus, here, &there));
                let lasted_s = now_s - owners_since_s.unwrap_or(effect.since_s);
                let pays = lasted_s >= (MIN_PERIODS * params.period_s).max(params.cost_factor * candidate.cost_s);
                let value = effect.gains - effect.losses + if owners_since_s.is_some() { OWNER_VALUE } else { 0.0 };
                let is_wanted = owners_since_s.is_some() || effect.gap() > min_gap;
                if is_wanted && pays && !is_unfit && best.is_none_or(|(most, _)| value > most) {
                    let action =
                        Move { key: candidate.key, target: there.node, predicted_gain_s: 0.0, rule: Rule::Rotate, terms: Terms::Room };
                    best = Some((value, action));
                }
            }
        }
        best.map(|(_, action)| action)
    }

    fn applies(&self, params: &Params, local: &Local) -> bool {
        self.census.has_rivals() && local.stance == Stance::Open && local.figures.memory_within(params.usher_limit)
    }

    fn is_counted(&self, node: &Figures) -> bool {
        self.census.of(node.node).is_none_or(|row| row.describes(node))
    }

    /// The candidates that may leave, and leave no CPU idle.
    fn movable<'b>(&self, params: &Params, local: &'b Local) -> impl Iterator<Item = (u32, &'b Candidate)> {
        let surplus = local.figures.committed.saturating_sub(local.figures.cpus);
        let may_leave = move |it: &&Candidate| it.cpus <= surplus && it.affinity == Default::default() && eligible(params, it).is_ok();
        local.candidates.iter().filter(may_leave).filter_map(|candidate| Some((*self.users.get(&candidate.key)?, candidate)))
    }

    /// Whether this user's processes slow those of a node's owners, if it gets `more`.
    fn slows_owner(&self, uid: u32, node: &Figures, more: u16) -> bool {
        let has_busy_owner = |row: &Tenants| !row.owners.contains(&uid) && row.users.iter().any(|(user, _)| row.owners.contains(user));
        node.committed.saturating_add(more) > node.cpus && self.census.of(node.node).is_some_and(has_busy_owner)
    }

    fn owners_since_s(&self, node: NodeId) -> f64 {
        let owners = self.census.of(node).into_iter().flat_map(|row| &row.owners);
        owners.filter_map(|uid| self.census.total(*uid)).map(|total| total.since_s).fold(f64::INFINITY, f64::min)
    }

    /// The effect if `cpus` processes of this user move.
    fn effect(&self, uid: u32, cpus: u16, from: &Figures, to: &Figures) -> Effect {
        let mut changes = Vec::new();
        self.add_changes(&mut changes, uid, from, -f64::from(cpus));
        self.add_changes(&mut changes, uid, to, f64::from(cpus));
        let mut effect = Effect::default();
        for (user, change) in changes.into_iter().filter(|(_, change)| change.abs() > 1e-6 * from.speed) {
            let (lent, since_s) = self.census.total(user).map_or((0.0, f64::INFINITY), |total| (total.lent, total.since_s));
            let (floor, weight) = (FLOOR_CPUS * from.speed, f64::from(self.weights.get(&user).copied().unwrap_or(1)));
            let value = weight * (((lent + change).max(0.0) + floor) / (lent + floor)).ln();
            if value > 0.0 {
                (effect.gains, effect.since_s) = (effect.gains + value, effect.since_s.max(since_s));
            } else {
                effect.losses -= value;
            }
        }
        effect
    }

    /// Adds what each user gains of a node's lent CPUs if it gets `more` processes of `mover`.
    fn add_changes(&self, changes: &mut Vec<(u32, f64)>, mover: u32, node: &Figures, more: f64) {
        let after = rate(&Figures { committed: (f64::from(node.committed) + more) as u16, ..*node });
        let row = self.census.of(node.node);
        let mut add = |user: u32, change: f64| match changes.iter_mut().find(|(known, _)| *known == user) {
            _ if !row.is_none_or(|row| row.lends_to(user)) => {}
            Some((_, sum)) => *sum += change,
            None => changes.push((user, change)),
        };
        add(mover, more * after);
        let Some(row) = row else { return };
        // The figures are newer than the row.
        let listed: f64 = row.users.iter().map(|(_, count)| f64::from(*count)).sum();
        let scale = f64::from(node.committed.saturating_sub(row.others)) / listed.max(1.0);
        row.users.iter().for_each(|(user, count)| add(*user, f64::from(*count) * scale * (after - rate(node))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32, committed: u16) -> Figures {
        Figures { node: NodeId(id), speed: 1.0, cpus: 1, committed, memory_total_bytes: 1 << 33, memory_used_bytes: 0 }
    }

    #[test]
    fn a_crowded_process_may_take_only_a_free_cpu_or_one_of_its_own_user() {
        let (mut census, none) = (Census::default(), (BTreeMap::new(), BTreeMap::new()));
        for (id, uid, count, owners) in [(1, 7, 1, vec![7, 8]), (2, 8, 6, vec![]), (3, 8, 2, vec![])] {
            let row = Tenants::new(&node(id, count), &[(uid, count)].into(), &owners.into_iter().collect());
            census.set_own(&Params::default(), 1, row, 0.0);
        }
        let forbids = |to| Rivals::new(&census, &none.0, &none.1).forbids(8, &node(2, 6), &to);
        assert!(forbids(node(1, 1)), "another user would lose half a CPU");
        assert!(!forbids(node(1, 0)) && !forbids(node(3, 2)));
        assert!(forbids(node(3, 3)), "the table does not know whose the third process is");
    }
}
