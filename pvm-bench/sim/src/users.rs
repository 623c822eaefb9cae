//! Runs in which each group of jobs belongs to another user, and the nodes [share their CPUs fairly](mosix_policy::share).

use std::collections::{BTreeMap, BTreeSet};

use mosix_policy::share::{Census, Rivals, Tenants};
use mosix_policy::{Local, Move, NodeId, decide};

use crate::event::Letter;
use crate::node::NodeIx;
use crate::world::World;

/// The end of a run with users.
#[derive(Debug, Clone)]
pub struct Shares {
    /// The work per second that each group of jobs gets.
    pub rates: Vec<f64>,
    /// The same without the nodes that are the home of that group alone.
    pub lent: Vec<f64>,
    /// The time of each move, from the end of the warm-up.
    pub moves_s: Vec<f64>,
}

pub(crate) struct Users {
    weights: BTreeMap<u32, u16>,
    /// One for each node.
    pub(crate) tables: Vec<Census>,
    /// By node: the groups that have started processes there.
    owners: Vec<BTreeSet<u32>>,
}

impl World {
    /// Runs to the end with a user for each group of jobs. Those without an entry in `weights` have 1.
    ///
    /// # Errors
    /// As [`World::run`].
    pub fn run_with_users(mut self, weights: &[u16]) -> Result<Shares, String> {
        let (weights, nodes) = ((0..).zip(weights.iter().copied()).collect(), self.nodes.len());
        self.users = Some(Users { weights, tables: vec![Census::default(); nodes], owners: vec![BTreeSet::new(); nodes] });
        self = self.traced();
        self.handle_events()?;
        let (mut rates, mut lent) = (vec![0.0; self.scenario.jobs.len()], vec![0.0; self.scenario.jobs.len()]);
        for (at, node) in self.nodes.iter().enumerate() {
            for (user, count) in self.counts(at) {
                let is_own = self.users.as_ref().is_some_and(|users| users.owners[at] == [user].into());
                rates[user as usize] += node.rate * f64::from(count);
                lent[user as usize] += if is_own { 0.0 } else { node.rate * f64::from(count) };
            }
        }
        Ok(Shares { rates, lent, moves_s: self.metrics.trace.iter().flatten().map(|step| step.at_s - self.scenario.warmup_s).collect() })
    }

    fn user_of(&self, process: usize) -> Option<u32> {
        u32::try_from(self.processes[process].program).ok()
    }

    fn counts(&self, at: NodeIx) -> BTreeMap<u32, u16> {
        let mut counts = BTreeMap::new();
        self.nodes[at].processes.iter().filter_map(|ix| self.user_of(*ix)).for_each(|user| *counts.entry(user).or_default() += 1);
        counts
    }

    /// Updates the row of a node, and sends rows to another.
    pub(crate) fn tell_of_users(&mut self, at: NodeIx, to: NodeIx) {
        let Some(mut users) = self.users.take() else { return };
        let natives = self.nodes[at].processes.iter().filter(|ix| self.processes[**ix].home == at);
        users.owners[at].extend(natives.filter_map(|ix| self.user_of(*ix)));
        let tenants = Tenants::new(&self.figures(at), &self.counts(at), &users.owners[at]);
        users.tables[at].set_own(&self.params, self.nodes[at].life, tenants, self.now_s);
        self.send(at, to, Letter::Census(users.tables[at].compose()));
        self.users = Some(users);
    }

    /// The daemon's decision: first for speed, then for fairness.
    pub(crate) fn decide_among_users(&mut self, at: NodeIx, local: &Local, tried: &[NodeId]) -> Option<Move> {
        let keys = local.candidates.iter().filter_map(|it| Some((it.key, self.user_of(it.key as usize)?))).collect();
        let (users, window, mut restricted) = (self.users.as_ref()?, &self.nodes[at].window, local.clone());
        let rivals = Rivals::new(&users.tables[at], &users.weights, &keys);
        rivals.restrict(&self.params, &mut restricted, window, self.now_s);
        let for_speed = decide(&self.params, &restricted, window, self.now_s, &mut self.rng, tried).action;
        for_speed.or_else(|| rivals.decide(&self.params, local, window, self.now_s, &mut self.rng, tried))
    }
}
